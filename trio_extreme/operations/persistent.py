"""Persistent subscription groups: creating, updating and deleting them, connecting to one, its events, acks and naks.

Servers do not answer acks and naks, so these are no operations: `UnsentAcks` collects them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
from typing import Any, Self, TypeAlias

from trio_extreme.errors import (
    BadRequest,
    GroupExists,
    GroupNotFound,
    NotMaster,
    ServerError,
    TooManyConsumers,
    TrioExtremeError,
    Unsupported,
)
from trio_extreme.model.events import Events, PersistentEvent
from trio_extreme.model.groups import ConsumerStrategy, NakAction, PersistentSettings
from trio_extreme.model.values import END, START
from trio_extreme.operations.base import PINNED_BY_CORRELATION, Operation, access_denied, unknown_result
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.subscribing import Confirmation, Subscribe
from trio_extreme.wire import schema
from trio_extreme.wire.commands import PARSE_ERRORS, Command, decode_text, parse
from trio_extreme.wire.schema import EventRecord, HandedEvent

Nak: TypeAlias = tuple[NakAction, str]
"""The action for an event that was not handled, and the reason."""

MAX_IDS = 2000
"""The number of events that one ack or nak may name, as in the .NET client (docs/protocol.md, 3.10)."""

# The replies to create, update and delete have enumerations of their own, with these values in common. The second means
# that the group exists, or that it does not.
_SUCCESS, _CONFLICT, _FAIL, _ACCESS_DENIED = range(4)
_Drop = schema.SubscriptionDropped.SubscriptionDropReason


# --- creating, updating and deleting groups


class _ChangeGroup(Operation[bool]):
    """A request that changes a group. A retry would be refused because of the first attempt, so there is none."""

    resend = Resend.NEVER
    require_master = None
    ignored_after = 2.0
    #: The request in a word, for errors.
    _verb: str
    #: The class of the answer.
    _reply: type[
        schema.CreatePersistentSubscriptionCompleted
        | schema.UpdatePersistentSubscriptionCompleted
        | schema.DeletePersistentSubscriptionCompleted
    ]

    def __init__(self, stream: str, group: str) -> None:
        self._stream = stream
        self._group = group

    def read(self, payload: bytes) -> bool:
        """Return True. A group that should exist and does not, or the other way round, is an error."""
        done = parse(self._reply, payload)
        if done.result == _SUCCESS:
            return True
        reason = decode_text(done.reason.encode())
        if done.result == _CONFLICT:
            return self._conflict(reason)
        if done.result == _ACCESS_DENIED:
            raise access_denied(f"{self._verb} groups; members of $admins may, and from 5.0 on those of $ops")
        if done.result == _FAIL and ConsumerStrategy.PINNED_BY_CORRELATION in reason:
            raise PINNED_BY_CORRELATION.missing()
        if done.result == _FAIL:
            msg = f"the server does not {self._verb} group {self._group!r} of stream {self._stream!r}: {reason}"
            raise BadRequest(msg)
        raise unknown_result(f"a request to {self._verb} a group was answered", done.result)

    def _conflict(self, reason: str) -> bool:
        raise GroupNotFound(self._stream, self._group, reason)


class ConfigureGroup(_ChangeGroup):
    """A request with the settings of a group.

    If it is `repeatable`, only the final settings matter to the caller, so it may be sent again.
    """

    _request: type[schema.CreatePersistentSubscription | schema.UpdatePersistentSubscription]

    def __init__(self, stream: str, group: str, settings: PersistentSettings, *, repeatable: bool) -> None:
        super().__init__(stream, group)
        if repeatable:
            self.resend = Resend.AS_ONCE
        start = settings.start_from
        # Servers up to 21.10 require each of these fields.
        self.request = self._request(
            subscription_group_name=group,
            event_stream_id=stream,
            resolve_link_tos=settings.resolve_link_tos,
            start_from=-1 if start is END else 0 if start is START else start,
            message_timeout_milliseconds=round(settings.message_timeout * 1000),
            record_statistics=settings.record_statistics,
            live_buffer_size=settings.live_buffer_size,
            read_batch_size=settings.read_batch_size,
            buffer_size=settings.buffer_size,
            max_retry_count=settings.max_retry_count,
            # Servers only use this if no strategy is named.
            prefer_round_robin=settings.named_consumer_strategy is ConsumerStrategy.ROUND_ROBIN,
            checkpoint_after_time=round(settings.checkpoint_after_time * 1000),
            checkpoint_max_count=settings.checkpoint_max_count,
            checkpoint_min_count=settings.checkpoint_min_count,
            subscriber_max_count=settings.subscriber_max_count,
            named_consumer_strategy=settings.named_consumer_strategy.value,
        )

    def is_conclusive(self, refusal: ServerError) -> bool:
        """True if the refusal concerns the settings, which were the same each time, or a group that does not exist."""
        return isinstance(refusal, BadRequest | Unsupported | GroupNotFound)


class CreateGroup(ConfigureGroup):
    """Create a group. False if it existed before, which is an error unless the request is `repeatable`."""

    command = Command.CREATE_PERSISTENT_SUBSCRIPTION
    answer = Command.CREATE_PERSISTENT_SUBSCRIPTION_COMPLETED
    _verb = "create"
    _request = schema.CreatePersistentSubscription
    _reply = schema.CreatePersistentSubscriptionCompleted

    def _conflict(self, reason: str) -> bool:
        if self.resend is Resend.NEVER:
            raise GroupExists(self._stream, self._group, reason)
        return False


class UpdateGroup(ConfigureGroup):
    """Replace the settings of a group. The server disconnects its consumers, which connect again."""

    command = Command.UPDATE_PERSISTENT_SUBSCRIPTION
    answer = Command.UPDATE_PERSISTENT_SUBSCRIPTION_COMPLETED
    _verb = "update"
    _request = schema.UpdatePersistentSubscription
    _reply = schema.UpdatePersistentSubscriptionCompleted


class DeleteGroup(_ChangeGroup):
    """Delete a group and its checkpoint."""

    command = Command.DELETE_PERSISTENT_SUBSCRIPTION
    answer = Command.DELETE_PERSISTENT_SUBSCRIPTION_COMPLETED
    _verb = "delete"
    _reply = schema.DeletePersistentSubscriptionCompleted

    def __init__(self, stream: str, group: str) -> None:
        super().__init__(stream, group)
        self.request = schema.DeletePersistentSubscription(subscription_group_name=group, event_stream_id=stream)


# --- consuming


class Connect(Subscribe):
    """Become a consumer of a group. The server pushes up to `in_flight` events before it waits for acks."""

    command = Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION
    answer = Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION
    pushes = Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED
    require_master = None
    ignored_after = 1.0
    # Servers count a connection that died unnoticed as a consumer for some seconds. An election takes as long.
    temporary_refusals = (TooManyConsumers, NotMaster)

    def __init__(self, stream: str, group: str, in_flight: int) -> None:
        super().__init__(stream, resolve_links=False)
        self._group = group
        self.request = schema.ConnectToPersistentSubscription(
            subscription_id=group, event_stream_id=stream, allowed_in_flight_messages=in_flight
        )

    def read(self, payload: bytes) -> Confirmation:
        confirmed = parse(schema.PersistentSubscriptionConfirmation, payload)
        return Confirmation(confirmed.last_commit_position, confirmed.last_event_number)

    def _drop_error(self, reason: int) -> TrioExtremeError:
        # The protocol has NotFound, although no server sends it (docs/protocol.md, 3.10).
        if reason in (_Drop.NotFound, _Drop.PersistentSubscriptionDeleted):
            return GroupNotFound(self.stream, self._group)
        if reason == _Drop.SubscriberMaxCountReached:
            return TooManyConsumers(self.stream, self._group)
        if reason == _Drop.AccessDenied:
            return access_denied(f"read stream {self.stream!r}, which its group {self._group!r} requires")
        return super()._drop_error(reason)


class GroupEvents(Events[PersistentEvent]):
    """Events that arrived together over one connection to a group, with their ids and numbers as columns."""

    def __init__(self, connection: Any, *columns: Sequence[Any]) -> None:
        super().__init__(partial(PersistentEvent, connection), *columns)
        self.connection = connection
        self.ids: Sequence[bytes] = columns[0]
        self.numbers: Sequence[int] = columns[1]
        self.unique_ids = set(self.ids)

    def _of(self, columns: Sequence[Sequence[Any]]) -> Self:
        return type(self)(self.connection, *columns)

    def iterators(self) -> tuple[Iterator[PersistentEvent], Iterator[bytes]]:
        """Return an iterator that makes events when they are needed, and one whose length hint is how many are left."""
        ids = iter(self.ids)
        return map(PersistentEvent, repeat(self.connection), ids, *self._columns[1:]), ids

    def latest_deliveries(self) -> list[int]:
        """Return the indexes of the events, without those that were delivered again later."""
        # An id alone does not identify an event: a stream can have two events with the same one.
        keys = zip(self.ids, self.numbers, strict=True)
        return list({key: index for index, key in enumerate(keys)}.values())

    def at(self, indexes: Sequence[int]) -> Self:
        return self._of([[column[index] for index in indexes] for column in self._columns])


def parse_group_events(connection: Any, bodies: Sequence[bytes]) -> GroupEvents | None:
    """Decode the events of these payloads. None if one is no event or has no id, so that it could not be acked."""
    try:
        # Concatenated, the payloads are one valid message, and decoding that takes a fifth of the time.
        batch = schema.PersistentSubscriptionStreamEventsAppeared.FromString(b"".join(bodies))
        counts: Sequence[int | None] = batch.retryCount or [None] * len(bodies)
        if len(counts) != len(bodies):
            # Some events have no retry count. To see which, decode them one by one.
            each = [schema.PersistentSubscriptionStreamEventAppeared.FromString(body) for body in bodies]
            counts = [push.retryCount if push.HasField("retryCount") else None for push in each]
        ids, numbers, records, links = _columns(batch.event)
    except PARSE_ERRORS:
        return None
    if len(records) != len(bodies) or set(map(len, ids)) - {16}:
        return None
    return GroupEvents(connection, ids, numbers, records, links, counts)


def _columns(
    messages: Iterable[HandedEvent],
) -> tuple[list[bytes], list[int], list[EventRecord], Sequence[EventRecord | None]]:
    """Return ids to ack, numbers in the group's stream, records, and the links that led to them.

    If there is a link, the ack names the link.
    """
    ids: list[bytes] = []
    numbers: list[int] = []
    records: list[EventRecord] = []
    links: dict[int, EventRecord] = {}
    for message in messages:
        named = record = message.event
        if message.link:
            links[len(records)] = named = EventRecord.FromString(message.link)
        records.append(record)
        ids.append(named.event_id)
        numbers.append(named.event_number)
    return ids, numbers, records, [links.get(index) for index in range(len(records))] if links else [None] * len(ids)


class UnsentAcks:
    """The unsent acks and naks of one connection to a group, joined into as few messages as possible."""

    def __init__(self, subscription_id: str) -> None:
        #: The id in the server's confirmation, which is not the name of the group (docs/protocol.md, pitfall 38).
        self.subscription_id = subscription_id
        #: The ids of events that were handled.
        self.acks: list[bytes] = []
        self._naks: dict[Nak, list[bytes]] = {}

    @property
    def count(self) -> int:
        """The number of events to ack or nak."""
        return len(self.acks) + sum(map(len, self._naks.values()))

    def add(self, ids: Sequence[bytes], nak: Nak | None) -> None:
        """Add acks, or naks with an action and a reason."""
        if nak is None:
            self.acks += ids
        else:
            self._naks.setdefault(nak, []).extend(ids)

    def take(self) -> list[tuple[int, bytes]]:
        """Return command and payload of each message, and forget the acks and naks."""
        messages: list[tuple[int, bytes]] = []
        for ids in _split(self.acks):
            ack = schema.PersistentSubscriptionAckEvents(subscription_id=self.subscription_id, processed_event_ids=ids)
            messages.append((Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, ack.SerializeToString()))
        for (action, reason), nacked in self._naks.items():
            for ids in _split(nacked):
                nak = schema.PersistentSubscriptionNakEvents(
                    subscription_id=self.subscription_id, processed_event_ids=ids, message=reason, action=action
                )
                messages.append((Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS, nak.SerializeToString()))
        self.clear()
        return messages

    def clear(self) -> None:
        self.acks, self._naks = [], {}


def _split(ids: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    return (ids[start : start + MAX_IDS] for start in range(0, len(ids), MAX_IDS))
