"""Differences between versions that the replays in tests/conformance do not check."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import pytest

from tests.embedded.groups.competing import ACK, CONNECT, CREATE, Worker, ack, connect, create, tick
from tests.embedded.talk import (
    ADMIN,
    Desk,
    append,
    begin,
    choose,
    commit,
    delete,
    link,
    new_event,
    new_events,
    pack,
    read_event,
    read_filtered,
    read_log,
    read_stream,
    subscribe,
    talk_to,
    write,
)
from trio_extreme.embedded import open_node, run_inline
from trio_extreme.embedded.projections.projections import Projections
from trio_extreme.embedded.requests.acl import User
from trio_extreme.embedded.requests.reading import LogResult
from trio_extreme.embedded.requests.subscriptions import DropReason
from trio_extreme.embedded.requests.writing import MAX_EVENT_SIZE
from trio_extreme.embedded.storage.reading import EventResult, StreamResult
from trio_extreme.embedded.storage.records import LogPosition
from trio_extreme.embedded.versions import ALL_VERSIONS, VERSIONS, Nameless, find_version
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

FORWARD, LOG_FORWARD = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_ALL_EVENTS_FORWARD
FILTERED_FORWARD = Command.FILTERED_READ_ALL_EVENTS_FORWARD
WRONG_VERSION = schema.OperationResult.WrongExpectedVersion
TOKEN = Credentials(token="a.b.c")


def test_every_version_is_found_by_its_short_name_and_by_its_full_one():
    assert list(VERSIONS) == ["3.9.4", "4.1.1", "5.0", "20.10", "22.10", "23.10"]
    assert list(ALL_VERSIONS) == [*VERSIONS, "26.1"]
    for short, version in ALL_VERSIONS.items():
        assert find_version(short) is find_version(version.name) is version
        assert re.fullmatch(r"\d+\.\d+\.\d+", version.name)
        assert version.name.startswith(short)


def test_an_unknown_version_is_refused_with_those_there_are():
    known = r"3\.9\.4, 4\.1\.1, 5\.0, 20\.10, 22\.10, 23\.10, 26\.1"
    with pytest.raises(InvalidArgument, match=rf"version: must be one of {known}, not '4\.1'"):
        find_version("4.1")


# Each function observes the field of `ServerVersion` with its name.


def takes_tokens(desk):
    desk.caller.tell_as(TOKEN, Command.PING, b"x")
    return desk.caller.replies.popleft().command == Command.PONG


def longest_name(desk):
    accepted = []
    for size in (127, 128, 255):
        name = "n" * size
        desk.users[name] = User(name)
        caller = desk.new_caller()
        caller.tell_as(Credentials(name, name), Command.PING, b"x")
        if caller.replies.popleft().command == Command.PONG:
            accepted.append(size)
    return max(accepted)


def refuses_empty_passwords(desk):
    desk.users["guest"] = User("")
    desk.caller.tell_as(Credentials("guest", ""), Command.PING)
    return desk.caller.hung_up


def rechecks_logins(desk):
    desk.caller.ask(Command.AUTHENTICATE, b"", ADMIN)
    del desk.users[ADMIN.login]
    return desk.caller.ask(Command.PING).command == Command.NOT_AUTHENTICATED


def nameless_subscription(desk):
    caller = desk.new_caller()
    caller.tell_as(ADMIN, Command.SUBSCRIBE_TO_STREAM, schema.SubscribeToStream(resolve_link_tos=False))
    if not caller.replies:
        return Nameless.IGNORED
    reply = caller.replies.popleft()
    if reply.command == Command.SUBSCRIPTION_DROPPED:
        assert reply.message.reason == DropReason.AccessDenied
        return Nameless.DENIED
    desk.write("people", new_events(1))
    assert caller.replies.popleft().command == Command.STREAM_EVENT_APPEARED
    return Nameless.EVERYTHING


def counts_data_only(desk):
    large = new_event(metadata=bytes(MAX_EVENT_SIZE))
    reply = desk.caller.ask(Command.WRITE_EVENTS, append("people", [large]), ADMIN)
    return reply.command == Command.WRITE_EVENTS_COMPLETED


def pushes_first(desk):
    desk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    pushed_or_answered = desk.caller.ask(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    desk.caller.replies.clear()
    return pushed_or_answered.command == Command.STREAM_EVENT_APPEARED


def has_loose_metastream_prefix(desk):
    desk.write("people", new_events(1))
    assert desk.ask(Command.READ_EVENT, read_event("$$people", -1)).result == EventResult.Success
    return bool(desk.ask(Command.READ_EVENT, read_event("$xpeople", -1)).result == EventResult.Success)


def checks_link_targets(desk):
    desk.write("$hidden", new_events(1))
    desk.write("links", [link("0@$hidden")])
    desk.users["jane"] = User("x")
    page = desk.ask(FORWARD, read_stream("links", links=True), Credentials("jane", "x"))
    assert page.result in (StreamResult.Success, StreamResult.AccessDenied)
    return bool(page.result == StreamResult.AccessDenied)


def skips_expired(desk):
    page = read_expired(desk)
    assert page.next_event_number in (2, 8)
    return page.next_event_number == 8


def read_expired(desk, start=0):
    """Read two expired events of a stream in which only events 8 and 9 are left."""
    desk.write("$$people", [new_event("$metadata", b'{"$maxAge":60}')])
    desk.write("people", new_events(8))
    desk.clock.seconds += 61
    desk.write("people", new_events(2))
    page = desk.ask(FORWARD, read_stream("people", start, 2))
    assert not page.events
    return page


def has_memory_streams(desk):
    desk.write("people", new_events(1))
    confirmation = desk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("$mem-gossip"))
    assert confirmation.last_event_number == -1
    is_in_memory = confirmation.last_commit_position == -1
    # Appends are accepted, but visible only in the log.
    desk.write("$mem-own", new_events(1))
    assert len(desk.ask(FORWARD, read_stream("$mem-own")).events) == (0 if is_in_memory else 1)
    return bool(is_in_memory)


def as_if_filtering(desk):
    """Return the same version with support for filters."""
    return Desk(replace(desk.store.version, lacks=frozenset()))


def skips_in_transactions(desk):
    """A full page of other events comes before the transaction."""
    desk = as_if_filtering(desk)
    desk.write("others", new_events(2))
    transaction = desk.ask(Command.TRANSACTION_START, begin("people")).transaction_id
    desk.ask(Command.TRANSACTION_WRITE, write(transaction, new_events(3)))
    desk.ask(Command.TRANSACTION_COMMIT, commit(transaction))
    desk.write("others", new_events(2))
    narrow = find(desk, window=2)
    assert narrow == [0, 1, 2]
    wide = find(desk, window=100)
    assert wide in ([], narrow)
    return wide == []


def find(desk, window):
    """All events of people, two at a time."""
    found, place, is_end = list[int](), (0, 0), False
    while not is_end:
        page = desk.ask(FILTERED_FORWARD, read_filtered(choose("people"), place, 2, window))
        found += [resolved.event.event_number for resolved in page.events]
        place, is_end = (page.next_commit_position, page.next_prepare_position), page.is_end_of_stream
    return found


def opens_nested_metastreams(desk):
    return bool(desk.ask(Command.READ_EVENT, read_event("$$$$people", -1)).result != EventResult.AccessDenied)


def categorizes_metadata(desk):
    desk.write("$$people-1", [new_event("$metadata", b"{}")])
    return any(record.stream == "$ce-people" and record.number == 1 for record in project(desk, new_events(1)))


def project(desk, events):
    """Append the events and return the links that projections write."""
    desk.write("people-1", events)
    calls = []
    Projections(desk.store, desk.service.hub, lambda _, call: calls.append(call)).wake()
    while calls:
        calls.pop()()
    written = desk.store.storage.forward(LogPosition(0, 0), 1000)
    return [record for record in written if record.event.metadata.startswith(b'{"$v"')]


def strategies(desk):
    known = ("RoundRobin", "DispatchToSingle", "Pinned", "PinnedByCorrelation", "Random")
    return tuple(name for name in known if created(desk, name, named_consumer_strategy=name))


def created(desk, name, **settings):
    return bool(desk.ask(CREATE, create(subscription_group_name=name, **settings)).result == 0)


def refuses_anonymous_consumers(desk):
    assert created(desk, "group")
    # Otherwise 23.10 would refuse for a different reason.
    desk.service.groups._store.version = replace(desk.store.version, allows_anonymous=True)
    return bool(desk.hear(CONNECT, connect()).command == Command.SUBSCRIPTION_DROPPED)


def worker_with(desk, count, size=10, **settings):
    """Return a consumer of a new group with `count` events."""
    assert created(desk, "group", **settings)
    desk.write("jobs", new_events(count))
    return Worker(desk, size)


def forgets_retries(desk):
    worker = worker_with(desk, 1, max_retry_count=1)
    worker.numbers()
    worker.nak(0)
    desk.service.forget(worker.caller.client)
    return Worker(desk).numbers() == [0]


def loses_live_links(desk):
    worker = worker_with(desk, 0, resolve_link_tos=True)
    desk.write("me@home", new_events(1))
    desk.write("jobs", [link("0@me@home")])
    # A group that catches up resolves the link.
    assert created(desk, "late", resolve_link_tos=True)
    (read,), (pushed,) = Worker(desk, key="jobs::late").pushed(), worker.pushed()
    assert read.event.event.event_stream_id == "me@home"
    return not pushed.event.HasField("event")


def waits_forever_for_0(desk):
    worker = worker_with(desk, 1, message_timeout_milliseconds=0)
    tick(desk, 1)
    return worker.numbers() == [0]


def refuses_empty_acks(desk):
    desk.caller.tell(pack(ACK, ack([]), ADMIN))
    return bool(desk.caller.replies)


@dataclass(frozen=True)
class Row:
    """The expected value for each of the six versions, and its section in docs/protocol.md."""

    look: Callable[[Desk], Any]
    section: str
    values: tuple[Any, ...]

    @property
    def field(self):
        return self.look.__name__

    def __str__(self):
        return self.field


def since(place):
    return tuple(number >= place for number in range(6))


def until(place):
    return tuple(number < place for number in range(6))


IGNORED, DENIED, EVERYTHING = Nameless.IGNORED, Nameless.DENIED, Nameless.EVERYTHING
PINNING = ("RoundRobin", "DispatchToSingle", "Pinned")
ROWS = [
    Row(takes_tokens, "1.2: bearer token", since(3)),
    Row(longest_name, "1.2: login, password", (255, 255, 255, 127, 127, 127)),
    Row(refuses_empty_passwords, "1.2: login given, password empty and payload empty", until(3)),
    Row(rechecks_logins, "1.3: after a failed Authenticate", until(3)),
    Row(nameless_subscription, "2.4: missing event_stream_id", (*2 * [IGNORED], EVERYTHING, DENIED, *2 * [EVERYTHING])),
    Row(counts_data_only, "3.1: one event", since(4)),
    Row(pushes_first, "recordings: subscribe_stream", (False, True, True, False, False, False)),
    Row(has_loose_metastream_prefix, "3.4: Success with empty ResolvedIndexedEvent", until(4)),
    Row(checks_link_targets, "3.5: resolve_link_tos", until(3)),
    Row(skips_expired, "3.5: forward, page inside a `$maxAge`-expired region", since(3)),
    Row(skips_in_transactions, "3.7: explicit transactions", until(5)),
    Row(has_memory_streams, "3.8: 23.10+", since(5)),
    Row(strategies, "3.10: PinnedByCorrelation 20.6+", (*3 * [PINNING], *3 * [(*PINNING, "PinnedByCorrelation")])),
    Row(refuses_anonymous_consumers, "3.10: no read access", since(3)),
    Row(forgets_retries, "3.10: lost through a disconnect", until(3)),
    Row(loses_live_links, "6, 51: persistent live path", until(3)),
    Row(waits_forever_for_0, "3.10: message_timeout_milliseconds", until(3)),
    Row(refuses_empty_acks, "3.10: several ids", until(4)),
    Row(opens_nested_metastreams, "3.12: `$$$$x`", since(3)),
    Row(categorizes_metadata, "3.13: $by_category", until(2)),
]


def open_desk(version):
    return Desk(version, tokens={TOKEN.token: ADMIN.login})


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_each_server_does_as_it_does(row):
    seen = [row.look(open_desk(version)) for version in VERSIONS.values()]
    assert tuple(seen) == row.values, row.section


# Other differences

OLDER, NEWER = (
    pytest.mark.parametrize("version", ["4.1.1", "5.0"]),
    pytest.mark.parametrize("version", ["20.10", "23.10"]),
)


@pytest.mark.parametrize("version", ["22.10", "23.10"])
def test_of_what_never_was_a_hard_delete_works(version):
    """3.3: stream does not exist."""
    desk = Desk(version)
    refused = desk.ask(Command.DELETE_STREAM, delete("people", -1))
    assert (refused.result, refused.current_version, refused.commit_position) == (WRONG_VERSION, -1, -1)
    assert desk.ask(Command.DELETE_STREAM, delete("people", -1, hard=True)).result == 0
    desk.write("$$folk", [new_event("$metadata", b"{}")])
    assert desk.ask(Command.DELETE_STREAM, delete("folk")).result == 0


@NEWER
def test_a_page_in_which_all_has_expired(version):
    desk = Desk(version)
    page = read_expired(desk)
    assert (page.next_event_number, page.last_event_number, page.is_end_of_stream) == (8, 9, False)
    page = desk.ask(FORWARD, read_stream("people", 8, 2))
    assert [event.event.event_number for event in page.events] == [8, 9]
    desk.clock.seconds += 61
    for start, size in ((0, 2), (7, 2), (9, 100), (30, 5)):
        page = desk.ask(FORWARD, read_stream("people", start, size))
        assert (len(page.events), page.next_event_number, page.is_end_of_stream) == (0, 10, True)


@NEWER
def test_a_login_that_was_wrong_stays_wrong(version):
    """1.3: after a failed Authenticate."""
    desk = Desk(version)
    jane = Credentials("jane", "x")
    assert desk.caller.ask(Command.AUTHENTICATE, b"", jane).command == Command.NOT_AUTHENTICATED
    desk.users["jane"] = User("x")
    assert desk.caller.ask(Command.PING).command == Command.NOT_AUTHENTICATED
    assert desk.caller.ask(Command.PING, b"", jane).command == Command.PONG


@NEWER
def test_a_login_that_begins_with_no_ascii_is_a_bad_frame(version):
    """1.2: misread as a token."""
    desk = Desk(version)
    desk.users["\u0111oka"] = User("x")
    desk.caller.tell_as(Credentials("\u0111oka", "x"), Command.PING)
    assert desk.caller.hung_up
    older = Desk("5.0")
    older.users["\u0111oka"] = User("x")
    older.caller.tell_as(Credentials("\u0111oka", "x"), Command.PING)
    assert not older.caller.hung_up


@NEWER
def test_a_token_is_its_users(version):
    desk = Desk(version, tokens={TOKEN.token: "ops"})
    assert desk.ask(LOG_FORWARD, read_log(), TOKEN).result == LogResult.AccessDenied
    assert desk.caller.ask(Command.AUTHENTICATE, b"", TOKEN).command == Command.AUTHENTICATED
    unknown = desk.caller.ask(Command.PING, b"", Credentials(token="b.c.d"))
    assert (unknown.command, unknown.message) == (Command.NOT_AUTHENTICATED, b"Not Authenticated")
    del desk.users["ops"]
    assert desk.caller.ask(Command.PING, b"", TOKEN).command == Command.NOT_AUTHENTICATED


async def test_a_file_is_read_as_the_server_writes_that_has_it_now(tmp_path, autojump_clock):
    """2.4: the fields of a reply do not depend on the version that wrote the event."""
    payloads = {}
    for version in ("4.1.1", "22.10", "5.0", "23.10"):
        async with open_node(port=None, path=tmp_path / "log.db", version=version, run_sync=run_inline) as node:
            talk = await talk_to(node)
            if version == "4.1.1":
                await talk.ask(Command.WRITE_EVENTS, append("people", [new_event(data=b"", is_json=False)]))
            reply = await talk.ask(FORWARD, read_stream("people"))
            record = reply.message.events[0].event
            payloads[version] = record.HasField("event_number"), record.HasField("data"), record.HasField("metadata")
    assert payloads["4.1.1"] == payloads["5.0"] == (True, True, True)
    assert payloads["22.10"] == payloads["23.10"] == (False, False, False)
