"""Groups as TCP messages: changing them, joining one, its events, acks and naks.

See docs/internals/protocol.md, 3.9 and 3.10.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from trio_extreme.errors import ProtocolError
from trio_extreme.model.groups import ConsumerStrategy
from trio_extreme.model.values import END, START, Position
from trio_extreme.operations.checks import NO_GROUP, CheckLeader
from trio_extreme.operations.persistent import (
    ChangeGroup,
    ConfigureGroup,
    Connect,
    DeleteGroup,
    GroupColumns,
    Settlement,
)
from trio_extreme.operations.subscribing import Confirmation
from trio_extreme.tcp.refusals import raise_refusal, unknown_result
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, PARSE_ERRORS, Command, decode_text, parse
from trio_extreme.wire.framing import encode_frame
from trio_extreme.wire.schema import EventRecord, HandedEvent

# The replies to create, update and delete have enumerations of their own, with these values in common. The second means
# that the group exists, or that it does not.
_SUCCESS, _CONFLICT, _FAIL, _ACCESS_DENIED = range(4)
_COMMANDS = {
    "create": Command.CREATE_PERSISTENT_SUBSCRIPTION,
    "update": Command.UPDATE_PERSISTENT_SUBSCRIPTION,
    "delete": Command.DELETE_PERSISTENT_SUBSCRIPTION,
}


def encode_configure(change: ConfigureGroup) -> tuple[int, bytes]:
    command = _COMMANDS[change.verb]
    settings = change.settings
    start = settings.start_from
    assert not isinstance(start, Position)
    # Servers up to 21.10 require each of these fields.
    kind: Any = MESSAGES[command]
    message = kind(
        subscription_group_name=change.group,
        event_stream_id=change.stream,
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
    return command, message.SerializeToString()


def encode_delete(change: DeleteGroup) -> tuple[int, bytes]:
    message = schema.DeletePersistentSubscription(subscription_group_name=change.group, event_stream_id=change.stream)
    return Command.DELETE_PERSISTENT_SUBSCRIPTION, message.SerializeToString()


def read_change(change: ChangeGroup, payload: bytes) -> bool:
    done: Any = parse(MESSAGES[_COMMANDS[change.verb] + 1], payload)
    if done.result == _SUCCESS:
        return True
    reason = decode_text(done.reason.encode())
    if done.result == _CONFLICT:
        return change.conflict(reason)
    if done.result == _ACCESS_DENIED:
        raise change.denied()
    if done.result == _FAIL:
        raise change.failed(reason)
    raise unknown_result(f"a request to {change.verb} a group was answered", done.result)


# --- consuming


def encode_connect(connect: Connect) -> tuple[int, bytes]:
    message = schema.ConnectToPersistentSubscription(
        subscription_id=connect.group, event_stream_id=connect.stream, allowed_in_flight_messages=connect.in_flight
    )
    return Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, message.SerializeToString()


def read_confirmation(_: Connect, payload: bytes) -> Confirmation:
    confirmed = parse(schema.PersistentSubscriptionConfirmation, payload)
    return Confirmation(confirmed.last_commit_position, confirmed.last_event_number)


def encode_check(check: CheckLeader) -> tuple[int, bytes]:
    return encode_connect(Connect(check.stream, NO_GROUP, 1))


def refuse_check(_: CheckLeader, asked: int, command: int, payload: bytes) -> None:
    """Accept a drop for any reason."""
    if command != Command.SUBSCRIPTION_DROPPED:
        raise_refusal(asked, command, payload)


def decode_events(bodies: Sequence[bytes]) -> GroupColumns:
    """Raises `ProtocolError` if a payload is no event, or has no id, so that it could not be acked."""
    error = ProtocolError("the peer pushed an event that cannot be decoded or has no id")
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
        raise error from None
    if len(records) != len(bodies) or set(map(len, ids)) - {16}:
        raise error
    return GroupColumns(ids, numbers, records, links, counts)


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
        named = message.event
        record = named
        if message.link:
            named = EventRecord.FromString(message.link)
            links[len(records)] = named
        records.append(record)
        ids.append(named.event_id)
        numbers.append(named.event_number)
    return ids, numbers, records, [links.get(index) for index in range(len(records))] if links else [None] * len(ids)


def encode_settlements(
    correlation: bytes, credentials: bytes, confirmation: bytes, settlements: Iterable[Settlement]
) -> list[bytes]:
    """Return the frames of acks and naks for the consumer that got this confirmation."""
    try:
        # Not the name of the group (docs/internals/protocol.md, pitfall 38).
        subscription_id = schema.PersistentSubscriptionConfirmation.FromString(confirmation).subscription_id
    except PARSE_ERRORS:
        # The task that waits for the confirmation finds the same error, and ends the session.
        return []
    frames = []
    for ids, nak in settlements:
        command = (
            Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS if nak is None else Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS
        )
        details = {} if nak is None else {"action": nak[0], "message": nak[1]}
        kind: Any = MESSAGES[command]
        message = kind(subscription_id=subscription_id, processed_event_ids=ids, **details)
        frames.append(encode_frame(command, correlation, message.SerializeToString(), credentials))
    return frames
