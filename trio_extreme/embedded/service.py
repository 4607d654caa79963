"""Authenticates each frame and passes it to its handler, without I/O (docs/internals/protocol.md, 1.2 and 1.3).

Requests are answered at once and in order, except the changes in `Client.unchecked`. Clients must not rely on that:
real servers answer out of order.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf

import trio

from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.groups.requests import Groups
from trio_extreme.embedded.projections.projections import Projections
from trio_extreme.embedded.requests.accounts import StoredAccounts
from trio_extreme.embedded.requests.acl import ADMINS, NO_TOKENS, Identity, User, authenticate
from trio_extreme.embedded.requests.clients import COMPLETED, Client, NeverAnswered, Refusal, Request, require
from trio_extreme.embedded.requests.reading import Reads
from trio_extreme.embedded.requests.scavenge_history import ScavengeHistory
from trio_extreme.embedded.requests.scavenging import Scavenging
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.requests.writing import INVALID, Writes
from trio_extreme.embedded.storage.encoding import encode
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.embedded.storage.store import Store
from trio_extreme.errors import ProtocolError
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, decode_payload, parse
from trio_extreme.wire.framing import AUTHENTICATED, NO_CORRELATION, Frame, decode_credentials

logger = logging.getLogger("trio_extreme.embedded")

_TRUSTED_WRITE = 0x02
_KNOWN_VERSIONS = (0, 1)
_TRANSACTIONS = (Command.TRANSACTION_START, Command.TRANSACTION_WRITE, Command.TRANSACTION_COMMIT)
CHANGES = (Command.WRITE_EVENTS, Command.DELETE_STREAM)
_WRITES = (*CHANGES, *_TRANSACTIONS)
_UNANSWERED = {COMPLETED[command] for command in _WRITES} | {Command.NOT_HANDLED}
"""Nodes send these to each other when they forward requests. From a client they are ignored."""
_NAMES: dict[int, str] = {command: command.name.title().replace("_", "") for command in Command}
_ABOUT_CONNECTIONS = frozenset((Command.HEARTBEAT_REQUEST, Command.PING, Command.IDENTIFY_CLIENT, Command.AUTHENTICATE))
"""The node answers these in every state."""

ACKS = frozenset((Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS))
_ACCEPTED_WHILE_STARTING = ACKS | {Command.UNSUBSCRIBE_FROM_STREAM, Command.SCAVENGE_DATABASE}
_NOT_READY = schema.NotHandled(reason=schema.NotHandled.NotHandledReason.NotReady)
_Result, _CANCELED_TEXT = schema.OperationResult, "Request canceled by server"
_CANCELLED = {
    Command.WRITE_EVENTS: schema.WriteEventsCompleted(
        result=_Result.CommitTimeout, message=_CANCELED_TEXT, first_event_number=INVALID, last_event_number=INVALID
    ),
    Command.DELETE_STREAM: schema.DeleteStreamCompleted(result=_Result.CommitTimeout, message=_CANCELED_TEXT),
    Command.TRANSACTION_START: schema.TransactionStartCompleted(
        result=_Result.PrepareTimeout, message=_CANCELED_TEXT, transaction_id=-1
    ),
}
"""The answers to a write that is in progress when the server stops."""
ABOUT_GROUPS = {command for command in Command if command.name.endswith("_PERSISTENT_SUBSCRIPTION")}


@dataclass(frozen=True, slots=True)
class Startup:
    """The times, by `clock`, at which the phases of a server's start end. See `Faults.starting`."""

    clock: Callable[[], float]
    silent: float
    refusing: float
    groupless: float


class Service:
    """One node, without its connections."""

    def __init__(self, store: Store, users: Mapping[str, User], tokens: Mapping[str, str] = NO_TOKENS) -> None:
        self.store = store
        self.hub = Hub(store)
        self.groups = Groups(store, self.hub)
        self.projections: Projections | None = None
        self.accounts = StoredAccounts(store, self.hub, users)
        #: Login names by bearer token.
        self.tokens = tokens
        self.scavenging = Scavenging(store, ScavengeHistory(store, self.hub))
        reads, writes = Reads(store), Writes(store, self.hub)
        served: dict[int, Callable[[Request], None]] = {
            Command.WRITE_EVENTS: writes.append,
            Command.TRANSACTION_START: writes.start_transaction,
            Command.TRANSACTION_WRITE: writes.write_in_transaction,
            Command.TRANSACTION_COMMIT: writes.commit_transaction,
            Command.DELETE_STREAM: writes.delete,
            Command.READ_EVENT: reads.event,
            Command.READ_STREAM_EVENTS_FORWARD: reads.stream,
            Command.READ_STREAM_EVENTS_BACKWARD: reads.stream,
            Command.READ_ALL_EVENTS_FORWARD: reads.log,
            Command.READ_ALL_EVENTS_BACKWARD: reads.log,
            Command.FILTERED_READ_ALL_EVENTS_FORWARD: reads.filtered_log,
            Command.FILTERED_READ_ALL_EVENTS_BACKWARD: reads.filtered_log,
            Command.SCAVENGE_DATABASE: self.scavenging.scavenge,
            Command.SUBSCRIBE_TO_STREAM: self.hub.subscribe,
            Command.FILTERED_SUBSCRIBE_TO_STREAM: self.hub.subscribe_filtered,
            Command.CREATE_PERSISTENT_SUBSCRIPTION: self.groups.create,
            Command.UPDATE_PERSISTENT_SUBSCRIPTION: self.groups.update,
            Command.DELETE_PERSISTENT_SUBSCRIPTION: self.groups.delete,
            Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION: self.groups.connect,
            Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS: self.groups.ack,
            Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS: self.groups.nak,
            Command.UNSUBSCRIBE_FROM_STREAM: self._unsubscribe,
        }
        served = {command: handler for command, handler in served.items() if command not in store.version.lacks}
        #: Reads, writes and subscriptions. A starting node refuses them (docs/internals/protocol.md, 1.4).
        self.requests = served.keys() - _ACCEPTED_WHILE_STARTING
        #: All other commands get BadRequest.
        self.answered = served.keys() | _ABOUT_CONNECTIONS
        self._served = self._handlers = served
        self._is_ready = True
        self.startup: Startup | None = None
        #: Its state once it is ready. A single node is its own master.
        self.role = State.MASTER
        #: True for a read-only replica of a cluster.
        self.is_read_only = False
        #: See `Faults.start_slowly`.
        self.start_delay = 0.0
        #: True if it keeps the order of everybody's changes, like a server that checks no rights.
        self.is_insecure = False
        #: False in a new cluster, until a master has created them.
        self.has_users = True
        #: In a cluster: returns True if this node should serve a request, and otherwise forwards or refuses it.
        self.admits: Callable[[Request], bool] | None = None

    def set_ready(self, *, ready: bool) -> None:
        """Serve requests, or refuse them like a starting server."""
        self._handlers = self._served if ready else self._served | dict.fromkeys(self.requests, reply_not_ready)
        self._is_ready = ready

    def stop(self) -> None:
        """Refuse requests and acks like a stopping server. The first write succeeds, but reports a timeout."""
        refused = dict.fromkeys(self.requests | ACKS, reply_not_ready)
        self._handlers = self._served | refused | dict.fromkeys(_CANCELLED, self._cancel)
        self._is_ready = False

    def _cancel(self, request: Request) -> None:
        self._handlers |= dict.fromkeys(_CANCELLED, reply_not_ready)
        self._served[request.command](self._without_client(request))
        request.complete(_CANCELLED[request.command])

    def _without_client(self, request: Request) -> Request:
        return request._replace(client=Client(self.store.version, lambda _: None, lambda: None))

    @property
    def state(self) -> State:
        """The state that it reports in gossip."""
        if not self._is_ready:
            return State.INITIALIZING
        return self.role.of_read_only() if self.is_read_only else self.role

    @property
    def is_starting(self) -> bool:
        """True from `forget_rules` until the node first leads or follows."""
        return self.store.has_rules_at == inf

    def forget_rules(self) -> None:
        """Deny every stream to everybody but admins, if this version does so when it starts."""
        if self.store.version.denies_at_start_for:
            self.store.has_rules_at = inf

    def load_rules(self) -> None:
        """End these denials in a moment, if the node leads or follows."""
        if self.is_starting and self.role in (State.MASTER, State.REPLICA):
            seconds = max(self.store.version.denies_at_start_for, self.start_delay)
            self.store.has_rules_at = trio.current_time() + seconds

    def _unsubscribe(self, request: Request) -> None:
        if not self.groups.unsubscribe(request):
            self.hub.unsubscribe(request)

    def remove(self, client: Client, correlation: bytes) -> None:
        """End the subscription with this id, if there is one, without telling the client."""
        if not self.groups.remove(client, correlation):
            self.hub.remove(client, correlation)

    def forget(self, client: Client) -> None:
        """Remove the subscriptions of a client that has disconnected."""
        self.hub.forget(client)
        self.groups.forget(client)

    def drop_all(self, client: Client) -> None:
        """End the subscriptions of a client and tell it, like a stopping server."""
        self.hub.drop_all(client)
        self.groups.drop_all(client)

    def restart(self, *, crashed: bool) -> None:
        """Reload everything from the log. If the node `crashed`, uncommitted writes are lost."""
        self.store.restart(crashed=crashed)
        self.scavenging.interrupt()
        self.accounts.restart()
        if self.projections is not None:
            self.projections.restart()
        if self.role is State.MASTER:
            self.groups.load()
        else:
            self.groups.unload()

    def receive(self, client: Client, frame: Frame) -> None:
        """Handle one frame. Raises `StorageError` if the node's file cannot be read.

        A bug in a handler is answered with BadRequest and does not stop the node, as on real servers.
        """
        command, _, correlation, _ = frame
        self._try(client, command, correlation, lambda: self._receive(client, frame))

    def perform(self, request: Request) -> None:
        """Handle a request that another node of the cluster has forwarded."""
        client, correlation, _, command, _ = request
        self._try(client, command, correlation, lambda: self._handlers[command](request))

    def receive_checked(self, request: Request) -> None:
        """Handle a request from `Client.unchecked`."""
        self._try(request.client, request.command, request.correlation, lambda: self._serve(request))

    def perform_unanswered(self, request: Request) -> None:
        """Handle a request whose client was told that it timed out."""
        self.perform(self._without_client(request))

    def _try(self, client: Client, command: int, correlation: bytes, do: Callable[[], None]) -> None:
        try:
            do()
        except StorageError:
            raise
        except NeverAnswered:
            if self.store.version.refuses_early_logins:
                client.reply(Command.NOT_HANDLED, correlation, encode(_NOT_READY, client.form))
        except (Refusal, ProtocolError) as error:
            self._refuse(client, command, correlation, str(error))
        except Exception as error:
            logger.exception("the embedded node failed to answer %s", self._name(command))
            text = f"the embedded node failed: {type(error).__name__}; the logger {logger.name} has the traceback"
            self._refuse(client, command, correlation, text)

    def _receive(self, client: Client, frame: Frame) -> None:
        command, flags, correlation, payload = frame
        credentials: Credentials | None = None
        if flags & AUTHENTICATED:
            try:
                credentials, payload = self._split_credentials(bytes(payload))
            except ProtocolError as error:
                self.hang_up(client, f"Bad package: {error}.")
                return
        if command == Command.HEARTBEAT_REQUEST:
            client.reply(Command.HEARTBEAT_RESPONSE, correlation)
        elif command == Command.IDENTIFY_CLIENT:
            _identify_client(client, correlation, payload)
        elif command == Command.AUTHENTICATE:
            self._authenticate(client, correlation, credentials)
        elif command in (Command.HEARTBEAT_RESPONSE, Command.BAD_REQUEST):
            return
        elif flags & _TRUSTED_WRITE:
            self.hang_up(client, "Trusted writes aren't supported over clear socket.", correlation)
        else:
            login, identity = credentials or client.login, client.identity
            if login is not None and (credentials is not None or self.store.version.rechecks_logins):
                identity = self.identify(login)
            if login is not None and identity is None:
                client.reply(Command.NOT_AUTHENTICATED, correlation, b"Not Authenticated")
            else:
                self._dispatch(client, command, correlation, identity, payload)

    def hang_up(self, client: Client, text: str, correlation: bytes = NO_CORRELATION) -> None:
        """Send a BadRequest, and close the connection."""
        client.reply(Command.BAD_REQUEST, correlation, text.encode())
        client.close()

    def identify(self, credentials: Credentials) -> Identity | None:
        """Return the user with these credentials, or None. Raises `NeverAnswered` if the node is still starting."""
        if self.startup is not None:
            now = self.startup.clock()
            if now < self.startup.silent:
                raise NeverAnswered
            if now < self.startup.refusing:
                return None
        return authenticate(self.accounts, credentials, self.tokens) if self.has_users else None

    def _dispatch(
        self, client: Client, command: int, correlation: bytes, identity: Identity | None, payload: bytes
    ) -> None:
        # The server has one table of codecs for each version it knows, and none for a later one.
        require(client.protocol_version in _KNOWN_VERSIONS, f"no codec for version {client.protocol_version}")
        if command == Command.PING:
            client.reply(Command.PONG, correlation, payload)
        elif command not in _UNANSWERED:
            if command not in self._handlers:
                raise Refusal
            require(correlation != NO_CORRELATION, "the correlation id is empty")
            request = Request(client, correlation, identity, Command(command), decode_payload(command, payload))
            if self.startup is not None:
                now = self.startup.clock()
                if now < self.startup.silent and command in self.requests:
                    reply_not_ready(request)
                    return
                if now < self.startup.groupless and command in ABOUT_GROUPS:
                    return
            if command in CHANGES and client.unchecked is not None and self._looks_up_rights(identity):
                client.unchecked.append(request)
            else:
                self._serve(request)

    def _looks_up_rights(self, identity: Identity | None) -> bool:
        """Return whether servers look up this user's rights for each request on its own, which loses their order."""
        if self.store.version.reorders_streams:
            return True
        is_admin = identity is not None and ADMINS in identity.roles
        return self.store.version.checks_access_first and not (is_admin or self.is_insecure)

    def _serve(self, request: Request) -> None:
        if self.admits is None or not self._is_ready or self.admits(request):
            self._handlers[request.command](request)

    def _authenticate(self, client: Client, correlation: bytes, credentials: Credentials | None) -> None:
        if credentials is None:
            client.reply(Command.NOT_AUTHENTICATED, correlation, b"No user credentials provided.")
            return
        # Wrong credentials are kept too, so later frames without their own fail (docs/internals/protocol.md, 1.3).
        client.login, client.identity = credentials, self.identify(credentials)
        if client.identity is None:
            client.reply(Command.NOT_AUTHENTICATED, correlation, b"Unauthorized")
        else:
            client.reply(Command.AUTHENTICATED, correlation)

    def _refuse(self, client: Client, command: int, correlation: bytes, reason: str) -> None:
        text = f"Could not unwrap network package for command {self._name(command)}.\n{reason}"
        client.reply(Command.BAD_REQUEST, correlation, text.encode())

    def _name(self, command: int) -> str:
        """Return the name of a command for error texts, or its number if this version does not know it."""
        if command in self.store.version.lacks or command not in _NAMES:
            return str(command)
        return _NAMES[command]

    def _split_credentials(self, body: bytes) -> tuple[Credentials, bytes]:
        """Return the credentials and the payload after them (docs/internals/protocol.md, 1.2)."""
        version = self.store.version
        credentials, payload = decode_credentials(body, tokens=version.takes_tokens)
        is_empty = not (credentials.password or credentials.token or payload)
        if is_empty and version.refuses_empty_passwords:
            # The length test of these servers counts one byte too many.
            raise ProtocolError("Login length is too big, it doesn't fit into the package")
        if max(len(credentials.login.encode()), len(credentials.password.encode())) > version.longest_name:
            raise ProtocolError(f"login and password must be at most {version.longest_name} bytes long")
        return credentials, payload


def _identify_client(client: Client, correlation: bytes, payload: bytes) -> None:
    """Handle IdentifyClient. Servers do not answer an invalid one."""
    try:
        message = parse(schema.IdentifyClient, payload)
    except ProtocolError:
        return
    client.protocol_version = message.version
    client.name = message.connection_name
    client.reply(Command.CLIENT_IDENTIFIED, correlation)


def reply_not_ready(request: Request) -> None:
    request.reply(Command.NOT_HANDLED, _NOT_READY)
