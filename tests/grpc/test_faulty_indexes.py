"""Servers before 26.1 skip entries of an index, and all servers misplace the events of explicit transactions."""

import pytest
import trio

from tests.support.indexes import (
    FILTERS,
    GENERATIONS,
    connect,
    define_index,
    follow,
    in_log,
    open_with_tcp,
    read,
    shrink_batches,
)
from tests.support.listening import Seen, listen, running
from tests.support.other_servers import switched_on
from tests.support.read_models import SqliteModel
from tests.support.scavenged import record_reads, scavenge
from trio_extreme import ALL, ANY, Filter, NewEvent, Position, ServerError

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions(*GENERATIONS)]

ORDERS = Filter.by_index("$idx-ce-order")
PLACED = Filter.by_index("$idx-et-Placed")
BATCH = 10

on_26_0 = pytest.mark.parametrize("version", ["26.0"])
on_26_1 = pytest.mark.parametrize("version", ["26.1"])


@pytest.fixture
async def both(version, autojump_clock, monkeypatch):
    shrink_batches(monkeypatch, BATCH)
    async with open_with_tcp(version) as both:
        yield both


def placed(count=1, size=0):
    return [NewEvent("Placed", b"x" * size) for _ in range(count)]


def warnings_in(caplog):
    return [record.message for record in caplog.records if record.levelname == "WARNING" and "index" in record.message]


async def erase(tcp, *streams):
    for stream in streams:
        await tcp.delete_stream(stream, expected=ANY, hard=True)
    await scavenge(tcp)


async def write_around_a_flush(node, tcp):
    await tcp.append("order-1", placed(3 * BATCH))
    node.faults.restart()
    await tcp.append("order-1", placed(2))
    return await in_log(tcp, "$idx-ce-order")


async def write_around_a_transaction(_, tcp, *, meanwhile=2, after=1, size=0):
    await tcp.append("order-before", placed())
    async with tcp.transaction("order-inside", expected=ANY) as transaction:
        await transaction.write(placed())
        await tcp.append("order-meanwhile", placed(meanwhile, size))
    await tcp.append("order-after", placed(after))
    return await in_log(tcp, "$idx-ce-order")


each_history = pytest.mark.parametrize("write", [write_around_a_flush, write_around_a_transaction])


# --- both faults


@each_history
@pytest.mark.parametrize("name", FILTERS)
async def test_an_index_yields_the_events_of_the_log(both, write, name):
    expected = await write(*both)
    for way, options, wanted in (
        (read, {}, expected),
        (follow, {}, expected),
        (read, {"backwards": True, "page_size": 1}, expected[::-1]),
        (read, {"backwards": True, "count": 3}, expected[:-4:-1]),
    ):
        async with connect(both[0]) as conn:
            assert await way(conn, Filter.by_index(name), **options) == wanted, options


@each_history
async def test_catch_up_reached_and_patch_cover_every_event(both, write, tmp_path):
    node, _ = both
    expected = await write(*both)
    model = SqliteModel(tmp_path / "model.db")

    def listener_on(conn, handle):
        return listen(conn, handle, ALL, filter=ORDERS, checkpoints=model.store())

    seen = Seen(stop_at=expected[-2])
    async with connect(node) as conn:
        await listener_on(conn, seen).run()
    async with connect(node) as conn:
        await listener_on(conn, Seen()).reached(expected[-3])
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await listener_on(conn, Seen()).reached(expected[-2])
    seen.stop_at = None
    async with connect(node) as conn, running(listener := listener_on(conn, seen)):
        await listener.catch_up()
    async with connect(node) as conn, running(listener := listener_on(conn, seen)):
        await listener.patch(patched := Seen())
    assert seen.checkpoints == patched.checkpoints == expected


async def test_a_position_without_a_prepare_is_not_the_beginning(both, caplog):
    node, tcp = both
    await tcp.append("order-1", placed(4))
    expected = await in_log(tcp, "$idx-ce-order")
    start = Position(expected[2].commit, 0)
    calls = record_reads(node)
    async with connect(node) as conn:
        assert await read(conn, ORDERS, start=start) == expected[2:]
        assert await read(conn, ORDERS, start=start, backwards=True) == expected[1::-1]
        assert await follow(conn, ORDERS, start=start) == expected[2:]
        assert await follow(conn, ORDERS, after=start) == expected[2:]
    assert "transaction" not in caplog.text
    # The server would load the whole index, and drop the events before the position.
    following = [call for call in calls if call.HasField("subscription") and call.filter.stream_identifier.prefix]
    assert all(call.all.position.prepare_position for call in following)


@on_26_1
async def test_a_sound_index_needs_no_search_and_one_more_event_at_a_position(both, caplog):
    expected = await write_around_a_flush(*both)
    calls = record_reads(both[0])
    async with connect(both[0]) as conn:
        for way, options, counts in (
            (read, {}, [501, 1]),
            (read, {"backwards": True, "count": 1}, [BATCH]),
            (follow, {}, [0, 1]),
            (read, {"start": expected[5]}, [501, 1, 1]),
            (follow, {"after": expected[5]}, [1, 0, 1]),
        ):
            calls.clear()
            await way(conn, ORDERS, **options)
            filtered = [call for call in calls if call.HasField("filter")]
            assert [call.count for call in filtered] == counts, options
            assert all(call.filter.stream_identifier.prefix for call in filtered)
    assert warnings_in(caplog) == []


# --- servers before 26.1


@pytest.mark.slow
@pytest.mark.long
async def test_the_recorded_history_of_56_000_events(autojump_clock, monkeypatch):
    async with open_with_tcp("26.0") as (node, tcp), connect(node, buffer_events=60_000) as conn:
        for _ in range(56):
            await tcp.append("order-1", placed(1000))
        expected = await in_log(tcp, "$idx-ce-order")
        assert await follow(conn, ORDERS) == await read(conn, ORDERS) == expected
        assert await follow(conn, define_index(monkeypatch)) == expected[:2000] + expected[50_000:]


@pytest.mark.parametrize("release", ["25.1.4", "26.0.3"])
async def test_the_slower_search_is_logged_once(release, autojump_clock, caplog):
    with switched_on("26.0", name=release):
        async with open_with_tcp("26.0") as (node, _), connect(node) as conn:
            await read(conn, ORDERS)
            node.faults.restart()
            async with trio.open_nursery() as nursery:
                for _ in range(20):
                    nursery.start_soon(follow, conn, ORDERS)
    (warning,) = warnings_in(caplog)
    assert "'$idx-ce-order', so the log is searched instead, which is slower" in warning


@on_26_0
async def test_other_backward_reads_keep_the_index(both, caplog):
    expected = await write_around_a_flush(*both)
    calls = record_reads(both[0])
    async with connect(both[0]) as conn:
        for name in ("$idx-ce-order", "$idx-all"):
            assert await read(conn, Filter.by_index(name), backwards=True) == expected[::-1]
    assert all(call.filter.stream_identifier.prefix for call in calls)
    assert warnings_in(caplog) == []


@pytest.mark.parametrize(("leading", "trailing"), [(1, 0), (BATCH, 2)])
async def test_a_backward_read_passes_a_scavenged_run_among_flushed_entries(both, leading, trailing):
    node, tcp = both
    for stream, count in [("order-a", leading), ("order-1", 1), ("order-b", 2 * BATCH), ("order-1", trailing)]:
        await tcp.append(stream, placed(count))
    await erase(tcp, "order-a", "order-b")
    node.faults.restart()
    await tcp.append("order-1", placed())
    async with connect(node) as conn:
        assert await read(conn, ORDERS, backwards=True) == await in_log(tcp, "$idx-ce-order", backwards=True)


async def test_a_user_defined_index_is_served_with_a_warning_whose_remedies_work(both, version, monkeypatch, caplog):
    expected = await write_around_a_flush(*both)
    own = define_index(monkeypatch)
    async with connect(both[0]) as conn:
        served = expected[:BATCH] + expected[-2:] if version == "26.0" else expected
        assert await read(conn, own) == await follow(conn, own) == served
        assert await follow(conn, Filter.by_stream("order-")) == expected
    remedies = [warning.rpartition(": ")[2] for warning in warnings_in(caplog)]
    assert remedies == ["upgrade the server, or use Filter.by_stream or Filter.by_type"] * (version == "26.0")


@on_26_0
async def test_the_search_finds_nothing_for_a_category_with_a_hyphen(both):
    node, tcp = both
    await tcp.append("big-order-1", placed(30))
    index = Filter.by_index("$idx-ce-big-order")
    async with connect(node) as conn:
        assert await read(conn, index, count=1) == await follow(conn, index) == []


# --- explicit transactions


@pytest.mark.parametrize("after", [0, 1])
async def test_reads_and_subscriptions_resume_anywhere_around_a_transaction(both, after):
    expected = await write_around_a_transaction(*both, after=after)
    for at, position in enumerate(expected):
        for way, options, wanted in (
            (read, {"start": position}, expected[at:]),
            (read, {"start": position, "backwards": True}, expected[:at][::-1]),
            (follow, {"after": position}, expected[at + 1 :]),
        ):
            async with connect(both[0]) as conn:
                assert await way(conn, ORDERS, **options) == wanted, options


@on_26_1
async def test_a_backward_read_starts_at_a_scavenged_transaction(both):
    node, tcp = both
    expected = await write_around_a_transaction(*both)
    await erase(tcp, "order-inside")
    async with connect(node) as conn:
        assert await read(conn, ORDERS, start=expected[3], backwards=True) == expected[2::-1]


@on_26_1
async def test_a_scavenged_transaction_does_not_hide_another(both):
    node, tcp = both
    async with tcp.transaction("order-outer", expected=ANY) as transaction:
        await transaction.write(placed())
        expected = await write_around_a_transaction(*both)
    await erase(tcp, "order-outer")
    async with connect(node) as conn:
        assert await follow(conn, ORDERS, after=expected[1]) == expected[2:]


@on_26_1
@pytest.mark.parametrize("way", [read, follow])
async def test_a_scavenged_run_ends_inside_a_transaction(both, way):
    node, tcp = both
    await tcp.append("order-before", placed(BATCH))
    await write_around_a_transaction(*both, meanwhile=5)
    await erase(tcp, "order-before")
    async with connect(node) as conn:
        assert await way(conn, ORDERS) == await in_log(tcp, "$idx-ce-order")


@on_26_1
async def test_a_backward_read_asks_for_whole_batches(both):
    expected = await write_around_a_transaction(*both, meanwhile=5, after=BATCH)
    async with connect(both[0]) as conn:
        assert await read(conn, ORDERS, backwards=True, count=BATCH + 1) == expected[::-1][: BATCH + 1]


@on_26_1
async def test_a_read_of_a_user_defined_index_gets_past_a_long_transaction(both, monkeypatch):
    node, tcp = both
    async with tcp.transaction("order-inside", expected=ANY) as transaction:
        before = await tcp.append("order-before", placed())
        await transaction.write(placed(2 * BATCH))
        start = (await tcp.append("order-meanwhile", placed())).position
    async with connect(node) as conn:
        assert await read(conn, define_index(monkeypatch), start=start, backwards=True, count=1) == [before.position]


@on_26_1
async def test_a_live_subscription_continues_through_transactions(both, caplog):
    async with connect(both[0]) as conn, conn.subscribe_all(filter=ORDERS) as events:
        await anext(events.with_notices())
        await write_around_a_transaction(*both)
        expected = await write_around_a_transaction(*both)
        assert [(await anext(events)).position for _ in expected] == expected
    (warning,) = warnings_in(caplog)
    assert "around explicit transactions, so the log is searched instead, which is slower" in warning


@on_26_1
async def test_a_transaction_at_the_end_of_a_batch_is_found_only_if_the_connection_has_met_another(both):
    first = await write_around_a_transaction(*both)
    expected = (await write_around_a_transaction(*both, meanwhile=BATCH))[len(first) :]
    async with connect(both[0]) as conn:
        # The documented limit, and its remedy.
        assert await follow(conn, ORDERS, after=first[-1]) == expected[:-2] + expected[-1:]
        assert await follow(conn, Filter.by_stream("order-"), after=first[-1]) == expected
        assert await follow(conn, ORDERS) == first + expected
        assert await follow(conn, ORDERS, after=first[-1]) == expected


@on_26_1
async def test_a_backward_read_waits_for_the_rest_of_its_batch(both):
    expected = await write_around_a_transaction(*both, meanwhile=8, after=0, size=100_000)
    async with connect(both[0]) as conn:
        assert await read(conn, PLACED, backwards=True, count=1) == expected[-1:]


@on_26_1
async def test_a_backward_read_raises_if_it_has_passed_an_event_of_a_transaction(both):
    expected = await write_around_a_transaction(*both, meanwhile=8, size=500_000)
    async with connect(both[0]) as conn:
        with pytest.raises(ServerError, match=r"out of order.*use Filter\.by_stream"):
            await read(conn, ORDERS, backwards=True)
        assert await read(conn, Filter.by_stream("order-"), backwards=True) == expected[::-1]


@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize("page_size", [None, 1])
async def test_a_read_of_an_index_that_ends_with_a_transaction_ends(both, backwards, page_size, monkeypatch, caplog):
    node, tcp = both
    async with tcp.transaction("order-inside", expected=ANY) as transaction:
        for _ in range(2):
            await transaction.write(placed())
            await tcp.append("order-meanwhile", placed())
    options = {"backwards": backwards, "page_size": page_size, "count": 50}
    expected = await in_log(tcp, "$idx-ce-order", backwards=backwards)
    async with connect(node) as conn:
        assert await read(conn, ORDERS, **options) == expected
        assert sorted(await read(conn, define_index(monkeypatch), **options)) == sorted(expected)
    assert "'$idx-user-order' around explicit transactions" in warnings_in(caplog)[-1]


@on_26_1
async def test_a_user_defined_index_has_the_recorded_faults_and_a_warning(both, monkeypatch, caplog):
    before, first, second, inside, after = await write_around_a_transaction(*both)
    own = define_index(monkeypatch)
    async with connect(both[0]) as conn:
        assert await follow(conn, own) == [before, inside, after]
        (warning,) = warnings_in(caplog)
        assert await read(conn, own) == [before, inside, first, second, after]
    assert warning.endswith("which this log contains: use Filter.by_stream or Filter.by_type")
