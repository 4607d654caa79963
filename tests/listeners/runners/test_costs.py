"""What a listener costs while it waits, or is waited for."""

import sys

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.read_models import PostgresModel, until
from trio_extreme import ALL, STOP, Filter, MemoryCheckpoints, NewAppend, NewEvent, open_connection
from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.embedded import open_node

ORDERS = Filter.by_stream("order-")


async def append_orders(conn, count, kind="Placed"):
    return await conn.append_many([NewAppend(f"order-{number}", [NewEvent(kind)]) for number in range(count)])


async def frames_in(conn, seconds):
    before = conn.statistics().frames_sent
    await trio.sleep(seconds)
    return conn.statistics().frames_sent - before


@pytest.mark.slow
@pytest.mark.parametrize("replica", ["active", "standby", "never started"])
async def test_the_traffic_does_not_grow_with_the_waiters(conn, replica):
    async def frames_of(waiters):
        async with trio.open_nursery() as nursery:
            for result in written[:waiters]:
                nursery.start_soon(waited_for.reached, result)
            await trio.sleep(3)
            frames = await frames_in(conn, 4)
            nursery.cancel_scope.cancel()
        return frames

    options = {"checkpoints": MemoryCheckpoints(), "filter": ORDERS, "standby": True}
    seen = Seen(seconds=lambda event: 1000 * (event.type == "Slow"))
    active, standby, observer = (listen(conn, seen, ALL, **options) for _ in range(3))
    waited_for = {"active": active, "standby": standby, "never started": observer}[replica]
    async with running(active), running(standby):
        await active.reached(await conn.append("order-0", NewEvent("Placed")))
        await conn.append("order-0", NewEvent("Slow"))
        written = await append_orders(conn, 100)
        none, one, hundred = await frames_of(0), await frames_of(1), await frames_of(100)
    assert hundred <= 1.2 * one + 4
    assert replica != "active" or hundred <= none + 4


async def test_an_event_costs_the_same_however_many_wait(conn):
    async def calls_with(waiters):
        calls = 0

        def count(frame, event, _):
            nonlocal calls
            calls += event == "call" and "trio_extreme/listeners" in frame.f_code.co_filename.replace("\\", "/")

        listener = listen(conn, seen := Seen(), checkpoints=MemoryCheckpoints(), paused=True)
        async with running(listener), trio.open_nursery() as nursery:
            for _ in range(waiters):
                nursery.start_soon(listener.reached, 10_000)
            await trio.sleep(0.5)
            before = sys.getprofile()
            sys.setprofile(count)
            try:
                listener.resume()
                await seen.wait_for(500)
            finally:
                sys.setprofile(before)
            nursery.cancel_scope.cancel()
        return calls

    await conn.append("people", new_events(500))
    assert await calls_with(200) < 1.1 * await calls_with(1)


@pytest.mark.parametrize("replica", ["active", "standby"])
async def test_an_idle_listener_answers_at_once_for_events_that_it_ignores(conn, replica):
    options = {"checkpoints": MemoryCheckpoints(), "filter": Filter.by_type("Placed"), "standby": True}
    listeners = {name: listen(conn, Seen(), ALL, **options) for name in ("active", "standby")}
    async with running(listeners["active"]), running(listeners["standby"]):
        await trio.sleep(5)
        written = await append_orders(conn, 50, "Audited")
        before = conn.statistics().frames_sent
        with trio.fail_after(0.01):
            async with trio.open_nursery() as nursery:
                for result in written:
                    nursery.start_soon(listeners[replica].reached, result)
        assert conn.statistics().frames_sent - before <= 12


async def test_the_wait_for_an_ignored_event_ends_when_the_event_before_it_is_handled(conn):
    listener = listen(conn, Seen(seconds=lambda event: 3), ALL, filter=Filter.by_type("Placed"))
    async with running(listener):
        began = trio.current_time()
        await listener.reached(await conn.append("order-1", [NewEvent("Placed"), NewEvent("Audited")]))
        assert 3 <= trio.current_time() - began < 3.01


async def test_waiters_that_give_up_leave_the_search_to_the_others(conn):
    async def give_up(seconds):
        with trio.move_on_after(seconds):
            await listener.reached(written)

    listener = listen(conn, Seen(seconds=lambda event: 3), ALL, filter=Filter.by_type("Placed"))
    async with running(listener), trio.open_nursery() as nursery:
        written = await conn.append("order-1", [NewEvent("Placed"), NewEvent("Audited")])
        for seconds in range(1, 30):
            nursery.start_soon(give_up, seconds / 10)
        await trio.sleep(0.01)
        with trio.fail_after(3.1):
            await listener.reached(written)


async def test_the_log_is_counted_only_while_the_status_is_read(conn):
    async def received(seconds, *, reads_status):
        async def handle(events):
            statuses.extend([listener.status] if reads_status else [])
            await trio.sleep(seconds * len(events))
            return STOP if events[-1].number == 2999 else None

        before, listener = conn.statistics().bytes_received, listen(conn, handle, ALL, batch=50, page_size=500)
        await listener.run()
        return conn.statistics().bytes_received - before

    statuses = []
    await conn.append("orders", [NewEvent("Placed", b"x" * 200) for _ in range(3000)])
    assert await received(0.01, reads_status=False) < 1.1 * await received(0, reads_status=False)
    await received(0.01, reads_status=True)
    assert max(status.lag_events or 0 for status in statuses) > 2000


async def test_the_first_read_of_the_status_knows_the_age_of_the_oldest_event(conn):
    async with running(listener := listen(conn, Seen(seconds=lambda event: 1000), ALL, filter=ORDERS)):
        await conn.append("order-0", NewEvent("Placed"))
        await trio.sleep(2)
        await append_orders(conn, 50)
        await trio.sleep(10)
        status = listener.status
        assert (status.lag_seconds is not None, 0 < status.lag_events <= 51) == (True, True)
        await trio.sleep(2)
        assert listener.status.lag_events == 51


@always_both_protocols
@pytest.mark.parametrize(("options", "seconds"), [({"paused": True}, 5), ({}, 65)], ids=["paused", "stalled"])
async def test_the_log_is_counted_while_the_listener_is_held_up(conn, options, seconds):
    await conn.append("order-1", new_events(600))
    async with running(listener := listen(conn, Seen(seconds=lambda event: 1000), ALL, filter=ORDERS, **options)):
        await trio.sleep(seconds)
        assert listener.status.lag_events == 600


@pytest.mark.slow
@pytest.mark.parametrize(("minutes", "is_counted"), [(14, True), (16, False)])
async def test_the_log_is_counted_for_a_quarter_of_an_hour_after_a_read(conn, minutes, is_counted):
    await conn.append("order-1", new_events(100))
    listener = listen(conn, Seen(seconds=lambda event: 30), ALL, filter=ORDERS)
    async with trio.open_nursery() as nursery:
        await nursery.start(listener.run)
        assert listener.status.handled == 0
        await trio.sleep(60 * minutes)
        await conn.append("order-1", new_events(200))
        await trio.sleep(10)
        status = listener.status
        nursery.cancel_scope.cancel()
    assert (status.lag_events == 300 - status.handled) == is_counted


@pytest.mark.slow
@always_both_protocols
async def test_a_standby_counts_one_page_and_then_only_what_is_added_to_it(conn, node):
    await conn.append("order-1", [NewEvent("Placed", b"x" * 1000) for _ in range(300)])
    options = {"checkpoints": MemoryCheckpoints(), "standby": True, "filter": ORDERS, "page_size": 100}
    active = listen(conn, Seen(seconds=lambda event: 0.2), ALL, **options)
    async with open_connection(node.settings, connect=node.connect) as other, running(active):
        async with running(standby := listen(other, Seen(), ALL, **options)):
            await trio.sleep(30.1)
            # A new page each second would be 3 MB.
            assert other.statistics().bytes_received < 700_000
            assert 95 <= standby.status.lag_events <= 110
            await trio.sleep(3)
            status = standby.status
        assert abs(status.lag_events - (300 - active.status.handled)) <= 6
        assert status.lag_seconds is not None


@pytest.mark.postgres
async def test_a_paused_listener_with_partitions_counts_the_log(dsn):
    model = PostgresModel(dsn)
    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as conn:
        listener = listen(conn, model.insert, ALL, filter=ORDERS, checkpoints=model.store(), partitions=4)
        async with running(listener):
            await listener.reached(await conn.append("order-1", new_events(1)))
            await listener.pause()
            before = conn.statistics().bytes_received
            await conn.append("order-1", [NewEvent("Placed", b"x" * 1000) for _ in range(600)])
            await until(lambda: conn.statistics().bytes_received > before + 600_000)
            await trio.sleep(0.5)
            assert listener.status.lag_events == 600


async def test_an_idle_standby_sends_no_requests_and_notices_an_event_at_once(conn):
    options = {"checkpoints": MemoryCheckpoints(), "standby": True}
    active, standby = listen(conn, Seen(), paused=True, **options), listen(conn, Seen(), **options)
    async with running(active):
        alone = await frames_in(conn, 20)
        async with running(standby):
            await trio.sleep(5)
            assert await frames_in(conn, 20) <= alone + 4
            await conn.append("people", new_events(3))
            await trio.sleep(1.1)
            assert standby.status.lag_events == 3


@pytest.mark.postgres
async def test_an_idle_listener_with_partitions_sends_few_statements(dsn, monkeypatch):
    def start(connection, function):
        calls.append(function)
        return original(connection, function)

    calls, original, model = [], Connection.start, PostgresModel(dsn)
    async with (
        open_node(port=None, version="4.1.1") as node,
        open_connection(node.settings, connect=node.connect) as conn,
        running(listen(conn, model.insert, checkpoints=model.store(), partitions=16)),
    ):
        await trio.sleep(3)
        monkeypatch.setattr(Connection, "start", start)
        await trio.sleep(5)
        assert 0 < len(calls) <= 10
