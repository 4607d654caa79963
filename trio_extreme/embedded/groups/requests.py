"""The requests about persistent subscriptions (docs/protocol.md, 3.10). Each `group.Group` does the rest."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from typing import Any, TypeAlias

from google.protobuf.message import Message

from trio_extreme.embedded.groups.consumers import DISPATCH_TO_SINGLE, ROUND_ROBIN, STRATEGIES, Consumer
from trio_extreme.embedded.groups.group import Group, NakAction, key_of
from trio_extreme.embedded.groups.log_groups import LogGroup
from trio_extreme.embedded.groups.streams import GroupStreams, LogSettings
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS, Identity, is_allowed
from trio_extreme.embedded.requests.clients import Client, Request, require
from trio_extreme.embedded.requests.subscriptions import DropReason, Hub
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.records import Record
from trio_extreme.embedded.storage.store import SETTINGS_STREAM, Store
from trio_extreme.embedded.versions import GroupChecks
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.schema import (
    ConnectToPersistentSubscription,
    PersistentSubscriptionAckEvents,
    PersistentSubscriptionNakEvents,
)

Settings: TypeAlias = schema.CreatePersistentSubscription

TICK = 1.0
"""Seconds between two calls of `Group.tick`."""

_CREATED = schema.CreatePersistentSubscriptionCompleted
_UPDATED = schema.UpdatePersistentSubscriptionCompleted
_DELETED = schema.DeletePersistentSubscriptionCompleted
_ID_SIZE = 16
_EVERYTHING = "$all"


class _Outcome(Enum):
    """The results of creating, updating and deleting a group. The values are their names in the replies."""

    DONE = "Success"
    EXISTS = "AlreadyExists"
    MISSING = "DoesNotExist"
    FAILED = "Fail"
    DENIED = "AccessDenied"
    UNANSWERED = ""


class Groups:
    """All groups of a node.

    Until `keep_time` is called, it uses the store's clock and its owner has to call `tick`.
    """

    def __init__(self, store: Store, hub: Hub) -> None:
        self._store = store
        self._version = store.version
        self._hub = hub
        self._streams = GroupStreams(store, hub)
        self._clock: Callable[[], float] = lambda: store.now() / 1_000_000
        self._after: Callable[[float, Callable[[], None]], None] | None = None
        self._is_stopped: Callable[[], bool] = lambda: False
        self._started = 0.0
        self._is_ticking = False
        self._groups: dict[str, Group] = {}
        self._by_stream: dict[str, list[Group]] = {}
        self._consumers: dict[tuple[Client, bytes], tuple[Group, Consumer]] = {}
        hub.on_write = self._take
        self.load()

    def __repr__(self) -> str:
        return f"<Groups: {len(self._groups)} groups, {len(self._consumers)} consumers>"

    def keep_time(
        self,
        after: Callable[[float, Callable[[], None]], None],
        clock: Callable[[], float],
        is_stopped: Callable[[], bool],
    ) -> None:
        """Schedule ticks with `after` and `clock`. No event times out while `is_stopped`, because acks are not read."""
        self._after, self._clock, self._started = after, clock, clock()
        self._is_stopped = is_stopped
        if self._groups:
            self._tick_later()

    def load(self) -> None:
        """Start with the stored groups, as a node does. Their consumers are not told."""
        self._groups, self._by_stream, self._consumers = {}, {}, {}
        for settings in self._streams.groups():
            if settings.named_consumer_strategy in STRATEGIES:
                self._begin(settings)

    def rest(self) -> None:
        """Unload all groups and drop their consumers, because the node is not the master."""
        for client, correlation in self._consumers:
            client.reply(Command.SUBSCRIPTION_DROPPED, correlation)
        self._groups, self._by_stream, self._consumers = {}, {}, {}

    def _now(self) -> float:
        return self._clock()

    def all(self) -> Sequence[Group]:
        """Return all groups, in the order in which they were created."""
        return list(self._groups.values())

    def had_group(self, stream: str) -> bool:
        """Return whether this stream had a group since the node started."""
        return stream in self._by_stream

    def new_id(self) -> bytes:
        """Return the bytes of a new id."""
        return self._store.new_id()

    def find(self, stream: str, name: str) -> Group | None:
        """Return a group, or None."""
        return self._groups.get(key_of(stream, name))

    # Creating, updating and deleting

    def create(self, request: Request) -> None:
        """CreatePersistentSubscription."""
        settings: Settings = request.message
        name = settings.subscription_group_name
        if not self.may_change(request.identity):
            outcome, reason = _Outcome.DENIED, "You do not have permissions to create streams"
        elif self.find(settings.event_stream_id, name) is not None:
            outcome, reason = _Outcome.EXISTS, f"Group '{name}' already exists."
        else:
            outcome, reason = self._start_checked(request, settings)
        self._answer(request, Command.CREATE_PERSISTENT_SUBSCRIPTION_COMPLETED, _CREATED, outcome, reason)

    def update(self, request: Request) -> None:
        """UpdatePersistentSubscription: the group starts again from its last checkpoint, with other settings."""
        # Both requests have the same fields.
        settings: Any = schema.CreatePersistentSubscription.FromString(request.message.SerializeToString())
        name = settings.subscription_group_name
        group = self.find(settings.event_stream_id, name)
        if not self.may_change(request.identity):
            outcome, reason = _Outcome.DENIED, "You do not have permissions to update the subscription"
        elif group is None:
            outcome, reason = _Outcome.MISSING, f"Group '{name}' does not exist."
        else:
            if isinstance(group.settings, LogSettings):
                # A filter stays as it is.
                settings = LogSettings(settings, group.settings.filter)
            outcome, reason = self._start_checked(request, settings, instead_of=group)
        self._answer(request, Command.UPDATE_PERSISTENT_SUBSCRIPTION_COMPLETED, _UPDATED, outcome, reason)

    def delete(self, request: Request) -> None:
        """DeletePersistentSubscription, with its checkpoint and parked events."""
        message: schema.DeletePersistentSubscription = request.message
        name = message.subscription_group_name
        group = self.find(message.event_stream_id, name)
        outcome, reason = _Outcome.DONE, ""
        if not self.may_change(request.identity):
            outcome, reason = _Outcome.DENIED, "You do not have permissions to create streams"
        elif group is None:
            outcome, reason = _Outcome.MISSING, f"Group '{name}' does not exist."
        else:
            self._end(group)
            self._store_settings(request.identity)
            self._streams.forget(group.key)
        self._answer(request, Command.DELETE_PERSISTENT_SUBSCRIPTION_COMPLETED, _DELETED, outcome, reason)

    def may_change(self, identity: Identity | None) -> bool:
        """Return whether a user may create, update and delete groups, and replay parked events."""
        if self._version.lets_settings_rule_groups:
            return is_allowed(self._store, identity, Right.WRITE, SETTINGS_STREAM)
        return identity is not None and not identity.roles.isdisjoint((ADMINS, OPERATORS))

    def _start_checked(
        self, request: Request, settings: Settings, *, instead_of: Group | None = None
    ) -> tuple[_Outcome, str]:
        """Start a group if this server accepts its settings."""
        if not settings.named_consumer_strategy:
            settings.named_consumer_strategy = ROUND_ROBIN if settings.prefer_round_robin else DISPATCH_TO_SINGLE
        if reason := self._find_fault(settings):
            return _Outcome.FAILED, reason
        checks = self._version.group_checks
        if settings.read_batch_size >= settings.buffer_size and checks is GroupChecks.SILENT:
            return _Outcome.UNANSWERED, ""
        if instead_of is not None:
            self._end(instead_of)
        self._begin(settings)
        self._store_settings(request.identity)
        return _Outcome.DONE, ""

    def _find_fault(self, settings: Settings) -> str:
        stream, strategy = settings.event_stream_id, settings.named_consumer_strategy
        if not stream or (stream == _EVERYTHING and not isinstance(settings, LogSettings)):
            return "Bad stream name."
        if strategy not in self._version.strategies:
            return f"Consumer strategy {strategy} does not exist."
        if self._version.group_checks is not GroupChecks.TOLD:
            return ""
        if settings.start_from < -1:
            return "Invalid Start From position: event number must be greater than or equal to -1."
        if settings.read_batch_size >= settings.buffer_size:
            return "Read batch size must be less than buffer size."
        return ""

    def _begin(self, settings: Settings) -> None:
        if isinstance(settings, LogSettings):
            group: Group = LogGroup(settings, self._store, self._hub, self._now)
        else:
            group = Group(settings, self._streams, self._now)
        self._groups[group.key] = group
        self._by_stream.setdefault(group.stream, []).append(group)
        self._tick_later()

    def _end(self, group: Group) -> None:
        """Remove a group and tell its consumers."""
        del self._groups[group.key]
        self._by_stream[group.stream].remove(group)
        for key in [key for key, (other, _) in self._consumers.items() if other is group]:
            self._dismiss(key)

    def _store_settings(self, identity: Identity | None) -> None:
        login = "" if identity is None else identity.login
        self._streams.write_groups((group.settings for group in self._groups.values()), login)

    def _answer(self, request: Request, command: Command, kind: type[Any], outcome: _Outcome, reason: str) -> None:
        if outcome is not _Outcome.UNANSWERED:
            result = kind.DESCRIPTOR.fields_by_name["result"].enum_type.values_by_name[outcome.value].number
            reply: Message = kind(result=result, reason=reason)
            request.reply(command, reply)

    # Consumers

    def connect(self, request: Request) -> None:
        """ConnectToPersistentSubscription."""
        message: ConnectToPersistentSubscription = request.message
        stream, size = message.event_stream_id, message.allowed_in_flight_messages
        require(message.subscription_id != "", "the name of the group is empty")
        require(stream != "", "the stream's name is empty")
        require(size >= 0, f"{size} messages in flight")
        require((request.client, request.correlation) not in self._consumers, "the correlation id is in use")
        group = self.find(stream, message.subscription_id)
        is_refused = request.identity is None and self._version.refuses_anonymous_consumers
        if is_refused or not is_allowed(self._store, request.identity, Right.READ, stream):
            self._drop(request, DropReason.AccessDenied)
        elif group is None:
            self._drop(request, DropReason.NotFound)
        elif group.is_full:
            self._drop(request, DropReason.SubscriberMaxCountReached)
        else:
            self._connect(request, group, size)

    def _connect(self, request: Request, group: Group, size: int) -> None:
        client, correlation = request.client, request.correlation
        login = "" if request.identity is None else request.identity.login
        consumer = Consumer(client, correlation, size, login, sends_retry_count=self._version.sends_retry_count)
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

    def _drop(self, request: Request, reason: schema.SubscriptionDropped.SubscriptionDropReason) -> None:
        request.reply(Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped(reason=reason))

    def ack(self, request: Request) -> None:
        """PersistentSubscriptionAckEvents. There is no reply, not even to an invalid one."""
        message: PersistentSubscriptionAckEvents = request.message
        ids = self._check_ids(message.processed_event_ids)
        group = self._groups.get(message.subscription_id)
        if group is not None:
            group.ack(ids)

    def nak(self, request: Request) -> None:
        """PersistentSubscriptionNakEvents. There is no reply."""
        message: PersistentSubscriptionNakEvents = request.message
        ids = self._check_ids(message.processed_event_ids)
        group = self._groups.get(message.subscription_id)
        if group is not None:
            known = {action.value for action in NakAction}
            action = NakAction(message.action) if message.action in known else NakAction.Skip
            group.nak(ids, action, message.message)

    def _check_ids(self, ids: Iterable[bytes]) -> list[bytes]:
        ids = list(ids)
        require(bool(ids) or not self._version.refuses_empty_acks, "no ids of events")
        require(all(len(event_id) == _ID_SIZE for event_id in ids), "an event id is 16 bytes")
        return ids

    def remove(self, client: Client, correlation: bytes) -> bool:
        """End the subscription with this id without a reply. Return whether there was one."""
        found = self._consumers.pop((client, correlation), None)
        if found is None:
            return False
        group, consumer = found
        group.leave(consumer)
        return True

    def unsubscribe(self, request: Request) -> bool:
        """End a subscription, and reply before others get its events. Return whether there was one with this id."""
        is_there = (request.client, request.correlation) in self._consumers
        if is_there:
            request.reply(Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped())
            self.remove(request.client, request.correlation)
        return is_there

    def forget(self, client: Client) -> None:
        """Remove all consumers of a client that is gone, together, so that none gets the events of another."""
        gone: dict[Group, list[Consumer]] = {}
        for correlation in self._correlations(client):
            group, consumer = self._consumers.pop((client, correlation))
            gone.setdefault(group, []).append(consumer)
        for group, consumers in gone.items():
            group.leave(*consumers, lost=True)

    def drop_all(self, client: Client) -> None:
        """Tell a client that its subscriptions end, as a server does when it stops."""
        for correlation in self._correlations(client):
            self._dismiss((client, correlation))

    def _dismiss(self, key: tuple[Client, bytes]) -> None:
        """Drop one consumer. If its connection breaks over that, the others of this client are gone too."""
        found = self._consumers.pop(key, None)
        if found is not None:
            group, consumer = found
            group.dismiss(consumer)

    def _correlations(self, client: Client) -> list[bytes]:
        return [correlation for other, correlation in self._consumers if other is client]

    # Time and new events

    def _take(self, records: Iterable[Record]) -> None:
        for record in records:
            if not self._by_stream:
                break
            for group in (*self._by_stream.get(record.stream, ()), *self._by_stream.get(_EVERYTHING, ())):
                group.take(record)

    def tick(self) -> None:
        """Call `tick` on every group."""
        for group in list(self._groups.values()):
            group.tick()

    def _tick_later(self) -> None:
        if self._after is not None and not self._is_ticking:
            self._is_ticking = True
            # Servers count ticks from their start. Rounding turns a remainder just below a tick into one that has
            # passed. Otherwise the next tick would never come.
            passed = round((self._now() - self._started) % TICK, 6) % TICK
            self._after(TICK - passed, self._tick_again)

    def _tick_again(self) -> None:
        """Tick, as long as there are groups."""
        self._is_ticking = False
        if not self._is_stopped():
            self.tick()
        if self._groups:
            self._tick_later()
