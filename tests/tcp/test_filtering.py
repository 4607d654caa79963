"""Filtered reads and subscriptions: the request, and each result of the answer."""

import pytest

from tests.support.answers import record
from tests.support.tcp_coding import command_of, decide, payload_of, read_answer
from trio_extreme.errors import AccessDenied, BadRequest, NotAuthenticated, ProtocolError, ServerError, Unsupported
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import Position
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.filtering import (
    CHECKPOINT_INTERVAL,
    CheckFilterSupport,
    LogRequests,
    ReadFiltered,
    ServerTraits,
    SubscribeFiltered,
)
from trio_extreme.operations.subscribing import Confirmation
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Context, Kind = schema.Filter.FilterContext, schema.Filter.FilterType
Result = schema.FilteredReadAllEventsCompleted.FilteredReadAllResult

ORDERS = Filter.by_stream("order-", "customer-")
FORWARD = LogRequests(ORDERS, backwards=False, resolve_links=False, require_master=True)
BACKWARD = LogRequests(ORDERS, backwards=True, resolve_links=True, require_master=False)
START = Position(10, 9)


def event_at(commit, stream):
    return schema.ResolvedEvent(event=record(0, stream=stream), commit_position=commit, prepare_position=commit)


def page(*commits, following, end=False, result=Result.Success):
    return schema.FilteredReadAllEventsCompleted(
        commit_position=10,
        prepare_position=9,
        events=[event_at(commit, f"order-{commit}") for commit in commits],
        next_commit_position=following,
        next_prepare_position=0,
        is_end_of_stream=end,
        result=result,
        error="why",
    )


def read(answer, count=50):
    operation = FORWARD.request(START, count, by_server=True)
    return read_answer(operation, answer.SerializeToString())


# --- requests


@pytest.mark.parametrize(
    ("filter", "context", "kind", "data"),
    [
        (Filter.by_type("A"), Context.EventType, Kind.Prefix, ["A"]),
        (Filter.by_stream(regex="^a|b"), Context.StreamId, Kind.Regex, ["^a|b"]),
        (Filter.exclude_system(), Context.EventType, Kind.Regex, [r"^[^\$].*"]),
    ],
)
def test_a_subscription_request_encodes_its_filter(filter, context, kind, data):
    operation = SubscribeFiltered(filter, resolve_links=True)
    expected = schema.FilteredSubscribeToStream(
        event_stream_id="",
        resolve_link_tos=True,
        filter=schema.Filter(context=context, type=kind, data=data),
        checkpoint_interval=CHECKPOINT_INTERVAL,
    )
    assert payload_of(operation) == expected.SerializeToString()
    # Servers refuse access if the empty name is missing (docs/internals/protocol.md, 2.4).
    assert payload_of(operation).startswith(b"\x0a\x00")
    confirmation = schema.SubscriptionConfirmation(last_commit_position=7, last_event_number=0)
    assert decide(operation, 0xC1, confirmation.SerializeToString()) == Confirmation(7, None)


# --- pages of a server that filters


@pytest.mark.parametrize(
    ("answer", "events", "is_end", "unmatched"),
    [
        (page(20, 30, following=40), 2, False, 48),
        # Pitfall 29: nothing matches, and it is not the end.
        (page(following=900), 0, False, 50),
        # At the end it is unknown how many events were examined.
        (page(20, following=900, end=True), 1, True, 0),
        (page(following=10), 0, True, 0),
    ],
)
def test_a_page_reports_its_end_and_its_unmatched_events(answer, events, is_end, unmatched):
    answer.next_prepare_position = 9
    found = read(answer)
    assert (len(found.events), found.is_end, found.unmatched, found.dropped) == (events, is_end, unmatched, 0)
    assert (found.next, found.at) == (Position(answer.next_commit_position, 9), START)


def test_an_inclusive_position_can_be_the_end_of_the_log():
    """Servers do not know inclusive positions."""
    operation = FORWARD.request(Position(10, 9, inclusive=True), 50, by_server=True)
    answer = page(following=10)
    answer.next_prepare_position = 9
    assert read_answer(operation, answer.SerializeToString()).is_end


def test_a_backward_page_must_move_towards_the_start():
    operation = BACKWARD.request(Position(-1, -1), 50, by_server=True)
    found = read_answer(operation, page(30, 20, following=20).SerializeToString())
    assert (found.next, found.is_end) == (Position(20, 0), False)
    down = BACKWARD.request(Position(20, 0), 50, by_server=True)
    assert not read_answer(down, page(following=11).SerializeToString()).is_end
    assert read_answer(down, page(following=20).SerializeToString()).is_end
    with pytest.raises(ProtocolError, match="no progress"):
        read_answer(down, page(30, following=25).SerializeToString())


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (page(20, following=10), "no progress"),
        (page(*range(20, 71), following=90), "51 events, but 50 were requested"),
        (page(following=-1, result=77), "result 77"),
    ],
)
def test_impossible_pages_are_protocol_errors(answer, text):
    with pytest.raises(ProtocolError, match=text):
        read(answer)


@pytest.mark.parametrize(
    ("result", "error", "text"),
    [(Result.AccessDenied, AccessDenied, r"read the log of all streams \(\$all\)"), (Result.Error, ServerError, "why")],
)
@pytest.mark.parametrize(("requests", "plain"), [(FORWARD, 0xB7), (BACKWARD, 0xB9)], ids=["forward", "backward"])
def test_refusals_raise_their_errors(requests, plain, result, error, text):
    """They can also come in the reply of an unfiltered read: pitfall 34."""
    operation = requests.request(START, 50, by_server=True)
    with pytest.raises(error, match=text):
        read_answer(operation, page(following=-1, result=result).SerializeToString())
    done = schema.ReadAllEventsCompleted(next_commit_position=-1, next_prepare_position=-1, result=result, error="why")
    with pytest.raises(error, match=text):
        decide(operation, plain, done.SerializeToString())
    with pytest.raises(ProtocolError, match="came as the answer to FILTERED_READ_ALL_EVENTS"):
        decide(operation, plain, b"")


# --- server features


Completed = schema.FilteredReadAllEventsCompleted


@pytest.mark.parametrize(
    ("command", "answer", "traits"),
    [
        # 20.10 sends zeros, and skips events without a filter. Later servers leave out zeros.
        (0xBB, Completed(commit_position=0, prepare_position=0, is_end_of_stream=False), (True, True)),
        (0xBB, Completed(next_commit_position=504), (True, False)),
        # A refusal does not show the version.
        (0xB7, schema.ReadAllEventsCompleted(result=Result.AccessDenied), (True, True)),
    ],
)
def test_the_probe_detects_server_traits(command, answer, traits):
    assert decide(CheckFilterSupport(), command, answer.SerializeToString()) == ServerTraits(*traits)


def test_other_answers_to_the_probe_raise():
    for command, payload, error in (
        (0xF4, b"Not Authenticated", NotAuthenticated),
        (0xF1, b"", RetryLater),
        (0xBB, b"garbage", ProtocolError),
        (0xB9, b"", ProtocolError),
    ):
        with pytest.raises(error):
            decide(CheckFilterSupport(), command, payload)


def test_the_error_names_a_regex_that_the_server_cannot_read():
    broken = Filter.by_stream(regex="(")
    options = {"resolve_links": False, "require_master": False}
    for operation, name in (
        (ReadFiltered(broken, Position(0, 0), 5, backwards=False, **options), b"FilteredReadAllEventsForward"),
        (SubscribeFiltered(broken, resolve_links=False), b"FilteredSubscribeToStream"),
    ):
        with pytest.raises(BadRequest, match=r"cannot read the regular expression '\('"):
            decide(operation, Command.BAD_REQUEST, b"Could not unwrap network package for command " + name)
        number = str(command_of(operation)).encode()
        with pytest.raises(Unsupported):
            decide(operation, Command.BAD_REQUEST, b"Could not unwrap network package for command " + number + b".")
