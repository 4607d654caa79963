"""The requests about persistent subscriptions (docs/internals/protocol.md, 3.10). Each `group.Group` does the rest."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, cast

from google.protobuf.message import Message

from trio_extreme.embedded.groups.consumers import DISPATCH_TO_SINGLE, ROUND_ROBIN, STRATEGIES, Consumer
from trio_extreme.embedded.groups.group import Group, key_of
from trio_extreme.embedded.groups.log_groups import LogGroup
from trio_extreme.embedded.groups.streams import GroupStreams, LogSettings, Settings
from trio_extreme.embedded.requests.acl import ADMINS, ALL_STREAM, OPERATORS, Identity, has_role, is_allowed
from trio_extreme.embedded.requests.clients import COMPLETED, Client, Refusal, Request, require
from trio_extreme.embedded.requests.restarts import Restarts
from trio_extreme.embedded.requests.subscriptions import DropReason, Hub
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.records import Record
from trio_extreme.embedded.storage.store import SETTINGS_STREAM, Store
from trio_extreme.embedded.versions import GroupChecks
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command

TICK = 1.0
"""Seconds between two calls of `Group.tick`."""

_ID_SIZE = 16
_CHANGES = (
    Command.CREATE_PERSISTENT_SUBSCRIPTION,
    Command.UPDATE_PERSISTENT_SUBSCRIPTION,
    Command.DELETE_PERSISTENT_SUBSCRIPTION,
)


class Groups:
    """All groups of a node.

    Until `start_clock` is called, it uses the store's clock and its owner has to call `tick`.
    """

    def __init__(self, store: Store, hub: Hub) -> None:
        self._store = store
        self._version = store.version
        self._streams = GroupStreams(store, hub)
        self._clock: Callable[[], float] = lambda: store.now() / 1_000_000
        self._after: Callable[[float, Callable[[], None]], None] | None = None
        self._is_stopped: Callable[[], bool] = lambda: False
        self._started = 0.0
        self._is_ticking = False
        self._groups: dict[str, Group] = {}
        self._by_stream: dict[str, list[Group]] = {}
        self._consumers: dict[tuple[Client, bytes], tuple[Group, Consumer]] = {}
        #: Returns whether a fault still holds back the confirmation of this consumer.
        self.is_unconfirmed: Callable[[Client, bytes], bool] = lambda _, __: False
        self.restarts = Restarts(self._reload, self._version.restarts_for)
        hub.on_write = self._take
        self.load()

    def __repr__(self) -> str:
        return f"<Groups: {len(self._groups)} groups, {len(self._consumers)} consumers>"

    def start_clock(
        self,
        after: Callable[[float, Callable[[], None]], None],
        clock: Callable[[], float],
        is_stopped: Callable[[], bool],
    ) -> None:
        """Schedule ticks with `after` and `clock`. No event times out while `is_stopped`, because acks are not read."""
        self._after, self._clock, self._started = after, clock, clock()
        self._is_stopped = is_stopped
        self.load()

    def load(self) -> None:
        """Start with the stored groups, as a node does. Their consumers are not told."""
        self._groups, self._by_stream, self._consumers = {}, {}, {}
        for settings in self._streams.groups():
            if settings.named_consumer_strategy in STRATEGIES:
                # A client may have stored an invalid filter.
                with suppress(Refusal):
                    self._begin(settings)

    def unload(self) -> None:
        """Unload all groups and drop their consumers, because the node is not the master."""
        for client, correlation in self._consumers:
            client.reply(Command.SUBSCRIPTION_DROPPED, correlation)
        self._groups, self._by_stream, self._consumers = {}, {}, {}

    def _reload(self) -> None:
        self.unload()
        self.load()

    def all(self) -> Sequence[Group]:
        """Return all groups, in the order in which they were created."""
        return list(self._groups.values())

    def had_group(self, stream: str) -> bool:
        """Return whether this stream had a group since the node started."""
        return stream in self._by_stream

    def find(self, stream: str, name: str) -> Group | None:
        return self._groups.get(key_of(stream, name))

    # Creating, updating and deleting

    def create(self, request: Request) -> None:
        settings: Settings = request.message
        if not self.may_change(request.identity):
            _complete(request, "AccessDenied", "You do not have permissions to create streams")
        elif self.find(settings.event_stream_id, settings.subscription_group_name) is not None:
            _complete(request, "AlreadyExists", f"Group '{settings.subscription_group_name}' already exists.")
        elif self._accepts(request, settings):
            self._begin(settings)
            if self._version.stores_groups_after and self._after is not None:
                self._after(self._version.stores_groups_after, lambda: self._finish_creating(request))
            else:
                self._finish_creating(request)

    def _finish_creating(self, request: Request) -> None:
        self._store_settings(request)
        _complete(request, "Success")

    def update(self, request: Request) -> None:
        """Restart a group from its last checkpoint, with other settings."""
        if group := self._find_to_change(request, "update the subscription"):
            # Both requests have the same fields.
            settings: Any = Settings.FromString(request.message.SerializeToString())
            if isinstance(group.settings, LogSettings):
                kept = schema.Filter() if self._version.updates_remove_filters else group.settings.filter
                settings = LogSettings(settings, kept)
            if self._accepts(request, settings):
                self._end(group)
                self._begin(settings)
                self._store_settings(request)
                _complete(request, "Success")

    def delete(self, request: Request) -> None:
        """Delete a group with its checkpoint and parked events."""
        if group := self._find_to_change(request, "create streams"):
            self._end(group)
            self._store_settings(request)
            self._streams.forget(group.key)
            _complete(request, "Success")

    def _find_to_change(self, request: Request, action: str) -> Group | None:
        """Return the group of a request, or reply with an error. `action` is for the servers' error text."""
        name = request.message.subscription_group_name
        if not self.may_change(request.identity):
            _complete(request, "AccessDenied", f"You do not have permissions to {action}")
            return None
        group = self.find(request.message.event_stream_id, name)
        if group is None:
            _complete(request, "DoesNotExist", f"Group '{name}' does not exist.")
        return group

    def may_change(self, identity: Identity | None) -> bool:
        """Return whether a user may create, update and delete groups, and replay parked events."""
        if self._version.groups_use_settings_acl:
            return is_allowed(self._store, identity, Right.WRITE, SETTINGS_STREAM)
        return has_role(identity, (ADMINS, OPERATORS))

    def denies(self, request: Request) -> bool:
        """Return whether this is a request to change or join a group, from a user who may not do that."""
        if request.command == Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION:
            is_refused = request.identity is None and self._version.refuses_anonymous_consumers
            stream = request.message.event_stream_id
            return is_refused or not is_allowed(self._store, request.identity, Right.READ, stream)
        return request.command in _CHANGES and not self.may_change(request.identity)

    def _accepts(self, request: Request, settings: Settings) -> bool:
        """Fill in the default strategy and check the settings. If they are invalid, reply as this server does."""
        if not settings.named_consumer_strategy:
            settings.named_consumer_strategy = ROUND_ROBIN if settings.prefer_round_robin else DISPATCH_TO_SINGLE
        stream, checks = settings.event_stream_id, self._version.group_checks
        is_batch_too_large = settings.read_batch_size >= settings.buffer_size
        if not stream or (stream == ALL_STREAM and not isinstance(settings, LogSettings)):
            reason = "Bad stream name."
        elif settings.named_consumer_strategy not in self._version.strategies:
            reason = f"Consumer strategy {settings.named_consumer_strategy} does not exist."
        elif checks is GroupChecks.REFUSED and settings.start_from < -1:
            reason = "Invalid Start From position: event number must be greater than or equal to -1."
        elif stream == ALL_STREAM and settings.start_from > self._store.log.last:
            reason = (
                "Invalid Start From position: "
                "commit position must be less than or equal to the last commit position in the transaction file."
            )
        elif checks is GroupChecks.REFUSED and is_batch_too_large:
            reason = "Read batch size must be less than buffer size."
        else:
            return not (checks is GroupChecks.SILENT and is_batch_too_large)
        _complete(request, "Fail", reason)
        return False

    def _store_settings(self, request: Request) -> None:
        login = "" if request.identity is None else request.identity.login
        self._streams.write_groups((group.settings for group in self._groups.values()), login)

    def _begin(self, settings: Settings) -> None:
        group = (LogGroup if isinstance(settings, LogSettings) else Group)(settings, self._streams, self._clock)
        self._groups[group.key] = group
        self._by_stream.setdefault(group.stream, []).append(group)
        self._tick_later()

    def _end(self, group: Group) -> None:
        """Remove a group and tell its consumers."""
        del self._groups[group.key]
        self._by_stream[group.stream].remove(group)
        for key in [key for key, (other, _) in self._consumers.items() if other is group]:
            self._dismiss(key)

    # Consumers

    def connect(self, request: Request) -> None:
        client, correlation, identity = request.client, request.correlation, request.identity
        message: schema.ConnectToPersistentSubscription = request.message
        stream, size = message.event_stream_id, message.allowed_in_flight_messages
        require(message.subscription_id != "", "the name of the group is empty")
        require(stream != "", "the stream's name is empty")
        require(size >= 0, f"{size} messages in flight")
        require((client, correlation) not in self._consumers, "the correlation id is in use")
        group = self.find(stream, message.subscription_id)
        if self.denies(request):
            request.reply(Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped(reason=DropReason.AccessDenied))
            return
        if group is None or group.is_full:
            reason = DropReason.NotFound if group is None else DropReason.SubscriberMaxCountReached
            request.reply(Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped(reason=reason))
            return
        login = "" if identity is None else identity.login
        consumer = Consumer(client, correlation, login, self._version.sends_retry_count, size, room=size)
        self._consumers[client, correlation] = group, consumer
        group.join(consumer)
        confirmation = schema.PersistentSubscriptionConfirmation(
            last_commit_position=self._store.log.last,
            subscription_id=group.key,
            last_event_number=client.number(self._store.last_number(group.stream)),
        )
        # If a fault drops this reply, the consumer leaves the group.
        request.reply(Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION, confirmation)
        group.hand_out()

    def ack(self, request: Request) -> None:
        """Pass acks to their group. Like naks, they get no reply, even if the group is unknown."""
        message: schema.PersistentSubscriptionAckEvents = request.message
        ids = self._check_ids(message.processed_event_ids)
        if group := self._groups.get(message.subscription_id):
            group.ack(ids)

    def nak(self, request: Request) -> None:
        message: schema.PersistentSubscriptionNakEvents = request.message
        ids = self._check_ids(message.processed_event_ids)
        if group := self._groups.get(message.subscription_id):
            group.nak(ids, message.action, message.message)

    def _check_ids(self, ids: Iterable[bytes]) -> list[bytes]:
        ids = list(ids)
        require(bool(ids) or not self._version.refuses_empty_acks, "no ids of events")
        require(all(len(event_id) == _ID_SIZE for event_id in ids), "an event id is 16 bytes")
        return ids

    def remove(self, client: Client, correlation: bytes) -> bool:
        """End the subscription with this id without a reply. Return whether there was one."""
        if found := self._consumers.pop((client, correlation), None):
            group, consumer = found
            group.leave(consumer)
        return found is not None

    def unsubscribe(self, request: Request) -> bool:
        """End a subscription, and reply before others get its events. Return whether there was one with this id."""
        is_there = (request.client, request.correlation) in self._consumers
        # An unsubscribe overtakes a join whose login or rights a server is still checking, and then finds no consumer.
        if is_there and not self.is_unconfirmed(request.client, request.correlation):
            request.reply(Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped())
            self.remove(request.client, request.correlation)
        return is_there

    def forget(self, client: Client, *, lost: bool = True) -> None:
        """Remove all consumers of a client that is gone, together, so that none gets the events of another."""
        gone: dict[Group, list[Consumer]] = {}
        for correlation in self._correlations(client):
            group, consumer = self._consumers.pop((client, correlation))
            gone.setdefault(group, []).append(consumer)
        for group, consumers in gone.items():
            group.leave(*consumers, lost=lost)

    def drop_all(self, client: Client) -> None:
        """Tell a client that its subscriptions end, as a server does when it stops."""
        for correlation in self._correlations(client):
            self._dismiss((client, correlation))

    def _dismiss(self, key: tuple[Client, bytes]) -> None:
        """Drop one consumer. If its connection breaks over that, the others of this client are gone too."""
        if found := self._consumers.pop(key, None):
            group, consumer = found
            group.dismiss(consumer)

    def _correlations(self, client: Client) -> list[bytes]:
        return [correlation for other, correlation in self._consumers if other is client]

    # Time and new events

    def _take(self, records: Iterable[Record]) -> None:
        for record in records:
            if not self._by_stream:
                break
            for group in (*self._by_stream.get(record.stream, ()), *self._by_stream.get(ALL_STREAM, ())):
                group.take(record)

    def tick(self) -> None:
        for group in list(self._groups.values()):
            group.tick()

    def _tick_later(self) -> None:
        if self._after is not None and not self._is_ticking:
            self._is_ticking = True
            # Servers count ticks from their start. Rounding turns a remainder just below a tick into one that has
            # passed. Otherwise the next tick would never come.
            passed = round((self._clock() - self._started) % TICK, 6) % TICK
            self._after(TICK - passed, self._tick_again)

    def _tick_again(self) -> None:
        """Tick, as long as there are groups."""
        self._is_ticking = False
        if not self._is_stopped():
            self.tick()
        if self._groups:
            self._tick_later()


def _complete(request: Request, result: str, reason: str = "") -> None:
    """Answer a request to create, update or delete a group. `result` is a name from the reply's enum."""
    make_reply = cast("Callable[..., Message]", MESSAGES[COMPLETED[request.command]])
    request.complete(make_reply(result=result, reason=reason))
