"""Subscriptions: the request, its confirmation, and the ways in which the server ends one."""

import pytest

from tests.support.tcp_coding import decide, payload_of, read_answer
from trio_extreme.errors import DropReason, ProtocolError
from trio_extreme.operations.subscribing import ALL_STREAMS, Confirmation, Subscribe, is_unsubscribed
from trio_extreme.tcp.subscribing import read_drop
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

STREAM = Subscribe("s", resolve_links=False)
LOG = Subscribe(ALL_STREAMS, resolve_links=True)
Reason = schema.SubscriptionDropped.SubscriptionDropReason


def dropped(reason):
    return schema.SubscriptionDropped(reason=reason).SerializeToString()


def test_the_stream_field_is_sent_even_if_it_is_empty():
    assert payload_of(STREAM).hex() == "0a01731000"
    assert payload_of(LOG).hex() == "0a001001"


def test_only_the_confirmation_for_a_stream_has_a_last_number():
    payload = schema.SubscriptionConfirmation(last_commit_position=9, last_event_number=3).SerializeToString()
    assert decide(STREAM, Command.SUBSCRIPTION_CONFIRMATION, payload) == Confirmation(9, 3)
    # For `$all` servers from 22.6 send 0, older ones nothing.
    assert decide(LOG, Command.SUBSCRIPTION_CONFIRMATION, payload) == Confirmation(9, None)
    assert read_answer(STREAM, b"") == Confirmation(0, 0)


@pytest.mark.parametrize(
    ("last_number", "is_of_deleted"),
    # The second is from 3.9, or if the client did not identify.
    [(2**63 - 1, True), (2**31 - 1, True), (2**63 - 2, False), (2**31, False), (-1, False), (None, False)],
)
def test_a_hard_deleted_stream_is_confirmed_too(last_number, is_of_deleted):
    assert Confirmation(9, last_number).is_of_deleted is is_of_deleted


def test_the_reason_of_a_drop_is_decoded():
    # Servers from 22.6 leave out the reason Unsubscribed, which is zero.
    for payload, reason in ((b"", DropReason.UNSUBSCRIBED), (dropped(Reason.NotFound), DropReason.OTHER)):
        assert read_drop(STREAM, payload).reason is reason
        assert is_unsubscribed(read_drop(STREAM, payload)) is (reason is DropReason.UNSUBSCRIBED)
    assert not is_unsubscribed(read_drop(STREAM, dropped(Reason.AccessDenied)))
    with pytest.raises(ProtocolError):
        read_drop(STREAM, b"\xff")
