"""A `FanoutListener` that starts while the server restarts."""

import asyncio

import pytest
import trio

from tests.support.service_user import ADMIN
from trio_extreme import (
    ALL,
    STOP,
    ConnectFailed,
    FanoutListener,
    Filter,
    NewEvent,
    OperationTimedOut,
    StreamDeleted,
    aio,
    blocking,
    open_connection,
    run_listeners,
)

pytestmark = [pytest.mark.service_user, pytest.mark.versions("20.10", "26.1")]


async def stop(event):
    return STOP


@pytest.mark.parametrize(("stream", "filter"), [("parcels", None), (ALL, None), (ALL, Filter.by_stream("parcels"))])
async def test_twenty_listeners_wait_and_get_only_the_events_after_their_start(node, conn, caplog, stream, filter):
    async def handle(event):
        seen.append(event.type)

    async def gap():
        seen.append("gap")

    seen = []
    await conn.append("parcels", NewEvent("Old"))
    node.faults.restart(down=100)
    async with run_listeners(*(FanoutListener(conn, stream, handle, filter=filter, gap=gap) for _ in range(20))):
        await conn.append("parcels", NewEvent("New"))
        await trio.sleep(5)
    assert seen == ["New"] * 20
    assert sum(f"the listener to {stream!r} waits for the server" in line for line in caplog.messages) == 20


async def test_start_timeout_limits_the_wait_and_a_later_direct_run_does_not_wait(node, conn):
    listener = FanoutListener(conn, "parcels", stop)
    node.faults.restart(down=200)
    started = trio.current_time()
    with pytest.raises(OperationTimedOut, match=r"start_timeout.*'fanout of parcels' waits for the server"):
        async with run_listeners(listener, start_timeout=70):
            pytest.fail("it has started")
    assert trio.current_time() - started == pytest.approx(70, abs=1)
    with trio.move_on_after(60) as waiting:
        with pytest.raises(OperationTimedOut):
            await listener.run()
    assert not waiting.cancelled_caught


async def test_a_permanent_error_after_the_restart_is_raised(node, conn):
    await conn.append("parcels", NewEvent("Old"))
    await conn.delete_stream("parcels", expected=0, hard=True, credentials=ADMIN)
    node.faults.restart(down=40)
    with pytest.raises(StreamDeleted):
        async with run_listeners(FanoutListener(conn, "parcels", stop), start_timeout=100):
            await trio.sleep(1)


async def test_the_wait_ends_when_the_connection_gives_up(node):
    async with open_connection(node.settings.replace(max_attempts=20), connect=node.connect) as conn:
        node.faults.restart(down=1000)
        with pytest.raises(ConnectFailed):
            async with run_listeners(FanoutListener(conn, "parcels", stop)):
                pytest.fail("it has started")


@pytest.mark.slow
def test_it_waits_under_asyncio(event_store_server):
    async def main():
        async with aio.open_connection(event_store_server.settings.replace(operation_timeout=2)) as conn:
            event_store_server.call(lambda node: node.faults.restart(down=3))
            async with asyncio.timeout(60), aio.run_listeners(aio.FanoutListener(conn, "parcels", stop)) as running:
                await conn.append("parcels", NewEvent("New"))
                await running.wait()

    asyncio.run(main())


@pytest.mark.slow
def test_it_waits_in_blocking_code(event_store_server):
    with blocking.open_connection(event_store_server.settings.replace(operation_timeout=2)) as conn:
        event_store_server.call(lambda node: node.faults.restart(down=3))
        listener = blocking.FanoutListener(conn, "parcels", lambda _: STOP)
        with blocking.fail_after(60), blocking.run_listeners(listener) as running:
            conn.append("parcels", NewEvent("New"))
            running.wait()
