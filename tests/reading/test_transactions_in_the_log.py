"""Reads of `$all` that begin or pause inside explicit transactions, whose events share a commit position."""

import pytest

from tests.support.scavenged import typed
from trio_extreme import ANY, Filter, NewEvent, Position, open_connection
from trio_extreme.embedded import open_node

OURS = Filter.by_stream("s")
SERVERS = ["5.0 tcp", "20.10 tcp", "23.10 tcp", "22.10 grpc", "23.10 grpc"]


@pytest.fixture(params=SERVERS)
async def both(request, autojump_clock):
    """A connection for writing over TCP, and one for reading."""
    version, protocol = request.param.split()
    async with open_node(port=None, version=version) as node:
        settings = node.settings.replace(grpc=True, port=node.http_port) if protocol == "grpc" else node.settings
        async with (
            open_connection(node.settings, connect=node.connect) as tcp,
            open_connection(settings, connect=node.connect) as conn,
        ):
            yield tcp, conn


async def write_transaction(tcp, stream, events):
    async with tcp.transaction(stream, expected=ANY) as transaction:
        await transaction.write(events)


async def read(conn, **options):
    return [event async for event in conn.read_all(**options) if event.stream.startswith("s")]


async def types(conn, **options):
    return "".join(event.type for event in await read(conn, **options))


@pytest.mark.parametrize("filter", [None, OURS])
async def test_a_backward_read_has_all_earlier_events_wherever_it_starts(both, filter):
    tcp, conn = both
    await tcp.append("s", typed("a"))
    async with tcp.transaction("s-outer", expected=ANY) as outer:
        await outer.write(typed("e"))
        await write_transaction(tcp, "s-inner", typed("bc"))
        await tcp.append("s", typed("d"))
        await outer.write(typed("f"))
    await tcp.append("s", typed("g"))
    await write_transaction(tcp, "s-last", typed("hij"))
    expected = "abcdefghij"
    assert await types(conn, backwards=True, filter=filter, page_size=2) == expected[::-1]
    assert await types(conn, backwards=True, filter=filter, start=await conn.head()) == expected[::-1]
    for index, event in enumerate(await read(conn)):
        at = event.position
        assert await types(conn, backwards=True, filter=filter, start=at) == expected[:index][::-1]
        past = Position(at.commit, at.prepare, past=True)
        assert await types(conn, backwards=True, filter=filter, start=past, count=1) == expected[index]


async def test_a_backward_read_from_a_checkpoint_between_events_has_the_one_before(both):
    tcp, conn = both
    await tcp.append("s", typed("ab"))
    following = await tcp.append("s", typed("c"))
    # Over TCP, the next page of a forward read begins at such a position.
    start = Position(following.position.commit, 0, inclusive=True)
    assert await types(conn, backwards=True, start=start) == "ba"


@pytest.mark.parametrize("both", ["23.10 tcp", "23.10 grpc"], indirect=True)
async def test_a_transaction_longer_than_a_page_is_read_whole_and_in_few_requests(both):
    tcp, conn = both
    await tcp.append("s", typed("a"))
    await write_transaction(tcp, "s", [NewEvent("t") for _ in range(1000)])
    await tcp.append("s", typed("z"))
    events = await read(conn, backwards=True)
    assert [event.number for event in events] == list(range(1001, -1, -1))
    sent = conn.statistics().frames_sent
    assert [event.number for event in await read(conn, backwards=True, start=events[-4].position, count=1)] == [2]
    assert conn.statistics().frames_sent - sent < 15


@pytest.mark.parametrize("both", ["22.10 tcp", "22.10 grpc"], indirect=True)
@pytest.mark.parametrize("backwards", [False, True])
async def test_a_filter_finds_rare_events_of_a_long_transaction(both, backwards):
    tcp, conn = both
    await tcp.append("s", typed("x"))
    await write_transaction(tcp, "s", typed("x" * 50 + "n" + "x" * 50 + "n" + "x" * 50))
    await tcp.append("s", typed("x"))
    assert await types(conn, backwards=backwards, filter=Filter.by_type("n")) == "nn"
    assert await types(conn, backwards=backwards, filter=Filter.by_type("n"), count=1) == "n"
