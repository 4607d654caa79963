"""Holds a connection's current session, and decides how to reach the leader if another node rejects a request.

`Engine` sets the session after it has connected, and clears it when the session has ended. Requests and subscriptions
are sent through `CurrentSession`, so they need not track reconnections. After `NotMaster`, `follow_master` can leave
the session, so that the engine reconnects to the leader. If the leader cannot be reached, it lets the node forward
writes instead.

No new request is sent in a session that has ended or is being left. The request waits, and the next session sends it.
"""

from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

import trio

from trio_extreme.engine.codec import ANONYMOUS, EncodedCredentials
from trio_extreme.engine.nodes import NodeSelector
from trio_extreme.engine.pending import PendingRequest
from trio_extreme.engine.renewal import Renewal
from trio_extreme.engine.session import Session
from trio_extreme.engine.transport import Transport
from trio_extreme.errors import NotMaster, ProtocolError, TrioExtremeError
from trio_extreme.operations.base import Operation
from trio_extreme.operations.reading import ReadOne, ReadPage

_READS = (ReadOne, ReadPage)


class CurrentSession:
    """The session that is in use, if there is one. Requests, subscriptions and searches go through it.

    Tasks that are started here end with their session.
    """

    def __init__(self, nodes: NodeSelector, transport: Transport, renewal: Renewal, rng: Random) -> None:
        self._nodes = nodes
        self.rng = rng
        self.renewal = renewal
        self.transport = transport
        self._session: Session | None = None
        self._nursery: trio.Nursery | None = None
        #: True from a redirect to another node until the next session begins.
        self.is_left = False
        #: True if the node passes writes on, because the leader that it names cannot be reached.
        self.forwards = False
        #: The number of sessions so far.
        self.sessions = 0
        #: The number of servers so far. Each session may have another, and behind a proxy it can outlive several.
        self.servers = 0
        #: The number of reads so far, without those of the library's own checks.
        self.reads = 0
        #: The default credentials.
        self.credentials = ANONYMOUS
        self.update_credentials()

    def update_credentials(self) -> None:
        """Take over the default credentials from `renewal`."""
        found = self.renewal.credentials
        if found is not None and found is not self.credentials.renewable:
            data = self.transport.encode_credentials(found)
            self.credentials = EncodedCredentials(found.login, data, found if self.renewal.is_possible else None)

    async def renew(self, used: EncodedCredentials, refusal: TrioExtremeError, *, is_retry: bool = False) -> bool:
        """Return whether `credentials` are worth another attempt after this refusal. Raises `NotAuthenticated`."""
        if used.renewable is None or not self.renewal.may_help(used.renewable, refusal):
            return False  # noqa: ASYNC910 - the refusal was waited for
        is_replaced = await self.renewal.replace(used.renewable, is_retry=is_retry)
        self.update_credentials()
        return is_replaced

    async def may_have_lacked_users(self, number: int, refused_at: float) -> bool:
        """Return whether a password that was refused at this time, in the session of this number, is worth a retry."""
        session = self.alive
        if session is None or session.number != number:
            # That server cannot be asked any more, and the next session begins with a check of the password.
            await trio.lowlevel.checkpoint()
            return True
        return await session.may_have_lacked_users(refused_at)

    def connect(self, session: Session, nursery: trio.Nursery) -> None:
        """Use this session. Its tasks run in this nursery."""
        self._session = session
        self._nursery = nursery
        self.is_left = False
        self.sessions += 1
        self.note_new_server()

    def note_new_server(self) -> None:
        self.forwards = False
        self.servers += 1

    def disconnect(self) -> None:
        """Keep nothing of a session that has ended."""
        self._session = None
        self._nursery = None

    @property
    def session(self) -> Session | None:
        """The session for new requests: it has not ended, and is not being left."""
        return None if self.is_left else self.alive

    @property
    def alive(self) -> Session | None:
        """The session, if it has not ended. While it is being left it still gets answers."""
        session = self._session
        return session if session is not None and session.cause is None else None

    @property
    def may_elect(self) -> bool:
        """True if the server may be electing a leader: it is a cluster, or something has happened to it before."""
        return self._nodes.is_cluster or self.servers > 1

    def begin[*Ts](self, function: Callable[[*Ts], Awaitable[Any]], *args: *Ts) -> None:
        """Start a task that ends with the session. There must be one."""
        # The nursery of an ended session may be closed already.
        assert self.session is not None
        assert self._nursery is not None
        self._nursery.start_soon(function, *args)

    def send(self, request: PendingRequest[Any]) -> bool:
        """Send a request now, and return True. Without a session it keeps waiting, and the next one sends it."""
        session = self._session
        # The same as `session`, in fewer steps.
        if session is None or session.cause is not None or self.is_left:
            return False
        if self.forwards and request.operation.require_master is None:
            request.forward(self.transport)
        if isinstance(request.operation, _READS) and not request.operation.is_in_background:
            self.reads += 1
        session.submit(request)
        if request.was_swallowed:
            session.nudge(request)
        return True

    def forget(self, request: PendingRequest[Any]) -> None:
        if self._session is not None:
            self._session.forget(request)

    def give_up(self, error: ProtocolError, number: int | None = None) -> None:
        """End the session, because the peer's bytes make no sense.

        If they came in the session with this number, only that one ends: a consumer may look at them so
        late that the present one has nothing to do with them.
        """
        session = self._session
        if session is not None and number in (None, session.number):
            session.end(error)

    def leave(self) -> None:
        """Send nothing more in the present session, and end it after its last answers. There must be one."""
        assert self.session is not None
        self.begin(self.session.leave)
        self.is_left = True

    def follow_master(self, refusal: NotMaster, operation: Operation[Any], number: int | None = None) -> bool:
        """Find a way to the leader after this refusal of a request; return whether to send the request again.

        Nothing is left if the refusal came in an earlier session, by its `number`. Requests that are under way still
        get their answers for `LAST_ANSWERS` seconds. The others are sent again as after a lost connection.
        """
        nodes = self._nodes
        session = self.session
        # With a single address, a caller who insists on the leader wants to know whether this node is it.
        if not nodes.follows or not (nodes.is_cluster or operation.require_master is None):
            return False
        if session is None or number not in (None, session.number):
            return True
        if not operation.can_be_forwarded:
            nodes.forget_old_failures()
        if nodes.leave_for_master(refusal):
            self.leave()
            return True
        self.forwards = True
        return operation.can_be_forwarded
