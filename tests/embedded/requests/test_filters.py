"""Filtered reads and subscriptions, from 20.6 on."""

import pytest

from tests.embedded.raw_client import (
    ADMIN,
    OPS,
    Server,
    choose,
    link,
    new_event,
    new_events,
    read_filtered,
    subscribe_filtered,
)
from trio_extreme.embedded.requests.reading import LogResult
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

FORWARD, BACKWARD = Command.FILTERED_READ_ALL_EVENTS_FORWARD, Command.FILTERED_READ_ALL_EVENTS_BACKWARD
SUBSCRIBE = Command.FILTERED_SUBSCRIBE_TO_STREAM

each_version = pytest.mark.parametrize("version", ["20.10", "23.10"])


def open_server(*streams, version="20.10"):
    """A log with one event for each name."""
    server = Server(version)
    for stream in streams:
        server.write(stream, [new_event(type=f"{stream}-event")])
    return server


def streams_of(page):
    return [resolved.event.event_stream_id for resolved in page.events]


def following(page):
    return page.next_commit_position, page.next_prepare_position


@pytest.mark.parametrize(
    ("filter", "matches"),
    [
        (choose("a"), ["a1", "a2"]),
        (choose("a2", "b", "zzz"), ["a2", "b1"]),
        (choose("1"), []),
        (choose("[ab]1$", regex=True), ["a1", "b1"]),
        # Syntax of .NET.
        (choose(r"^(?<first>\w)(?'second'1)\z", regex=True), ["a1", "b1", "c1"]),
        (choose(r"(?<e>e).*\k<e>", by_type=True, regex=True), ["a1", "a2", "b1", "$s", "c1"]),
        (choose(r"(?<=a)[(?<x>1]\Z", regex=True), ["a1"]),
        # Only the first expression counts.
        (choose("^a", "b", regex=True), ["a1", "a2"]),
        (choose("$", by_type=True), ["$s"]),
        (choose(r"^[^\$].*", by_type=True, regex=True), ["a1", "a2", "b1", "c1"]),
        (choose("-ev[a-f]nt", by_type=True, regex=True), ["a1", "a2", "b1", "$s", "c1"]),
        # An empty filter matches everything, even with an invalid context and type.
        (schema.Filter(), ["a1", "a2", "b1", "$s", "c1"]),
        (schema.Filter(context=7, type=7), ["a1", "a2", "b1", "$s", "c1"]),
    ],
)
@each_version
def test_filters_match_prefixes_or_expressions_in_both_directions(filter, matches, version):
    server = open_server("a1", "a2", "b1", "$s", "c1", version=version)
    assert streams_of(server.ask(FORWARD, read_filtered(filter))) == matches
    assert streams_of(server.ask(BACKWARD, read_filtered(filter, (-1, -1)))) == matches[::-1]


@pytest.mark.parametrize(
    ("filter", "reason"),
    [
        (choose("a(", regex=True), "regular expression: missing )"),
        (choose("a{99999999999}", regex=True), "regular expression: the repetition number is too large"),
        (schema.Filter(context=2, type=1, data=["a"]), "filter context 2"),
        (schema.Filter(context=1, type=-1, data=["a"]), "filter type -1"),
    ],
)
def test_an_invalid_filter_is_a_bad_request(filter, reason):
    """The text names the command, so clients can tell that the server supports filters."""
    server = open_server("a")
    for command, message in ((FORWARD, read_filtered), (BACKWARD, read_filtered), (SUBSCRIBE, subscribe_filtered)):
        reply = server.caller.ask(command, message(filter), ADMIN)
        assert reply.command == Command.BAD_REQUEST
        name = "".join(part.capitalize() for part in command.name.split("_"))
        text = f"Could not unwrap network package for command {name}.\n{reason}"
        assert reply.message.decode().startswith(text)
    assert server.caller.client.subscriptions == {}


def search(server, start=(0, 0), size=100, window=None):
    """Search for the stream `yes`. Return the number of matches, whether the log has ended, and the next position."""
    page = server.ask(FORWARD, read_filtered(choose("yes"), start, size, window))
    assert set(streams_of(page)) <= {"yes"}
    return len(page.events), page.is_end_of_stream, following(page)


@each_version
def test_a_full_page_never_reports_the_end(version):
    server = open_server("no", "yes", version=version)
    end = server.store.log.end
    assert search(server, size=1, window=9) == search(server, size=2, window=2) == (1, False, (end, 0))
    assert search(server, size=2, window=3) == (1, True, (end, 0))
    assert search(server, (-1, -1)) == (0, True, (end, end))
    for start in ((end, 0), (end, end), (end + 1000, end + 1000)):
        assert search(server, start, size=1) == (0, True, start)


@each_version
def test_the_window_counts_only_events_and_defaults_to_the_page_size(version):
    server = open_server("no", version=version)
    server.write("yes", [])
    server.write("yes", [])
    count, is_end, position = search(server, size=2, window=2)
    assert (count, is_end) == (0, True)
    server.write("yes", [new_event()])
    assert search(server, size=1) == (0, False, position)
    assert search(server, size=2)[0] == search(server, position, size=2, window=2)[0] == 1


def test_the_window_is_limited():
    server = open_server()
    server.write("no", new_events(5000))
    server.write("yes", new_events(1))
    count, is_end, position = search(server, window=2**31 - 1)
    assert (count, is_end) == (0, False)
    assert (search(server, position)[0], search(server, position, window=2000)[0]) == (0, 1)


@each_version
def test_an_invalid_size_or_position_is_an_error_in_the_reply(version):
    server = open_server("a", version=version)
    for start, size, text in (
        ((0, 0), 4097, "Read size too big"),
        ((-1, 0), 10, "Invalid position."),
        ((1, 1), 10, "impossible length"),
    ):
        page = server.ask(FORWARD, read_filtered(choose("a"), start, size))
        assert page.result == LogResult.Error
        assert text in page.error
        assert (page.is_end_of_stream, following(page)) == (False, (-1, -1))


@each_version
def test_a_denial_has_the_command_of_an_unfiltered_read(version):
    """A server bug: docs/internals/protocol.md, pitfall 34."""
    server = open_server("a", version=version)
    for command, plain in ((FORWARD, 0xB7), (BACKWARD, 0xB9)):
        reply = server.caller.ask(command, read_filtered(choose("a")), OPS)
        assert (reply.command, reply.message.result) == (plain, LogResult.AccessDenied)
        assert following(reply.message) == (-1, -1)


def read_pages(server, command, size, window):
    position, found, is_end = (0, 0) if command == FORWARD else (-1, -1), [], False
    while not is_end:
        page = server.ask(command, read_filtered(choose("yes"), position, size, window))
        found += [resolved.event.event_number for resolved in page.events]
        position, is_end = following(page), page.is_end_of_stream
    return found


@pytest.mark.parametrize(("version", "skips"), [("20.10", True), ("22.10", True), ("23.10", False)])
def test_older_versions_skip_the_rest_of_a_transaction(version, skips):
    """This needs a window larger than the page, so the client never asks for one."""
    server = open_server("no", "no", "yes", version=version)
    server.commit(server.begin("yes", new_events(3)))
    server.write("yes", new_events(1))
    assert read_pages(server, FORWARD, 4, 4) == [0, 1, 2, 3, 4]
    # The fourth event examined is the first of the transaction.
    assert read_pages(server, FORWARD, 4, 100) == ([0, 1, 4] if skips else [0, 1, 2, 3, 4])
    server.write("no", new_events(2))
    assert read_pages(server, BACKWARD, 3, 100) == ([4, 0] if skips else [4, 3, 2, 1, 0])


def subscribed(server, filter, interval=-1, **options):
    caller = server.new_caller()
    reply = caller.ask(SUBSCRIBE, subscribe_filtered(filter, interval, **options), ADMIN)
    assert reply.command == Command.SUBSCRIPTION_CONFIRMATION
    return caller


def pushes(caller):
    """Return the stream of each pushed event and the position of each checkpoint."""
    return [
        (message.commit_position, message.prepare_position)
        if command == Command.CHECKPOINT_REACHED
        else message.event.event.event_stream_id
        for command, _, message in caller.replies
    ]


def positions(server):
    return [(event.commit_position, event.prepare_position) for event in server.read_log().events]


@each_version
@pytest.mark.parametrize(
    ("interval", "after"),
    [(1, [0, 1, 2, 3, 4, 5]), (2, [1, 3, 5]), (3, [2, 5]), (6, [5]), (7, []), (-1, []), (0, range(6)), (-5, range(6))],
)
def test_a_checkpoint_follows_each_interval(interval, after, version):
    """The interval counts all events. A matching event comes before its checkpoint."""
    server = open_server(version=version)
    caller = subscribed(server, choose("yes"), interval)
    streams = ["no", "yes", "no", "no", "yes", "no"]
    for stream in streams:
        server.write(stream, new_events(1))
    expected = []
    for number, (stream, position) in enumerate(zip(streams, positions(server), strict=True)):
        expected += [stream] if stream == "yes" else []
        expected += [position] if number in after else []
    assert pushes(caller) == expected


def test_a_subscription_to_one_stream_can_be_filtered():
    """Servers can filter any stream, although .NET clients only filter the log."""
    server = open_server()
    caller = subscribed(server, choose("wanted", by_type=True), 2, stream="people")
    server.write("people", [new_event("wanted"), new_event("other"), new_event("wanted"), new_event("other")])
    server.write("others", [new_event("wanted")])
    of_people = positions(server)[:4]
    assert pushes(caller) == ["people", of_people[1], "people", of_people[3]]


def test_a_filter_matches_the_link_and_not_its_target():
    server = open_server("people")
    caller = subscribed(server, choose("people"), links=True)
    links = subscribed(server, choose("links"), links=True)
    server.write("links", [link("0@people")])
    assert pushes(caller) == []
    assert pushes(links) == ["people"]


def test_a_checkpoint_in_a_transaction_has_commit_and_prepare_position():
    server = open_server()
    caller = subscribed(server, choose("no"), 1)
    server.commit(server.begin("people", new_events(2)))
    assert pushes(caller) == positions(server)
    (commit_1, prepare_1), (commit_2, prepare_2) = positions(server)
    assert commit_1 == commit_2 > prepare_2 > prepare_1


def test_a_filter_can_match_a_tombstone():
    server = open_server("people")
    caller = subscribed(server, choose("$streamDeleted", by_type=True), 1)
    server.delete("people", hard=True)
    assert pushes(caller) == ["people", positions(server)[-1]]
