"""Groups: requests, answers, events, and how acks and naks are joined into messages."""

import pytest
from hypothesis import given, strategies as st

from tests.support.grouping import delivery
from tests.support.tcp_coding import decide, payload_of, read_answer
from trio_extreme.errors import (
    AccessDenied,
    BadRequest,
    GroupNotFound,
    ProtocolError,
    SubscriptionDropped,
    TooManyConsumers,
)
from trio_extreme.model.groups import ConsumerStrategy, NakAction, PersistentSettings
from trio_extreme.model.values import END, START
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.persistent import Connect, CreateGroup, DeleteGroup, UpdateGroup
from trio_extreme.operations.resending import Resend
from trio_extreme.reading.group_events import GroupEvents
from trio_extreme.reading.unsent_acks import MAX_IDS, UnsentAcks
from trio_extreme.tcp.groups import decode_events, encode_settlements
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import FrameBuffer

Drop = schema.SubscriptionDropped.SubscriptionDropReason
SUCCESS, OTHER, FAIL, ACCESS_DENIED = range(4)
"""The results of create, update and delete. OTHER is AlreadyExists or DoesNotExist."""

ALL_SET = PersistentSettings(
    resolve_link_tos=True,
    start_from=7,
    message_timeout=0.5,
    record_statistics=True,
    live_buffer_size=11,
    read_batch_size=12,
    buffer_size=13,
    max_retry_count=14,
    checkpoint_after_time=1.5,
    checkpoint_min_count=16,
    checkpoint_max_count=17,
    subscriber_max_count=18,
    named_consumer_strategy=ConsumerStrategy.PINNED,
)
FIELDS = {
    "subscription_group_name": "g",
    "event_stream_id": "s",
    "resolve_link_tos": True,
    "start_from": 7,
    "message_timeout_milliseconds": 500,
    "record_statistics": True,
    "live_buffer_size": 11,
    "read_batch_size": 12,
    "buffer_size": 13,
    "max_retry_count": 14,
    "prefer_round_robin": False,
    "checkpoint_after_time": 1500,
    "checkpoint_max_count": 17,
    "checkpoint_min_count": 16,
    "subscriber_max_count": 18,
    "named_consumer_strategy": "Pinned",
}


CREATE = CreateGroup("s", "g", ALL_SET, repeatable=False)
UPDATE = UpdateGroup("s", "g", ALL_SET, repeatable=False)
DELETE = DeleteGroup("s", "g")


COMPLETED = {
    CreateGroup: schema.CreatePersistentSubscriptionCompleted,
    UpdateGroup: schema.UpdatePersistentSubscriptionCompleted,
    DeleteGroup: schema.DeletePersistentSubscriptionCompleted,
}


def answer(operation, result, reason=""):
    done = COMPLETED[type(operation)](result=result, reason=reason)
    return read_answer(operation, done.SerializePartialToString())


# --- creating, updating and deleting


def test_requests():
    for operation, message in (
        (CREATE, schema.CreatePersistentSubscription(**FIELDS)),
        (UPDATE, schema.UpdatePersistentSubscription(**FIELDS)),
        (DELETE, schema.DeletePersistentSubscription(subscription_group_name="g", event_stream_id="s")),
    ):
        assert type(message).FromString(payload_of(operation)) == message


@pytest.mark.parametrize(("start", "sent"), [(START, 0), (END, -1), (-1, -1), (5, 5)])
def test_every_field_is_sent_even_if_it_is_zero(start, sent):
    """Servers up to 21.10 require them."""
    settings = PersistentSettings(start_from=start, message_timeout=0.0015, checkpoint_after_time=0.0004)
    operation = CreateGroup("s", "g", settings, repeatable=False)
    message = schema.CreatePersistentSubscription.FromString(payload_of(operation))
    assert {field.name for field, _ in message.ListFields()} == set(FIELDS)
    assert (message.start_from, message.prefer_round_robin) == (sent, True)
    assert (message.message_timeout_milliseconds, message.checkpoint_after_time) == (2, 0)


@pytest.mark.parametrize("operation", [CREATE, UPDATE, DELETE], ids=["create", "update", "delete"])
def test_each_result_returns_or_raises(operation):
    # Servers from 22.6 leave out zeros.
    assert answer(operation, SUCCESS) is read_answer(operation, b"")
    with pytest.raises(BadRequest, match=r"group 'g' of stream 's': Bad stream name\.$"):
        answer(operation, FAIL, "Bad stream name.")
    with pytest.raises(AccessDenied, match=r"(create|update|delete) groups; members of \$admins may"):
        answer(operation, ACCESS_DENIED, "You do not have\npermissions")
    with pytest.raises(ProtocolError):
        answer(operation, 9)
    assert operation.resend is Resend.NEVER


# --- connecting

CONNECT = Connect("s", "g", 10)


@pytest.mark.parametrize(
    ("reason", "error"),
    [
        (Drop.PersistentSubscriptionDeleted, GroupNotFound),
        (Drop.SubscriberMaxCountReached, TooManyConsumers),
        (Drop.AccessDenied, AccessDenied),
        (99, SubscriptionDropped),
        # A server that stops.
        (Drop.Unsubscribed, RetryLater),
    ],
)
def test_a_drop_instead_of_the_confirmation_raises(reason, error):
    with pytest.raises(error, match="'s'"):
        decide(CONNECT, Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped(reason=reason).SerializeToString())


# --- events


GOOD = delivery(7).SerializeToString()


@pytest.mark.parametrize(
    "wrong",
    [
        b"",
        b"\xff",
        GOOD[:-3],
        GOOD * 2,
        delivery(7, id=bytes(15)).SerializeToString(),
        schema.PersistentSubscriptionStreamEventAppeared(event=schema.ResolvedIndexedEvent()).SerializeToString(),
        # An invalid link.
        b"\x0a\x06\x12\x04\xff\xff\xff\xff",
    ],
    ids=range(7),
)
def test_one_invalid_payload_rejects_the_batch(wrong):
    with pytest.raises(ProtocolError, match="cannot be decoded or has no id"):
        decode_events([GOOD, wrong, GOOD])


EACH = st.tuples(
    st.integers(0, 2**62),
    st.none() | st.integers(0, 2**62),
    st.binary(max_size=20),
    st.binary(min_size=16, max_size=16),
    st.none() | st.integers(0, 9),
)


@given(st.lists(EACH, max_size=6))
def test_events_that_are_decoded_together_are_the_same_as_one_by_one(each):
    pushes = []
    for number, link, data, event_id, retry in each:
        push = delivery(number, link=None, data=data, id=event_id, retry=retry)
        if link is not None:
            push.event.link.CopyFrom(schema.EventRecord(event_number=link, event_id=bytes(16), event_type="$>"))
        pushes.append(push)
    events = GroupEvents(None, *decode_events([push.SerializeToString() for push in pushes]))
    for event, push in zip(events, pushes, strict=True):
        record = push.event.event
        named = push.event.link if push.event.HasField("link") else record
        assert (event.number, event.data, event.id_bytes) == (record.event_number, record.data, record.event_id)
        assert (event.checkpoint, event.ack_id_bytes) == (named.event_number, named.event_id)
        assert event.retry_count == (push.retryCount if push.HasField("retryCount") else None)


# --- acks and naks


def taken(unsent):
    """The action and reason of each message, None for an ack, with the ids it names."""
    messages = []
    confirmation = schema.PersistentSubscriptionConfirmation(subscription_id="s::g").SerializeToString()
    frames = encode_settlements(b"c" * 16, b"", confirmation, unsent.take())
    for command, _, _, payload in FrameBuffer().feed(b"".join(frames)):
        if command == Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS:
            message, nak = schema.PersistentSubscriptionAckEvents.FromString(payload), None
        else:
            message = schema.PersistentSubscriptionNakEvents.FromString(payload)
            nak = NakAction(message.action), message.message
        assert message.subscription_id == "s::g"
        messages.append((nak, list(message.processed_event_ids)))
    return messages


def ids(count, first=0):
    return [number.to_bytes(16, "big") for number in range(first, first + count)]


REASONS = st.none() | st.tuples(st.sampled_from(NakAction), st.sampled_from(["", "poison", "später"]))


@given(st.lists(st.tuples(st.integers(0, 2500), REASONS) | st.just("take"), max_size=30))
def test_each_event_is_named_once_in_order_and_in_few_messages(steps):
    unsent, added, sent, first = UnsentAcks(), {}, {}, 0
    for step in [*steps, "take"]:
        if step == "take":
            waiting = unsent.count
            messages = taken(unsent)
            assert sum(len(named) for _, named in messages) == waiting
            assert all(0 < len(named) <= MAX_IDS for _, named in messages)
            # No two messages that could be one.
            short = [nak for nak, named in messages if len(named) < MAX_IDS]
            assert len(short) == len(set(short))
            for nak, named in messages:
                sent.setdefault(nak, []).extend(named)
        else:
            count, nak = step
            unsent.add(ids(count, first), nak)
            if count:
                added.setdefault(nak, []).extend(ids(count, first))
            first += count
    assert sent == added
