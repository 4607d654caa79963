"""Secondary indexes keep the entries of scavenged events, and servers take a run of them for the end."""

import pytest
import trio

from tests.support.grpc_nodes import open_over_grpc
from tests.support.indexes import GENERATIONS, shrink_batches
from tests.support.scavenged import before_reads, record_reads, scavenge, typed
from trio_extreme import ANY, CaughtUp, Filter, LogEvent, NewEvent, ServerError
from trio_extreme.embedded.grpc import indexes as node_indexes

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions(*GENERATIONS)]

ORDERS = Filter.by_index("$idx-ce-or.der")
RUN = 12


@pytest.fixture
def small_batches(monkeypatch):
    """Runs of `RUN` events cut a read, instead of runs of 2,000."""
    shrink_batches(monkeypatch, RUN)


@pytest.fixture
async def both(version, autojump_clock):
    async with open_over_grpc(version) as both:
        with trio.fail_after(600):
            yield both


async def write(conn, plan, run=RUN):
    """Write an order for each letter, and a scavenged run for each hyphen. Each is followed by events of no index."""
    for number, letter in enumerate(plan):
        stream = f"or.der-{number}"
        await conn.append(stream, typed("x" * run if letter == "-" else letter))
        if letter == "-":
            await conn.delete_stream(stream, expected=ANY, hard=True)
        await conn.append("or.der-system", [NewEvent("$own") for _ in range(3)])
        await conn.append("or.ders", typed("y"))
        await conn.append("or_der", typed("y"))
    await scavenge(conn)


async def read(conn, filter=ORDERS, **options):
    return "".join([event.type async for event in conn.read_all(filter=filter, **options)])


async def until_caught_up(events):
    types = ""
    async for item in events.with_notices():
        if isinstance(item, CaughtUp):
            break
        if isinstance(item, LogEvent):
            types += item.type
    return types


@pytest.mark.parametrize("run", [600, pytest.param(2100, marks=pytest.mark.slow)])
@pytest.mark.parametrize("version", ["26.1"])
async def test_the_events_after_a_run_come(both, run):
    node, conn = both
    await write(conn, "-abc", run)
    calls = record_reads(node)
    assert await read(conn) == "abc"
    assert await read(conn, count=2) == "ab"
    async with conn.subscribe_all(filter=ORDERS) as events:
        assert await until_caught_up(events) == "abc"
    assert any(options.filter.stream_identifier.regex for options in calls) is (run >= 2000)


@pytest.mark.parametrize("plan", ["-ab", "a-b", "ab-", "a-b-c-", "-a-b-c"])
async def test_reads_and_subscriptions_get_past_runs_anywhere(both, small_batches, plan):
    _, conn = both
    await write(conn, plan)
    expected = plan.replace("-", "")
    for options in ({}, {"page_size": 1}):
        assert await read(conn, **options) == expected
        assert await read(conn, backwards=True, **options) == expected[::-1]
    first = await anext(conn.read_all(filter=ORDERS))
    async with (
        conn.subscribe_all(filter=ORDERS) as events,
        conn.subscribe_all(filter=ORDERS, after=first.checkpoint) as resumed,
    ):
        assert (await until_caught_up(events), await until_caught_up(resumed)) == (expected, expected[1:])
        for letter in "yz":
            await conn.append("or.der", typed(letter))
            assert ((await anext(events)).type, (await anext(resumed)).type) == (letter, letter)


@pytest.mark.parametrize(("name", "expected"), [("$idx-et-x", "x"), ("$idx-all", "yyxyyxx")])
async def test_the_log_stands_in_for_the_other_kinds_of_index(both, small_batches, name, expected):
    _, conn = both
    await write(conn, "-")
    await conn.append("$system", typed("x"))
    await conn.append("other", [NewEvent("x"), *typed("yy"), NewEvent("xx")])
    index = Filter.by_index(name)
    assert await read(conn, index) == expected
    async with conn.subscribe_all(filter=index) as events:
        assert await until_caught_up(events) == expected


async def test_an_index_that_no_filter_can_replace_raises_after_the_events_before_the_run(
    both, small_batches, monkeypatch
):
    _, conn = both
    await write(conn, "ab-c")
    monkeypatch.setattr(node_indexes, "_BY_CATEGORY", "$idx-user-")
    own = Filter.by_index("$idx-user-or.der")
    for source in (conn.read_all(filter=own), conn.subscribe_all(filter=own)):
        async with source as events:
            assert [(await anext(events)).type for _ in range(2)] == ["a", "b"]
            with pytest.raises(ServerError, match=r"'\$idx-user-or.der' beyond C:.*scavenged: use Filter.by_stream"):
                await anext(events)


async def test_a_replaced_call_gets_past_a_run_that_was_scavenged_meanwhile(both, small_batches):
    node, conn = both
    await write(conn, "a")
    plans = ["a-b"]

    async def write_once(options):
        if options.HasField("subscription") and plans:
            await write(conn, plans.pop())

    async with conn.subscribe_all(filter=ORDERS) as events:
        assert await until_caught_up(events) == "a"
        before_reads(node, write_once)
        node.faults.reset_call("Streams/Read")
        assert [(await anext(events)).type for _ in range(2)] == ["a", "b"]


@pytest.mark.parametrize("version", ["26.1"])
async def test_an_event_that_is_indexed_at_the_end_of_a_read_is_no_cut(both):
    node, conn = both
    await conn.append("or.der", typed("a"))
    calls = record_reads(node)

    async def append(options):
        if options.read_direction:
            await conn.append("or.der", typed("b"))

    before_reads(node, append)
    assert await read(conn) == "a"
    assert all(options.filter.stream_identifier.prefix for options in calls)


@pytest.mark.parametrize("version", ["26.1"])
async def test_checking_the_end_of_a_whole_index_costs_one_event(both):
    node, conn = both
    await conn.append("or.der", typed("abc"))
    calls = record_reads(node)
    assert await read(conn) == "abc"
    assert [options.count for options in calls] == [2000, 1]
