"""Reading the log with a filter, which the client applies if the server is too old."""

import pytest
import trio

from tests.support.log_server import FILTERED, FILTERED_BACK, READ, READ_BACK, LogServer, PageRequest, open_to_servers
from tests.support.lost import AT_ONCE, lose, settle, warnings
from tests.support.peer import ANONYMOUS, Call, open_to
from trio_extreme import (
    AccessDenied,
    ConnectionLost,
    Credentials,
    Filter,
    InvalidArgument,
    NotAuthenticated,
    OperationTimedOut,
    Position,
    Unsupported,
)
from trio_extreme.engine.filter_support import MAX_PROBE_LOSSES
from trio_extreme.wire.commands import Command

YES = Filter.by_stream("yes")

#: One in a hundred, and both ends.
RARE = ["yes" if number % 100 == 0 else "no" for number in range(1001)]
MATCHES = [number * 10 for number in range(0, 1001, 100)]

each_server = pytest.mark.parametrize("filters", [True, False], ids=["filters", "does not"])


async def positions(reader):
    return [event.position.commit async for event in reader]


# --- results


@each_server
async def test_matches_are_read_from_any_start(filters):
    server = LogServer(RARE, filters=filters)
    async with open_to(server) as conn:
        assert await positions(conn.read_all(filter=YES)) == MATCHES
        assert await positions(conn.read_all(filter=YES, start=Position(2000, 2000))) == MATCHES[2:]
        assert await positions(conn.read_all(filter=YES, start=Position(2010, 0))) == MATCHES[3:]
        async with conn.read_all(filter=YES, page_size=3) as ahead:
            assert await positions(ahead) == MATCHES
    assert server.probes == 1


@each_server
@pytest.mark.parametrize("count", [1, 3, 11, 12])
async def test_count_limits_the_matches(filters, count):
    server = LogServer(RARE, filters=filters)
    async with open_to(server) as conn:
        assert await positions(conn.read_all(filter=YES, count=count)) == MATCHES[:count]


# --- requests


def search(start, count):
    """Return a request whose search window equals its count: docs/internals/protocol.md, 3.7."""
    return PageRequest(FILTERED, start, count, count)


async def test_count_does_not_limit_the_search_window():
    server = LogServer(RARE)
    async with open_to(server) as conn:
        assert await positions(conn.read_all(filter=YES, count=7)) == MATCHES[:7]
    assert server.pages == [search(0, 8), search(80, 64), search(720, 500), search(5720, 500)]


async def test_locally_filtered_pages_are_sized_by_all_received_events():
    server = LogServer(RARE, filters=False)
    async with open_to(server) as conn:
        assert await positions(conn.read_all(filter=YES, count=2)) == MATCHES[:2]
    assert [page.count for page in server.pages] == [8, 64, 500]
    large = LogServer(RARE[:200], filters=False, size=100_000)
    async with open_to(large) as conn:
        await positions(conn.read_all(filter=YES))
    assert {page.count for page in large.pages[1:]} == {10}


async def test_pages_of_a_server_that_filters_follow_the_size_of_what_it_sends():
    """A page must stay small enough for the server even if all following events match."""
    server = LogServer(["yes"] * 50, size=100_000)
    async with open_to(server) as conn:
        await positions(conn.read_all(filter=YES))
    assert [page.count for page in server.pages] == [8, 10, 10, 10, 10, 10]
    server = LogServer(RARE, size=100_000)
    async with open_to(server) as conn:
        await positions(conn.read_all(filter=YES))
    assert max(page.count for page in server.pages) == 83


# --- detecting filter support


async def test_concurrent_readers_share_one_probe(nursery):
    server = LogServer(RARE)
    handler = server.handlers.pop(FILTERED)
    async with open_to(server) as conn:
        calls = [Call(nursery, positions, conn.read_all(filter=YES)) for _ in range(3)]
        request = await server.receive(FILTERED)
        await settle()
        assert server.unanswered() == []
        server.handlers[FILTERED] = handler
        handler(request)
        for call in calls:
            assert await call.value() == MATCHES
    assert server.probes == 1


async def test_the_next_reader_probes_if_the_first_is_cancelled(nursery):
    server = LogServer(RARE)
    handler = server.handlers.pop(FILTERED)
    async with open_to(server) as conn:
        calls = [Call(nursery, positions, conn.read_all(filter=YES)) for _ in range(2)]
        await server.receive(FILTERED)
        await settle()
        calls[0].scope.cancel()
        request = await server.receive(FILTERED)
        server.handlers[FILTERED] = handler
        handler(request)
        assert await calls[1].value() == MATCHES
        assert calls[0].done


async def test_the_next_reader_probes_if_the_first_is_refused():
    server = LogServer(RARE)
    known = server.handlers[FILTERED]

    def refuse_ops(request):
        if request.credentials is None:
            known(request)
        else:
            server.send(Command.NOT_AUTHENTICATED, request.correlation, b"Not Authenticated")

    server.handlers[FILTERED] = refuse_ops
    async with open_to(server) as conn:
        with pytest.raises(NotAuthenticated):
            await positions(conn.read_all(filter=YES, credentials=Credentials("ops", "wrong")))
        assert await positions(conn.read_all(filter=YES)) == MATCHES
    assert server.probes == 1


@each_server
async def test_a_user_without_the_right_gets_access_denied(filters):
    """The refusal comes as the reply to an unfiltered read: docs/internals/protocol.md, pitfall 34."""
    server = LogServer(RARE, filters=filters)
    server.denies = True
    async with open_to(server) as conn:
        for backwards in (False, True):
            with pytest.raises(AccessDenied):
                await positions(conn.read_all(filter=YES, backwards=backwards))


async def test_missing_filter_support_is_logged_once(caplog):
    first, second = LogServer(RARE, filters=False), LogServer(RARE, filters=False)
    async with open_to_servers(first, second) as conn:
        await positions(conn.read_all(filter=YES))
        await positions(conn.read_all(filter=YES))
        await lose(first)
        await positions(conn.read_all(filter=YES))
    assert [text for text in warnings(caplog) if "20.6" in text] == [
        "the server is older than 20.6 and does not filter: all events are sent and filtered here"
    ]
    assert (first.probes, second.probes) == (1, 1)


async def test_a_regex_that_python_cannot_compile_raises_before_any_read():
    server = LogServer(RARE, filters=False)
    async with open_to(server) as conn:
        reader = conn.read_all(filter=Filter.by_type(regex=r"\p{Lu}"))
        for _ in range(2):
            with pytest.raises(InvalidArgument, match=r"^regex: "):
                await anext(reader)
        async with reader:
            with pytest.raises(InvalidArgument, match=r"^regex: "):
                await anext(reader)
    assert server.pages == []


async def test_the_deadline_applies_to_the_probe_and_to_waiting_for_it(nursery):
    server = LogServer(RARE)
    async with open_to_servers(server, settings=AT_ONCE.replace(operation_timeout=20)) as conn:
        await lose(server)
        calls = [Call(nursery, positions, conn.read_all(filter=YES)) for _ in range(2)]
        for call in calls:
            assert isinstance(await call.error(), OperationTimedOut)
        assert 20 <= trio.current_time() < 21


async def test_the_probe_survives_some_lost_sessions():
    dying = [LogServer() for _ in range(MAX_PROBE_LOSSES - 1)]
    for server in dying:
        server.handlers[FILTERED] = lambda _, server=server: server.hang_up()
    async with open_to_servers(*dying, LogServer(RARE)) as conn:
        assert await positions(conn.read_all(filter=YES)) == MATCHES


async def test_too_many_lost_sessions_fail_the_probe_with_the_last_cause():
    dying = [LogServer() for _ in range(MAX_PROBE_LOSSES)]
    broken = ConnectionResetError("reset by the peer")
    for server in dying:
        server.handlers[FILTERED] = lambda _, server=server: server.break_reading(broken)
    async with open_to_servers(*dying, LogServer(RARE)) as conn:
        with pytest.raises(ConnectionLost) as lost:
            await positions(conn.read_all(filter=YES))
        assert type(lost.value) is ConnectionLost
        assert lost.value.__cause__ is broken
        # The internal exception must not show in tracebacks.
        assert lost.value.__suppress_context__
        assert await positions(conn.read_all(filter=YES)) == MATCHES


async def test_an_overdue_probe_is_sent_again():
    server = LogServer(RARE)
    handler = server.handlers.pop(FILTERED)
    async with open_to(server) as conn, trio.open_nursery() as nursery:
        call = Call(nursery, positions, conn.read_all(filter=YES))
        await server.receive(FILTERED)
        request = await server.receive(FILTERED)
        assert 7 <= trio.current_time() < 8
        server.handlers[FILTERED] = handler
        handler(request)
        assert await call.value() == MATCHES


# --- overdue pages


async def test_an_overdue_page_is_retried_with_a_quarter_of_the_window(nursery):
    """Large events that do not match take the server long too."""
    server = LogServer(["no"] * 10_000)
    async with open_to(server) as conn:
        assert await conn._engine.filter_support.detect(None, 100)
        handler = server.handlers.pop(FILTERED)
        call = Call(nursery, positions, conn.read_all(filter=YES))
        await server.receive(FILTERED)
        request = await server.receive(FILTERED)
        server.handlers[FILTERED] = handler
        handler(request)
        assert await call.value() == []
    assert server.pages[:4] == [search(0, 2), search(20, 16), search(180, 128), search(1460, 500)]


# --- failover to another version


@pytest.mark.parametrize("backwards", [False, True])
@each_server
@pytest.mark.slow
async def test_filter_support_can_change_during_a_read(filters, backwards):
    servers = [LogServer(RARE, filters=filters), LogServer(RARE, filters=not filters), LogServer(RARE, filters=filters)]
    async with open_to_servers(*servers) as conn:
        reader = conn.read_all(filter=YES, page_size=2, backwards=backwards)
        seen = []
        for server in servers:
            seen += [(await anext(reader)).position.commit for _ in range(3)]
            if server is not servers[-1]:
                await lose(server)
        seen += await positions(reader)
    assert seen == (MATCHES[::-1] if backwards else MATCHES)
    used = [{page.command for page in server.pages} for server in servers]
    filtered, plain = {FILTERED_BACK if backwards else FILTERED}, {READ_BACK if backwards else READ}
    assert used == ([filtered, plain, filtered] if filters else [plain, filtered, plain])
    assert [server.probes for server in servers] == [1, 1, 1]


async def test_a_filtered_request_that_reaches_an_older_server_is_repeated_without_the_filter(nursery):
    servers = LogServer(RARE), LogServer(RARE, filters=False)
    async with open_to_servers(*servers, settings=ANONYMOUS.replace(reconnect_delay=5)) as conn:
        assert await positions(conn.read_all(filter=YES, count=1)) == MATCHES[:1]
        await lose(servers[0])
        call = Call(nursery, positions, conn.read_all(filter=YES))
        assert await call.value() == MATCHES
    assert servers[1].pages[0].command == FILTERED
    assert {page.command for page in servers[1].pages[1:]} == {READ}
    assert servers[1].probes == 0


async def test_a_read_without_a_filter_survives_a_failover_from_20_10_to_an_older_server():
    """The request that waited for the reconnect has the filter that keeps 20.10 from skipping events."""
    servers = LogServer(["a", "b"]), LogServer(["a", "b"], filters=False)
    async with open_to_servers(*servers, settings=ANONYMOUS.replace(reconnect_delay=5)) as conn:
        assert await positions(conn.read_all()) == [0, 10]
        await lose(servers[0])
        assert await positions(conn.read_all()) == [0, 10]
    assert servers[1].pages[0].command == FILTERED


async def test_an_unsupported_read_without_a_filter_is_not_retried(peer):
    peer.always(READ, Command.BAD_REQUEST, b"Could not unwrap network package for command %d." % READ)
    async with open_to(peer) as conn:
        with pytest.raises(Unsupported):
            await positions(conn.read_all(filter=YES))
