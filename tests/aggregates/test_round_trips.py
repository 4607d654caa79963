"""A command makes few round trips, and fetches only the events that it needs."""

import pytest
import trio

from tests.support.accounts import Deposited, accounts_on, deposit, never
from tests.support.snapshots import Jobs, append_ones, take_snapshot
from trio_extreme import HistoryIncomplete, NewEvent

ROUND_TRIP = 1 / 16
EVERY = 20
LENGTH = 600


@pytest.fixture
def measure(node, conn):
    async def count(call):
        """Return the round trips of a call, and the bytes that the node has sent for it."""
        began = trio.current_time()
        received = conn.statistics().bytes_received
        with node.faults.delay(ROUND_TRIP):
            await call
        return (trio.current_time() - began) / ROUND_TRIP, conn.statistics().bytes_received - received

    return count


@pytest.fixture
async def job(conn):
    """Makes an `Aggregates` for a stream with a snapshot, whose events have 1,000 bytes of metadata each."""
    jobs = Jobs(conn)
    await conn.append("a", [NewEvent.of(Deposited(1), "x" * 1000) for _ in range(LENGTH)])
    await take_snapshot(jobs(every=EVERY))
    await append_ones(conn, 2)
    return lambda **options: jobs(every=EVERY, **options)


async def test_a_load_reads_the_snapshot_and_then_both_ends_of_the_stream(job, measure):
    round_trips, size = await measure(job().load("a"))
    assert round_trips == 2
    assert 2000 < size < 6000


async def test_a_command_without_an_id_reads_no_window(job, measure):
    round_trips, size = await measure(job().decide("a", deposit(1)))
    assert round_trips == 3
    assert 2000 < size < 6000


async def test_a_command_with_an_id_reads_the_window_in_the_same_round_trip(node, job, measure):
    round_trips, size = await measure(job().decide("a", deposit(1), id="first"))
    # Over TCP, every read begins with a small page.
    assert round_trips == (3 if node.settings.grpc else 4)
    assert EVERY * 1000 < size < 2 * EVERY * 1000


async def test_a_command_for_a_cached_stream_takes_two_round_trips(conn, measure):
    accounts = accounts_on(conn, cache_size=100)
    await append_ones(conn, 3)
    await accounts.load("a")
    assert (await measure(accounts.decide("a", deposit(1))))[0] == 2


@pytest.mark.parametrize("first_call", ["load", "decide"])
async def test_a_cached_history_has_the_window_although_its_first_call_had_no_id(conn, first_call):
    job = Jobs(conn)
    await job().decide("a", deposit(1, 2, 3, 4, 5), id="first")
    await take_snapshot(job())
    await append_ones(conn, 1)
    cached = job(cache_size=100)
    await (cached.load("a") if first_call == "load" else cached.decide("a", deposit()))
    assert job.applied == [1]
    assert (await cached.decide("a", never, id="first")).is_repeat


@pytest.mark.parametrize("before", [0, 3])
@pytest.mark.parametrize("size", [9, 10, 11, 20, 300])
async def test_a_command_that_is_longer_than_the_window_is_found_complete(conn, size, before):
    job = Jobs(conn)
    await append_ones(conn, before)
    await job(every=2).decide("a", deposit(*range(size)), id="long")
    await take_snapshot(job(every=2))
    again = await job(every=2).decide("a", never, id="long")
    assert job.applied == []
    assert (again.is_repeat, again.first, len(again.events)) == (True, before, size)


async def test_no_event_is_applied_before_the_start_of_the_stream_is_checked(conn, monkeypatch):
    job = Jobs(conn)
    await append_ones(conn, 5)
    await take_snapshot(job())
    await append_ones(conn, 1)
    await conn.update_metadata("a", truncate_before=1)
    read_event = conn.read_event

    async def read_slowly(*arguments, **options):
        await trio.sleep(1)
        return await read_event(*arguments, **options)

    monkeypatch.setattr(conn, "read_event", read_slowly)
    with pytest.raises(HistoryIncomplete):
        await job().load("a")
    assert job.applied == []


@pytest.mark.parametrize("version", ["26.1"])
async def test_the_metadata_of_a_missing_stream_is_read_after_the_stream(conn, monkeypatch):
    """In one round trip, the server could read the metadata before a deletion, and the stream after it."""
    await append_ones(conn, 1)
    read_stream = conn.read_stream

    class LateRead:
        def __init__(self, *arguments, **options):
            self._reader = read_stream(*arguments, **options)

        async def __aenter__(self):
            monkeypatch.undo()
            await trio.sleep(1)
            await conn.delete_stream("a", expected=0)
            return await self._reader.__aenter__()

        async def __aexit__(self, *error):
            await self._reader.__aexit__(*error)  # noqa: ASYNC102 - the reader shields itself

    monkeypatch.setattr(conn, "read_stream", LateRead)
    with pytest.raises(HistoryIncomplete):
        await accounts_on(conn).decide("a", never)
