"""Differences between versions that the replays in tests/conformance do not check."""

import re
from dataclasses import replace

import pytest

from tests.embedded.groups.competing import ACK, CONNECT, CREATE, Worker, ack, connect, create, tick
from tests.embedded.raw_client import (
    ADMIN,
    Server,
    append,
    connect_raw,
    link,
    new_event,
    new_events,
    pack,
    read_event,
    read_log,
    read_stream,
    subscribe,
)
from trio_extreme.embedded import open_node, run_inline
from trio_extreme.embedded.projections.standard import StandardProjections
from trio_extreme.embedded.requests.acl import User
from trio_extreme.embedded.requests.reading import LogResult
from trio_extreme.embedded.requests.subscriptions import DropReason
from trio_extreme.embedded.requests.writing import MAX_EVENT_SIZE
from trio_extreme.embedded.storage.reading import EventResult
from trio_extreme.embedded.versions import ALL_VERSIONS, VERSIONS, Nameless, find_version
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

FORWARD, LOG_FORWARD = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_ALL_EVENTS_FORWARD
WRONG_VERSION = schema.OperationResult.WrongExpectedVersion
TOKEN = Credentials(token="a.b.c")


def test_every_version_is_found_by_its_short_name_and_by_its_full_one():
    assert list(VERSIONS) == ["3.9.4", "4.1.1", "5.0", "20.10", "22.10", "23.10"]
    assert list(ALL_VERSIONS) == [*VERSIONS, "26.0", "26.1", "26.2"]
    for short, version in ALL_VERSIONS.items():
        assert find_version(short) is find_version(version.name) is version
        assert re.fullmatch(r"\d+\.\d+\.\d+", version.name)
        assert version.name.startswith(short)


def test_an_unknown_version_is_refused_with_a_list_of_the_known_ones():
    known = r"3\.9\.4, 4\.1\.1, 5\.0, 20\.10, 22\.10, 23\.10, 26\.0, 26\.1, 26\.2"
    with pytest.raises(InvalidArgument, match=rf"version: must be one of {known}, not '4\.1'"):
        find_version("4.1")


# Each function observes the field of `ServerVersion` with its name.


def accepts(server, login, password, payload=b"x"):
    """Return True if a new user can log in, and False if the server hangs up."""
    server.users[login] = User(password)
    caller = server.new_caller()
    reply = caller.ask(Command.PING, payload, Credentials(login, password))
    assert reply.command == (Command.BAD_REQUEST if caller.hung_up else Command.PONG)
    return not caller.hung_up


def takes_tokens(server):
    is_accepted = server.ask_as_new_client(Command.PING, b"x", TOKEN).command == Command.PONG
    # Such servers misread a login that does not begin with ASCII as a token.
    assert accepts(server, "\u0111oka", "x") is not is_accepted
    return is_accepted


def longest_name(server):
    return max(size for size in (127, 128, 255) if accepts(server, "n" * size, "n" * size))


def refuses_empty_passwords(server):
    return not accepts(server, "guest", "", b"")


def rechecks_logins(server):
    server.caller.ask(Command.AUTHENTICATE, b"", ADMIN)
    del server.users[ADMIN.login]
    return server.caller.ask(Command.PING).command == Command.NOT_AUTHENTICATED


def nameless_subscription(server):
    caller = server.new_caller()
    caller.send(pack(Command.SUBSCRIBE_TO_STREAM, schema.SubscribeToStream(resolve_link_tos=False), ADMIN))
    if not caller.replies:
        return Nameless.IGNORED
    reply = caller.replies.popleft()
    if reply.command == Command.SUBSCRIPTION_DROPPED:
        assert reply.message.reason == DropReason.AccessDenied
        return Nameless.DENIED
    server.write("people", new_events(1))
    assert caller.replies.popleft().command == Command.STREAM_EVENT_APPEARED
    return Nameless.EVERYTHING


def counts_data_only(server):
    large = new_event(metadata=bytes(MAX_EVENT_SIZE))
    reply = server.caller.ask(Command.WRITE_EVENTS, append("people", [large]), ADMIN)
    return reply.command == Command.WRITE_EVENTS_COMPLETED


def has_loose_metastream_prefix(server):
    server.write("people", new_events(1))
    assert server.ask(Command.READ_EVENT, read_event("$$people", -1)).result == EventResult.Success
    return server.ask(Command.READ_EVENT, read_event("$xpeople", -1)).result == EventResult.Success


def has_memory_streams(server):
    server.write("people", new_events(1))
    confirmation = server.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("$mem-gossip"))
    assert confirmation.last_event_number == -1
    is_in_memory = confirmation.last_commit_position == -1
    # Appends are accepted, but visible only in the log.
    server.write("$mem-own", new_events(1))
    assert len(server.read("$mem-own").events) == (0 if is_in_memory else 1)
    return is_in_memory


def categorizes_metadata(server):
    server.set_metadata("people-1", b"{}")
    server.write("people-1", new_events(1))
    calls = []
    StandardProjections(server.store, server.service.hub, lambda _, call: calls.append(call)).wake()
    while calls:
        calls.pop()()
    return server.store.last_number("$ce-people") == 1


def strategies(server):
    known = ("RoundRobin", "DispatchToSingle", "Pinned", "PinnedByCorrelation", "Random")
    return tuple(name for name in known if created(server, name, named_consumer_strategy=name))


def created(server, name, **settings):
    return server.ask(CREATE, create(subscription_group_name=name, **settings)).result == 0


def refuses_anonymous_consumers(server):
    assert created(server, "group")
    # Otherwise 23.10 would refuse for a different reason.
    server.service.groups._store.version = replace(server.store.version, allows_anonymous=True)
    return server.ask_as_new_client(CONNECT, connect()).command == Command.SUBSCRIPTION_DROPPED


def worker_with(server, count, size=10, **settings):
    """Return a consumer of a new group with `count` events."""
    assert created(server, "group", **settings)
    server.write("jobs", new_events(count))
    return Worker(server, size)


def forgets_retries(server):
    worker = worker_with(server, 1, max_retry_count=1)
    worker.numbers()
    worker.nak(0)
    server.service.forget(worker.caller.client)
    return Worker(server).numbers() == [0]


def loses_live_links(server):
    worker = worker_with(server, 0, resolve_link_tos=True)
    server.write("me@home", new_events(1))
    server.write("jobs", [link("0@me@home")])
    # A group that catches up resolves the link.
    assert created(server, "late", resolve_link_tos=True)
    (read,), (pushed,) = Worker(server, key="jobs::late").pushed(), worker.pushed()
    assert read.event.event.event_stream_id == "me@home"
    return not pushed.event.HasField("event")


def waits_forever_for_0(server):
    worker = worker_with(server, 1, message_timeout_milliseconds=0)
    tick(server, 1)
    return worker.numbers() == [0]


def refuses_empty_acks(server):
    server.caller.send(pack(ACK, ack([]), ADMIN))
    return bool(server.caller.replies)


def pushes_first(server):
    reply = server.subscribe("people").ask(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    return reply.command == Command.STREAM_EVENT_APPEARED


def since(version):
    return tuple(index >= list(VERSIONS).index(version) for index in range(len(VERSIONS)))


def before(version):
    return tuple(not value for value in since(version))


IGNORED, DENIED, EVERYTHING = Nameless.IGNORED, Nameless.DENIED, Nameless.EVERYTHING
PINNING = ("RoundRobin", "DispatchToSingle", "Pinned")
EXPECTED = {
    takes_tokens: since("20.10"),
    longest_name: (255, 255, 255, 127, 127, 127),
    refuses_empty_passwords: before("20.10"),
    rechecks_logins: before("20.10"),
    nameless_subscription: (*2 * [IGNORED], EVERYTHING, DENIED, *2 * [EVERYTHING]),
    counts_data_only: since("22.10"),
    has_loose_metastream_prefix: before("22.10"),
    has_memory_streams: since("23.10"),
    strategies: (*3 * [PINNING], *3 * [(*PINNING, "PinnedByCorrelation")]),
    refuses_anonymous_consumers: since("20.10"),
    forgets_retries: before("20.10"),
    loses_live_links: before("20.10"),
    waits_forever_for_0: before("20.10"),
    refuses_empty_acks: before("22.10"),
    categorizes_metadata: before("5.0"),
    pushes_first: (False, True, True, False, False, False),
}


@pytest.mark.parametrize("observe", EXPECTED)
def test_each_version_shows_its_own_behaviour(observe):
    assert tuple(observe(Server(version, tokens={TOKEN.token: "admin"})) for version in VERSIONS) == EXPECTED[observe]


# Other differences

NEWER = pytest.mark.parametrize("version", ["20.10", "23.10"])


@pytest.mark.parametrize("version", ["22.10", "23.10"])
def test_a_stream_without_events_or_metadata_can_only_be_hard_deleted(version):
    server = Server(version)
    refused = server.delete("people", -1)
    assert (refused.result, refused.current_version, refused.commit_position) == (WRONG_VERSION, -1, -1)
    assert server.delete("people", -1, hard=True).result == 0
    server.set_metadata("folk", b"{}")
    assert server.delete("folk").result == 0


@pytest.mark.parametrize(("version", "skips"), list(zip(VERSIONS, since("20.10"), strict=True)))
def test_newer_versions_skip_expired_events(version, skips):
    server = Server(version)
    server.set_metadata("people", b'{"$maxAge":60}')
    server.write("people", new_events(8))
    server.clock.seconds += 61
    server.write("people", new_events(2))
    page = server.read("people", 0, 2)
    assert (len(page.events), page.last_event_number, page.is_end_of_stream) == (0, 9, False)
    assert page.next_event_number == (8 if skips else 2)
    assert server.numbers("people") == [8, 9]
    server.clock.seconds += 61
    for start, size in ((0, 2), (7, 2), (9, 100), (30, 5)) if skips else ():
        page = server.read("people", start, size)
        assert (len(page.events), page.next_event_number, page.is_end_of_stream) == (0, 10, True)


@NEWER
def test_a_failed_authenticate_is_not_checked_again(version):
    server = Server(version)
    jane = Credentials("jane", "x")
    assert server.caller.ask(Command.AUTHENTICATE, b"", jane).command == Command.NOT_AUTHENTICATED
    server.users["jane"] = User("x")
    assert server.caller.ask(Command.PING).command == Command.NOT_AUTHENTICATED
    assert server.caller.ask(Command.PING, b"", jane).command == Command.PONG


@NEWER
def test_a_token_has_the_rights_of_its_user(version):
    server = Server(version, tokens={TOKEN.token: "ops"})
    assert server.ask(LOG_FORWARD, read_log(), TOKEN).result == LogResult.AccessDenied
    assert server.caller.ask(Command.AUTHENTICATE, b"", TOKEN).command == Command.AUTHENTICATED
    unknown = server.caller.ask(Command.PING, b"", Credentials(token="b.c.d"))
    assert (unknown.command, unknown.message) == (Command.NOT_AUTHENTICATED, b"Not Authenticated")
    del server.users["ops"]
    assert server.caller.ask(Command.PING, b"", TOKEN).command == Command.NOT_AUTHENTICATED


async def test_the_encoding_of_a_stored_event_depends_on_the_reading_version(tmp_path, autojump_clock):
    payloads = {}
    for version in ("4.1.1", "22.10", "5.0", "23.10"):
        async with open_node(port=None, path=tmp_path / "log.db", version=version, run_sync=run_inline) as node:
            raw = await connect_raw(node)
            if version == "4.1.1":
                await raw.ask(Command.WRITE_EVENTS, append("people", [new_event(data=b"", is_json=False)]))
            reply = await raw.ask(FORWARD, read_stream("people"))
            record = reply.message.events[0].event
            payloads[version] = record.HasField("event_number"), record.HasField("data"), record.HasField("metadata")
    assert payloads["4.1.1"] == payloads["5.0"] == (True, True, True)
    assert payloads["22.10"] == payloads["23.10"] == (False, False, False)
