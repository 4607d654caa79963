"""Subscriptions as TCP messages: the request, its confirmation, and what is pushed.

See docs/internals/protocol.md, 3.8.
"""

from collections.abc import Sequence
from itertools import takewhile
from typing import NoReturn

from trio_extreme.errors import GroupNotFound, ProtocolError, TooManyConsumers, TrioExtremeError
from trio_extreme.model.values import Position
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.filtering import SubscribeFiltered
from trio_extreme.operations.persistent import Connect
from trio_extreme.operations.subscribing import ALL_STREAMS, Confirmation, Subscribe, is_unsubscribed
from trio_extreme.tcp.reading import check_regex, encode_filter
from trio_extreme.tcp.refusals import raise_refusal
from trio_extreme.wire import schema
from trio_extreme.wire.commands import PARSE_ERRORS, Command, parse

_Reason = schema.SubscriptionDropped.SubscriptionDropReason


def encode_subscribe(subscribe: Subscribe) -> tuple[int, bytes]:
    # Servers need the field with the stream even if it is empty.
    message = schema.SubscribeToStream(event_stream_id=subscribe.stream, resolve_link_tos=subscribe.resolve_links)
    return Command.SUBSCRIBE_TO_STREAM, message.SerializeToString()


def encode_subscribe_filtered(subscribe: SubscribeFiltered) -> tuple[int, bytes]:
    message = schema.FilteredSubscribeToStream(
        event_stream_id=ALL_STREAMS,
        resolve_link_tos=subscribe.resolve_links,
        filter=encode_filter(subscribe.filter),
        checkpoint_interval=subscribe.checkpoint_interval,
    )
    return Command.FILTERED_SUBSCRIBE_TO_STREAM, message.SerializeToString()


def read_confirmation(subscribe: Subscribe, payload: bytes) -> Confirmation:
    confirmed = parse(schema.SubscriptionConfirmation, payload)
    # For `$all` this field means nothing. For a stream, servers from 22.6 leave it out if it is zero.
    last = None if subscribe.stream == ALL_STREAMS else confirmed.last_event_number
    return Confirmation(confirmed.last_commit_position, last)


def refuse_subscription(subscribe: Subscribe, asked: int, command: int, payload: bytes) -> NoReturn:
    """Raise the error for a drop that arrives instead of the confirmation. A server that stops asks for a retry."""
    if command == Command.SUBSCRIPTION_DROPPED:
        error = read_drop(subscribe, payload)
        if is_unsubscribed(error):
            raise RetryLater(error, executed=False)
        raise error
    if isinstance(subscribe, SubscribeFiltered):
        check_regex(subscribe.filter, asked, command, payload)
    raise_refusal(asked, command, payload)


def read_drop(subscribe: Subscribe, payload: bytes) -> TrioExtremeError:
    """Return the error with which the server ends a subscription."""
    reason = parse(schema.SubscriptionDropped, payload).reason
    if isinstance(subscribe, Connect):
        # The protocol has NotFound, although no server sends it (docs/internals/protocol.md, 3.10).
        if reason in (_Reason.NotFound, _Reason.PersistentSubscriptionDeleted):
            return GroupNotFound(subscribe.stream, subscribe.group)
        if reason == _Reason.SubscriberMaxCountReached:
            return TooManyConsumers(subscribe.stream, subscribe.group)
    if reason == _Reason.AccessDenied:
        return subscribe.denied()
    return subscribe.dropped(None if reason == _Reason.Unsubscribed else reason)


def read_checkpoint(payload: bytes) -> Position:
    """Return the position up to which the server has searched. It has sent what matches there.

    The position is inclusive, because an event may still be written exactly there (KurrentDB#4970).
    """
    reached = parse(schema.CheckpointReached, payload)
    return Position(reached.commit_position, reached.prepare_position, inclusive=True)


def decode_events(bodies: Sequence[bytes]) -> tuple[Sequence[schema.ResolvedEvent], ProtocolError | None]:
    # Joined, the payloads are one message. Parsing that takes a fifth of the time.
    messages = _parse_events(b"".join(bodies))
    if len(messages) == len(bodies):
        return messages, None
    readable = takewhile(lambda events: len(events) == 1, map(_parse_events, bodies))
    return [events[0] for events in readable], ProtocolError("the peer pushed an event that cannot be decoded")


def _parse_events(joined: bytes) -> Sequence[schema.ResolvedEvent]:
    try:
        return schema.StreamEventsAppeared.FromString(joined).event
    except PARSE_ERRORS:
        return ()
