"""`place_at`, on a node whose time of day the test sets."""

from contextlib import asynccontextmanager
from datetime import UTC, date, datetime, timedelta
from random import Random

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import (
    ALL,
    ANY,
    AccessDenied,
    Credentials,
    Filter,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    PersistentSettings,
    StreamMetadata,
    open_connection,
)
from trio_extreme.embedded import open_node

MONDAY = datetime(2025, 1, 6, tzinfo=UTC)
each_protocol = pytest.mark.parametrize("version", ["4.1.1", "26.1"])


def at(seconds):
    return MONDAY + timedelta(seconds=seconds)


class Clock:
    seconds = 0

    def __call__(self):
        return at(self.seconds).timestamp()


@pytest.fixture
def clock(autojump_clock):
    return Clock()


@asynccontextmanager
async def opened(version, clock):
    async with (
        open_node(port=None, version=version, now=clock) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        yield node, conn


async def append_at(conn, clock, *times, count=1):
    for clock.seconds in times:
        await conn.append("sales", new_events(count))


async def sales_in(source):
    found = []
    with trio.move_on_after(3):
        async with source as events:
            async for event in events:
                found += [event.number] if event.stream == "sales" else []
    return found


async def sales_for_listener(conn, stream, start, **options):
    async def handle(event):
        found.extend([event.number] if event.stream == "sales" else [])

    found = []
    with trio.move_on_after(3):
        await Listener(conn, stream, handle, start=start, **{"checkpoints": MemoryCheckpoints(), **options}).run()
    return found


@pytest.mark.parametrize("version", ["4.1.1", "23.10", "26.1"])
@pytest.mark.parametrize("stream", ["sales", ALL])
@pytest.mark.parametrize(("seconds", "expected"), [(20, [1, 2, 3]), (99, [3])])
async def test_each_kind_of_consumer_starts_at_the_result(clock, version, stream, seconds, expected):
    async with opened(version, clock) as (node, conn):
        await append_at(conn, clock, 10, 20, 30)
        start = await conn.place_at(stream, at(seconds))
        await append_at(conn, clock, 30)
        assert await sales_for_listener(conn, stream, start) == expected
        if stream == ALL:
            for chosen in None, Filter.by_stream("sales") if version != "4.1.1" else None:
                assert await sales_in(conn.read_all(start=start, filter=chosen)) == expected
                assert await sales_in(conn.subscribe_all(start=start, filter=chosen)) == expected
        else:
            assert await sales_in(conn.read_stream(stream, start=start)) == expected
            assert await sales_in(conn.subscribe(stream, start=start)) == expected
        if stream != ALL or node.settings.grpc:
            await conn.create_persistent(stream, "group", PersistentSettings(start_from=start))
            # Servers accept no start after the last event of the log.
            last_old = [2] if stream == ALL and expected == [3] else []
            assert await sales_in(conn.subscribe_persistent(stream, "group")) == last_old + expected


@each_protocol
@pytest.mark.parametrize("stream", ["sales", ALL])
async def test_a_stored_checkpoint_overrides_the_time(clock, version, stream):
    async with opened(version, clock) as (_, conn):
        store = MemoryCheckpoints()
        await append_at(conn, clock, 10, 20)
        assert await sales_for_listener(conn, stream, await conn.place_at(stream, at(20)), checkpoints=store) == [1]
        await append_at(conn, clock, 30, 40)
        assert await sales_for_listener(conn, stream, await conn.place_at(stream, at(40)), checkpoints=store) == [2, 3]


@each_protocol
async def test_the_search_agrees_with_a_look_at_every_event(clock, version):
    random = Random(1)
    async with opened(version, clock) as (_, conn):
        for seconds in sorted(random.choices(range(0, 30, 2), k=20)):
            await append_at(conn, clock, seconds, count=random.randint(1, 3))
        await conn.set_metadata("sales", StreamMetadata(truncate_before=7))
        events = [event async for event in conn.read_stream("sales")]
        for seconds in range(-1, 32):
            expected = next((event.number for event in events if event.created >= at(seconds)), events[-1].number + 1)
            assert await conn.place_at("sales", at(seconds)) == expected


async def round_trips(node, call):
    node.faults.delay(1)
    began = trio.current_time()
    result = await call()
    return result, round(trio.current_time() - began)


async def test_a_stream_takes_a_logarithmic_number_of_reads(clock):
    async with opened("4.1.1", clock) as (node, conn):
        await append_at(conn, clock, 10, 20, 30, count=340)
        number, reads = await round_trips(node, lambda: conn.place_at("sales", at(20)))
    assert number == 340
    assert reads <= 12


async def test_an_old_server_passes_its_expired_events_only_once(clock):
    async with opened("5.0.11", clock) as (node, conn):
        await conn.set_metadata("sales", StreamMetadata(max_age=timedelta(seconds=60)))
        await append_at(conn, clock, 0, count=3000)
        await append_at(conn, clock, 1000)
        number, searching = await round_trips(node, lambda: conn.place_at("sales", at(500)))
        _, reading = await round_trips(node, lambda: anext(conn.read_stream("sales", count=1)))
    assert number == 3000
    assert searching == reading + 1


async def test_an_old_event_of_an_explicit_transaction_does_not_end_the_search(clock):
    async with opened("4.1.1", clock) as (_, conn):
        await append_at(conn, clock, 10)
        async with conn.transaction("slow", expected=ANY) as transaction:
            await transaction.write(NewEvent("Early"))
            await append_at(conn, clock, 20)
        assert await sales_in(conn.read_all(start=await conn.place_at(ALL, at(15)))) == [1]


@each_protocol
async def test_a_link_has_its_own_time(clock, version):
    async with opened(version, clock) as (_, conn):
        await append_at(conn, clock, 10)
        clock.seconds = 20
        await conn.append("links", NewEvent("$>", b"0@sales"))
        assert await conn.place_at("links", at(15)) == 0


@each_protocol
@pytest.mark.parametrize("stream", ["sales", ALL])
async def test_nothing_is_missed_after_a_search_in_a_new_server_or_a_deleted_stream(clock, version, stream):
    async with opened(version, clock) as (_, conn):
        first = await conn.place_at(stream, at(99))
        await append_at(conn, clock, 10)
        assert await sales_for_listener(conn, stream, first) == [0]
        await conn.delete_stream("sales", expected=ANY)
        second = await conn.place_at(stream, at(99))
        await append_at(conn, clock, 20)
        assert await sales_for_listener(conn, stream, second) == [1]


@each_protocol
async def test_the_search_uses_the_credentials_of_the_call(clock, version):
    async with opened(version, clock) as (_, conn):
        with pytest.raises(AccessDenied):
            await conn.place_at(ALL, MONDAY, credentials=Credentials("ops", "changeit"))


@pytest.mark.parametrize("time", [MONDAY.replace(tzinfo=None), date(2025, 1, 6), "2025-01-06", 1_736_121_600], ids=repr)
async def test_a_time_needs_a_time_zone(event_store_connection, time):
    with pytest.raises(InvalidArgument, match="time must be a datetime with a time zone"):
        await event_store_connection.place_at("sales", time)
