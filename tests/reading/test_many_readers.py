"""Many readers and subscriptions on one connection: their sum is limited, and those that wait cost nothing."""

import gc
from contextlib import AsyncExitStack

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.link import open_link
from tests.support.listening import listen, running
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.messages import Command
from trio_extreme.model.events import Events

pytestmark = pytest.mark.usefixtures("autojump_clock")

both_protocols = pytest.mark.parametrize("version", ["23.10", "26.1"])


class SlowDownload(trio.abc.Stream):
    """What it has not read yet stays in the node's send buffer."""

    def __init__(self, stream, rate):
        self._stream, self._rate = stream, rate

    async def receive_some(self, max_bytes=None):
        data = await self._stream.receive_some(max_bytes)
        await trio.sleep(len(data) / self._rate)
        return data

    async def send_all(self, data):
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self):
        await self._stream.aclose()


def open_slowly(node, rate=4e6):
    async def connect(host, port):
        return SlowDownload(await node.connect(host, port), rate)

    return open_connection(node.settings, connect=connect)


async def fill(conn, count, size, stream="history"):
    await conn.append(stream, [NewEvent("Noted", b"x" * size) for _ in range(count)])


async def read_all(conn, stream="history"):
    return sum([len(page) async for page in conn.read_stream(stream).pages()])


# --- the budget for pages over TCP


@pytest.mark.parametrize("version", ["23.10"])
@pytest.mark.parametrize(
    ("readers", "count", "size", "rate"),
    [
        (40, 100, 10_000, 4e6),
        (40, 10, 100_000, 4e6),
        pytest.param(40, 2000, 1000, 4e6, marks=pytest.mark.slow),
        pytest.param(40, 100, 10_000, 5e5, marks=pytest.mark.slow),
        pytest.param(300, 100, 10_000, 4e6, marks=pytest.mark.slow),
    ],
)
async def test_readers_on_a_slow_link_keep_the_connection_and_let_other_calls_through(node, readers, count, size, rate):
    async def read():
        assert await read_all(conn) == count

    async def call():
        while True:
            with trio.fail_after(2 if rate > 1e6 else 7):
                await conn.append("orders", NewEvent("Placed"))
            await trio.sleep(0.5)

    async with open_slowly(node, rate) as conn, trio.open_nursery() as others:
        await fill(conn, count, size)
        others.start_soon(call)
        async with trio.open_nursery() as nursery:
            for _ in range(readers):
                nursery.start_soon(read)
        others.cancel_scope.cancel()
        assert conn.statistics().reconnects == 0


@pytest.mark.parametrize("version", ["23.10"])
async def test_the_server_hears_from_a_client_that_only_waits_for_its_pages(node):
    async with open_slowly(node, 2e5) as conn:
        await fill(conn, 200, 10_000)
        assert (await read_all(conn), conn.statistics().reconnects) == (200, 0)


@pytest.mark.parametrize("version", ["23.10"])
async def test_pages_of_cancelled_readers_count_until_they_have_arrived(node):
    async with open_slowly(node) as conn:
        await fill(conn, 100, 100_000)
        for _ in range(40):
            async with conn.read_stream("history") as reader:
                # It requests a page ahead, and the block drops that.
                await anext(reader)
        async with trio.open_nursery() as nursery:
            for _ in range(40):
                nursery.start_soon(read_all, conn)
                with trio.move_on_after(0.01):
                    await read_all(conn)
            nursery.cancel_scope.cancel()
        assert (await read_all(conn), conn.statistics().reconnects) == (100, 0)


@pytest.mark.parametrize("version", ["23.10"])
async def test_pages_that_are_never_answered_do_not_use_up_the_budget(node, conn):
    await fill(conn, 1, 10)
    node.faults.drop_reply(Command.READ_STREAM_EVENTS_FORWARD, count=8)
    with trio.move_on_after(1):
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(read_all, conn)
    with trio.fail_after(0.1):
        assert await read_all(conn) == 1


@pytest.mark.parametrize("version", ["23.10"])
async def test_small_reads_stay_concurrent_beside_consumers_that_are_stuck(node):
    async with (
        open_link(node.connect, round_trip=0.1) as link,
        open_connection(node.settings, connect=link.connect) as conn,
        AsyncExitStack() as stack,
    ):
        await fill(conn, 200, 10_000)
        await fill(conn, 3, 100, "small")
        for _ in range(10):
            events = await stack.enter_async_context(conn.subscribe("history"))
            await anext(events)
        for round_trips in 3, 1:
            with trio.fail_after(0.1 * round_trips + 0.05):
                async with trio.open_nursery() as nursery:
                    for _ in range(200):
                        nursery.start_soon(read_all, conn, "small")
        with trio.fail_after(1):
            assert await read_all(conn) == 200


# --- queues


class Steps(trio.abc.Instrument):
    count = 0

    def before_task_step(self, task):
        self.count += 1


async def follow(conn, stream):
    async with conn.subscribe(stream) as events:
        await anext(events)


async def count_steps_of_waiting(work, count):
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings, connect=node.connect) as conn,
        trio.open_nursery() as nursery,
    ):
        node.faults.pause(4)
        for number in range(count):
            nursery.start_soon(work, conn, f"device-{number}")
        await trio.sleep(0.5)
        trio.lowlevel.add_instrument(steps := Steps())
        await trio.sleep(3)
        trio.lowlevel.remove_instrument(steps)
        nursery.cancel_scope.cancel()
    return steps.count


@pytest.mark.slow
@pytest.mark.parametrize("work", [follow, read_all])
async def test_a_queued_grpc_read_does_nothing(work):
    few, many = [await count_steps_of_waiting(work, count) for count in (300, 1500)]
    assert many < 1.2 * few


@pytest.mark.slow
@both_protocols
async def test_thousands_of_opening_subscriptions_starve_no_call_and_repeat_no_request(node):
    async with (
        open_link(node.connect, round_trip=0.2) as link,
        open_connection(node.settings.replace(max_in_flight=1000), connect=link.connect) as conn,
        trio.open_nursery() as nursery,
    ):
        await fill(conn, 1, 10)
        for number in range(2000):
            nursery.start_soon(follow, conn, f"device-{number}")
        for _ in range(5):
            await trio.sleep(0.3)
            with trio.fail_after(1):
                assert await read_all(conn) == 1
        await trio.sleep(20)
        assert (conn.statistics().in_flight, conn.statistics().waiting) == (0, 0)
        assert link.uploaded.count(b"device-1999") <= 3
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("version", ["26.1"])
async def test_other_grpc_calls_overtake_a_long_queue_of_reads(node):
    async with (
        open_link(node.connect, round_trip=0.2) as link,
        open_connection(node.settings, connect=link.connect) as conn,
        trio.open_nursery() as nursery,
    ):
        await fill(conn, 1, 10)
        for _ in range(2000):
            nursery.start_soon(read_all, conn)
        await trio.sleep(0.01)
        with trio.fail_after(0.5):
            await conn.ping()
        nursery.cancel_scope.cancel()


# --- memory


def count_pages():
    gc.collect()
    return sum(type(each) is Events for each in gc.get_objects())


@pytest.mark.slow
@both_protocols
async def test_an_idle_subscription_or_listener_keeps_no_page(conn):
    async def consume():
        async with conn.subscribe("people") as events:
            async for _ in events:
                pass

    async def handle(_):
        pass

    await conn.append("people", new_events(100))
    before = count_pages()
    async with trio.open_nursery() as nursery, running(listen(conn, handle)):
        nursery.start_soon(consume)
        await trio.sleep(5)
        assert count_pages() == before
        assert [(each.buffered_events, each.buffered_bytes) for each in conn.statistics().subscriptions] == [(0, 0)] * 2
        nursery.cancel_scope.cancel()


@both_protocols
async def test_statistics_count_the_pages_of_a_stuck_subscription(conn):
    await fill(conn, 1500, 1000)
    async with conn.subscribe("history", page_size=100) as events:
        for _ in range(80):
            await anext(events)
        await trio.sleep(1)
        # The current page, and the one that was requested ahead.
        assert 200_000 < events.statistics().buffered_bytes < 2**21
        assert (await anext(events)).number == 80
