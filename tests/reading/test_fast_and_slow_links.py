"""Reads use a fast link fully, and a slow link fairly."""

from math import inf

import pytest
import trio

from tests.support.link_reads import ROUND_TRIP, fill, over_link, read, round_trips
from tests.support.shared_link import PACKET
from trio_extreme import Filter, NewEvent, OperationTimedOut, Settings, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.messages import Command
from trio_extreme.tcp.link_speed import LinkSpeed

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions("23.10")]

INVOICES = Filter.by_stream("invoice")


async def follow(subscription, count=inf, progress=None):
    async with subscription as events:
        async for _ in events:
            count -= 1
            if progress is not None:
                progress.append(trio.current_time())
            if not count:
                return


# --- a fast link


async def test_twelve_filtered_subscriptions_catch_up_in_the_time_of_one(node, conn):
    for _ in range(3):
        await conn.append("clicks", [NewEvent("Clicked") for _ in range(1000)])
        await fill(conn, "invoice", 1, 1000)
    async with over_link(node) as (linked, _):
        one, twelve = [await round_trips(n, lambda: follow(linked.subscribe_all(filter=INVOICES), 3)) for n in (1, 12)]
    assert twelve <= one


@pytest.mark.slow
@pytest.mark.parametrize("backwards", [False, True])
async def test_short_reads_are_charged_for_the_events_that_exist(node, conn, backwards):
    await fill(conn, "account", 80, 100)
    async with over_link(node) as (linked, _):
        # The connection needs several responses before it expects small events.
        await round_trips(10, lambda: read(linked, "account"))
        one, many = [await round_trips(n, lambda: read(linked, "account", backwards=backwards)) for n in (1, 300)]
    assert (one, many) == (3, 3)


@pytest.mark.slow
async def test_idle_subscriptions_resume_together(node, conn):
    await fill(conn, "invoice", 100, 2000)
    async with over_link(node) as (linked, _), trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(follow, linked.subscribe_all(filter=INVOICES), 101)
        await trio.sleep(20)
        began = trio.current_time()
        node.faults.kill_connections()
        await fill(conn, "invoice", 1, 2000)
    assert trio.current_time() - began < 7 * ROUND_TRIP


@pytest.mark.parametrize("pause", [0, 6], ids=["at once", "with small pages"])
async def test_a_link_that_has_become_fast_is_used_fully(node, conn, pause):
    await fill(conn, "scans", 400, 20_000)
    await conn.append("clicks", [NewEvent("Clicked") for _ in range(2000)])
    async with over_link(node, 50_000) as (linked, link):
        await read(linked, "scans", count=10)
        link.rate = inf if pause else 1e8
        await trio.sleep(pause)
        if pause:
            start = await linked.head()
            await conn.append("clicks", [NewEvent("Clicked") for _ in range(2000)])
            await fill(conn, "invoice", 1, 100)
            assert await round_trips(12, lambda: follow(linked.subscribe_all(after=start, filter=INVOICES), 1)) < 10
        else:
            assert await round_trips(1, lambda: read(linked, "scans")) < 16


class LatePacket(trio.abc.Stream):
    """Delays the second packet of the first response that needs two."""

    def __init__(self, inner):
        self._inner = inner
        self._rest = None

    async def receive_some(self, max_bytes=None):
        if self._rest:
            await trio.sleep(0.25)
            data = self._rest
            self._rest = b""
            return data
        data = await self._inner.receive_some(max_bytes)
        if self._rest is None and len(data) > PACKET:
            self._rest = data[PACKET:]
            return data[:PACKET]
        return data

    async def send_all(self, data):
        await self._inner.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self._inner.wait_send_all_might_not_block()

    async def aclose(self):
        await self._inner.aclose()


@pytest.mark.parametrize("late", [500, 17_000])
@pytest.mark.parametrize("pause", [0, 2])
async def test_one_late_packet_does_not_make_a_link_slow(node, conn, pause, late):
    async def connect(host, port):
        return LatePacket(await node.connect(host, port))

    await fill(conn, "scans", 2000, 1000)
    await fill(conn, "account", 1, PACKET + late)
    node.faults.delay(ROUND_TRIP)
    async with open_connection(node.settings, connect=connect) as linked:
        await read(linked, "account")
        await trio.sleep(pause)
        assert await round_trips(1, lambda: read(linked, "scans")) < 12


async def test_one_late_packet_does_not_make_short_reads_run_one_at_a_time(node, conn):
    async def connect(host, port):
        return LatePacket(await node.connect(host, port))

    await fill(conn, "account", 1, 0)
    await fill(conn, "prices", 1, PACKET + 500)
    node.faults.delay(ROUND_TRIP)
    async with open_connection(node.settings, connect=connect) as linked:
        await round_trips(20, lambda: read(linked, "account"))
        await linked.read_event("prices", 0)
        assert await round_trips(200, lambda: read(linked, "account")) < 5


# --- a slow link


@pytest.mark.parametrize(("rate", "attempt_timeout"), [(1200, 7), (16_000, 0.5)])
async def test_a_page_that_is_too_small_for_a_measurement_is_not_requested_again(
    node, conn, monkeypatch, rate, attempt_timeout
):
    monkeypatch.setattr("tests.support.shared_link.PACKET", 1400)
    await fill(conn, "scans", 1, 15_000)
    async with over_link(node, rate, attempt_timeout=attempt_timeout) as (linked, _):
        began = trio.current_time()
        assert await read(linked, "scans") == 1
        assert trio.current_time() - began < 1.2 * 15_000 / rate


@pytest.mark.parametrize("rate", [4000, 32_000])
async def test_a_first_page_below_16_kib_shows_that_a_link_is_slow(node, conn, monkeypatch, rate):
    monkeypatch.setattr("tests.support.shared_link.PACKET", 1400)
    await fill(conn, "scans", 100, 1700)
    async with over_link(node, rate) as (linked, _), trio.open_nursery() as nursery:
        nursery.start_soon(read, linked, "scans")
        for _ in range(20):
            # The first page has eight events, and the second would have 64.
            with trio.fail_after(20 * 1700 / rate + 1):
                await linked.append("orders", NewEvent("Placed"))
            await trio.sleep(0.2)


async def test_the_bytes_of_a_measurement_do_not_also_count_as_its_correction(node, conn, monkeypatch):
    def note_transfer(link, size, seconds, now):
        if is_measured := measure(link, size, seconds, now):
            measured.add(now)
        return is_measured

    measure = LinkSpeed.note_transfer
    measured = set()
    delivered = set()
    await fill(conn, "scans", 1, 100_000)
    monkeypatch.setattr(LinkSpeed, "note_transfer", note_transfer)
    monkeypatch.setattr(LinkSpeed, "note_delivery", lambda link, size, now: delivered.add(now))
    async with over_link(node, 100_000) as (linked, _):
        await read(linked, "scans")
    assert measured
    assert not measured & delivered


async def test_appends_do_not_time_out_behind_short_reads(node, conn):
    async def keep_reading():
        while True:
            await read(linked, "account")

    await fill(conn, "account", 8, 4000)
    async with over_link(node, 125_000) as (linked, _), trio.open_nursery() as nursery:
        await round_trips(3, lambda: read(linked, "account"))
        for _ in range(30):
            nursery.start_soon(keep_reading)
        for _ in range(5):
            await trio.sleep(1)
            with trio.fail_after(3):
                await linked.append("orders", NewEvent("Placed"))
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("small_reads", [1, 3])
async def test_a_burst_of_large_reads_after_small_ones_keeps_the_connection(node, conn, small_reads):
    await fill(conn, "account", 1, 0)
    await fill(conn, "scans", 8, 20_000)
    async with over_link(node, 2e6) as (linked, _):
        await round_trips(small_reads, lambda: read(linked, "account"))
        await round_trips(100, lambda: read(linked, "scans"))
        assert linked.statistics().reconnects == 0


async def test_a_burst_of_reads_whose_last_events_are_large_keeps_the_connection(node, conn):
    await fill(conn, "scans", 8, 1500)
    await fill(conn, "scans", 2, 50_000)
    async with over_link(node, 2e6) as (linked, _):
        await round_trips(150, lambda: read(linked, "scans"))
        assert linked.statistics().reconnects == 0


@pytest.mark.slow
@pytest.mark.parametrize("rate", [250_000, 1_250_000])
async def test_a_read_goes_before_forty_subscriptions(node, conn, rate):
    await fill(conn, "history", 2000, 4000)
    await fill(conn, "account", 100, 2000)
    async with over_link(node, rate) as (linked, _), trio.open_nursery() as nursery:
        for _ in range(40):
            nursery.start_soon(follow, linked.subscribe("history"))
        await trio.sleep(15)
        with trio.fail_after(5):
            assert await read(linked, "account") == 100
        assert linked.statistics().reconnects == 0
        nursery.cancel_scope.cancel()


async def test_readers_do_not_starve_a_subscription(node, conn):
    await fill(conn, "history", 400, 10_000)
    by_subscription = []
    async with over_link(node, 250_000) as (linked, _), trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(read, linked, "history")
        await trio.sleep(10)
        nursery.start_soon(follow, linked.subscribe("history"), inf, by_subscription)
        await trio.sleep(15)
        nursery.cancel_scope.cancel()
    assert len(by_subscription) > 50


@pytest.mark.slow
async def test_readers_get_more_of_the_link_than_subscriptions(node, conn):
    await fill(conn, "history", 400, 10_000)
    async with over_link(node, 1e6) as (linked, _), trio.open_nursery() as nursery:
        for _ in range(40):
            nursery.start_soon(follow, linked.subscribe("history"))
        await trio.sleep(10)
        # Alone they would need 16 seconds.
        assert await round_trips(8, lambda: read(linked, "history", count=200)) * ROUND_TRIP < 22
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("size", "subscriptions"), [(20_000, 1), (1_000_000, 1), (100_000, 5)])
async def test_pages_that_are_arriving_are_waited_for(node, conn, size, subscriptions):
    for _ in range(4_000_000 // size // 4):
        await fill(conn, "scans", 4 if size < 1e6 else 1, size)
    delivered = []
    async with over_link(node, 125_000) as (linked, _):
        async with trio.open_nursery() as nursery:
            count = await conn.last_number("scans") + 1
            for _ in range(subscriptions):
                nursery.start_soon(follow, linked.subscribe("scans"), count, delivered)
        assert linked.statistics().bytes_received < 1.05 * size * len(delivered)


async def test_a_page_that_is_dropped_expires_although_later_ones_are_arriving(node, conn):
    await fill(conn, "scans", 200, 20_000)
    await fill(conn, "account", 1, 10)
    async with over_link(node, 125_000) as (linked, _), trio.open_nursery() as nursery:
        nursery.start_soon(follow, linked.subscribe("scans"))
        await trio.sleep(5)
        node.faults.drop_reply(Command.READ_STREAM_EVENTS_BACKWARD)
        with trio.fail_after(12):
            assert await read(linked, "account", backwards=True) == 1
        nursery.cancel_scope.cancel()


async def test_the_deadline_of_a_reader_holds_while_its_page_is_arriving(node, conn):
    await fill(conn, "scans", 1, 1_000_000)
    async with over_link(node, 50_000, operation_timeout=10) as (linked, _):
        with pytest.raises(OperationTimedOut), trio.fail_after(10.1):
            await read(linked, "scans")


@pytest.mark.slow
async def test_filtered_subscriptions_keep_the_connection_if_all_events_suddenly_match(node, conn):
    await conn.append("clicks", [NewEvent("Clicked") for _ in range(1072)])
    await fill(conn, "invoice", 500, 800)
    async with over_link(node, 2e6) as (linked, _):
        await round_trips(40, lambda: follow(linked.subscribe_all(filter=INVOICES), 500))
        assert linked.statistics().reconnects == 0


# --- connections that end early


class EndsEarly(trio.abc.Stream):
    def __init__(self, inner, size):
        self._inner = inner
        self._left = size

    async def receive_some(self, max_bytes=None):
        if not self._left:
            await self._inner.aclose()
            return b""
        data = (await self._inner.receive_some(max_bytes))[: self._left]
        self._left -= len(data)
        return data

    async def send_all(self, data):
        await self._inner.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self._inner.wait_send_all_might_not_block()

    async def aclose(self):
        await self._inner.aclose()


@pytest.mark.parametrize("grpc", [False, True], ids=["tcp", "grpc"])
@pytest.mark.parametrize("of_log", [False, True], ids=["stream", "log"])
async def test_pages_shrink_after_a_lost_connection_and_grow_again(node, conn, grpc, of_log):
    async def connect(host, port):
        return EndsEarly(await node.connect(host, port), 60_000 if len(numbers) < 200 else 10**9)

    await fill(conn, "invoice", 1500, 700)
    numbers, sizes = [], []
    async with open_connection(node.connection_string if grpc else node.settings, connect=connect) as cut:
        subscription = cut.subscribe_all(filter=INVOICES) if of_log else cut.subscribe("invoice")
        async with subscription as events:
            with trio.fail_after(60):
                async for batch in events.batches():
                    numbers += [event.number for event in batch]
                    sizes.append(len(batch))
                    if len(numbers) == 1500:
                        break
    assert (numbers, max(sizes) > 200) == (list(range(1500)), True)


@pytest.mark.parametrize("options", [{"attempt_timeout": 0.9}, {"operation_timeout": 0.9}], ids=str)
async def test_a_filtered_read_over_grpc_waits_for_the_search_whatever_the_timeouts(options):
    async with open_node(port=None, version="26.1") as node:
        settings = Settings.from_url(node.connection_string, **options)
        async with open_connection(settings, connect=node.connect) as conn:
            await fill(conn, "invoice", 1, 10)
            # To the client, a search looks like a late response.
            node.faults.answer_late(40, Command.READ_ALL_EVENTS_FORWARD, count=1000)
            assert [event.stream async for event in conn.read_all(filter=INVOICES)] == ["invoice"]
