"""A consumer of a group that fails or is cancelled loses no event, and a bad event harms no other."""

import pytest
import trio

from tests.behaviours.consuming import assert_no_event, read_numbers, take
from tests.support.helpers import new_events
from trio_extreme import START, NakAction, PersistentSettings

JOBS, BAD = 12, 3
HEALTHY = set(range(JOBS)) - {BAD}


@pytest.fixture(
    params=["4.1.1", "26.1", *(pytest.param(short, marks=pytest.mark.long) for short in ("3.9.4", "22.10"))]
)
def version(request):
    return request.param


@pytest.fixture
async def conn(conn, autojump_clock):
    """A connection to a node that has the jobs and their group."""
    await conn.append("jobs", new_events(JOBS))
    await conn.create_persistent("jobs", "g", PersistentSettings(start_from=START))
    return conn


async def parked(conn):
    return await read_numbers(conn, "$persistentsubscription-jobs::g-parked", missing_ok=True)


class Work:
    """One job always fails, while the others are half done."""

    def __init__(self):
        self.done, self.failures = set(), 0

    async def do(self, event):
        await trio.sleep(0.05)
        if event.number == BAD:
            self.failures += 1
            raise ZeroDivisionError
        await trio.sleep(0.05)
        self.done.add(event.number)

    async def loop(self, events):
        async for event in events:
            await self.do(event)
            await events.ack(event)

    async def loop_with_helper(self, events):
        async for event in events:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.do, event)
            await events.ack(event)

    async def workers(self, events, loop=None):
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(loop or self.loop, events)

    async def workers_with_helpers(self, events):
        await self.workers(events, self.loop_with_helper)

    async def workers_and_own_loop(self, events):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.workers, events)
            await self.loop(events)

    async def loop_beside_another_task(self, events):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            await self.loop(events)

    async def task_for_each(self, events):
        async def do_and_ack(event):
            await self.do(event)
            await events.ack(event)

        async with trio.open_nursery() as nursery:
            async for event in events:
                nursery.start_soon(do_and_ack, event)

    async def run(self, conn, how, **options):
        """Start the consumer again whenever it fails."""
        with trio.move_on_after(20):
            while True:
                try:
                    async with conn.subscribe_persistent("jobs", "g", **options) as events:
                        await getattr(self, how)(events)
                except* ZeroDivisionError:
                    pass


CONSUMERS = [
    "loop",
    "loop_with_helper",
    "loop_beside_another_task",
    "workers",
    pytest.param("workers_with_helpers", marks=pytest.mark.long),
    "workers_and_own_loop",
]


@pytest.mark.parametrize("how", ["loop", "workers"])
async def test_an_event_that_always_fails_is_parked_by_default(conn, how):
    work = Work()
    await work.run(conn, how)
    assert (work.done, await parked(conn)) == (HEALTHY, [BAD])
    assert 1 < work.failures <= PersistentSettings().max_retry_count + 1


@pytest.mark.parametrize("how", CONSUMERS)
async def test_on_error_hits_only_the_event_that_failed(conn, how):
    work = Work()
    await work.run(conn, how, on_error=NakAction.SKIP)
    assert (work.done, work.failures, await parked(conn)) == (HEALTHY, 1, [])


@pytest.mark.long
async def test_no_event_is_skipped_if_it_is_unknown_which_one_failed(conn):
    work = Work()
    await work.run(conn, "task_for_each", on_error=NakAction.SKIP)
    assert work.done | set(await parked(conn)) == set(range(JOBS))


async def test_the_failure_of_an_unrelated_task_skips_no_event(conn):
    async def fail():
        await trio.sleep(0.01)
        raise KeyError

    with pytest.RaisesGroup(KeyError):
        async with (
            conn.subscribe_persistent("jobs", "g", on_error=NakAction.SKIP) as events,
            trio.open_nursery() as tasks,
        ):
            tasks.start_soon(fail)
            await Work().loop(events)
    assert 0 in await remaining(conn)


async def test_short_lived_tasks_are_forgotten_but_not_one_that_still_works(conn):
    async def take_one(events):
        await events.ack(await anext(events))

    async def fail_late(events, task_status):
        await anext(events)
        task_status.started()
        await trio.sleep(10)
        raise KeyError

    async def consume():
        events = conn.subscribe_persistent("jobs", "g", in_flight=2, on_error=NakAction.PARK)
        async with events, trio.open_nursery() as nursery:
            await nursery.start(fail_late, events)
            for _ in range(JOBS - 1):
                nursery.start_soon(take_one, events)

    with pytest.RaisesGroup(KeyError):
        await consume()
    assert await parked(conn) == [0]


# --- auto_ack


async def remaining(conn):
    """Return the numbers of the events that the next consumer gets."""
    numbers = set()
    with trio.move_on_after(5):
        async with conn.subscribe_persistent("jobs", "g", in_flight=JOBS) as events:
            async for event in events:
                numbers.add(event.number)
    return numbers


async def slow_loop(events):
    async for _ in events:
        await trio.sleep(2)


async def cancelled_in_a_worker(events):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(slow_loop, events)
        await trio.sleep(3)
        nursery.cancel_scope.cancel()


async def cancelled_in_the_block(events):
    with trio.move_on_after(3):
        await slow_loop(events)


async def failed_in_a_worker(events):
    async def fail():
        await take(events, 2)
        raise KeyError

    with pytest.RaisesGroup(KeyError):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)


@pytest.mark.parametrize("body", [cancelled_in_a_worker, cancelled_in_the_block, failed_in_a_worker])
async def test_auto_ack_leaves_out_an_unfinished_event(conn, body):
    async with conn.subscribe_persistent("jobs", "g", auto_ack=True) as events:
        await body(events)
    assert await remaining(conn) == set(range(1, JOBS))


async def test_auto_ack_retries_an_event_that_timed_out(conn):
    done, slow = [], {BAD}
    async with conn.subscribe_persistent("jobs", "g", auto_ack=True) as events:
        for _ in range(JOBS + 1):
            with trio.move_on_after(1):
                number = (await anext(events)).number
                if number in slow:
                    slow.clear()
                    await trio.sleep(2)
                done.append(number)
        await assert_no_event(events)
    assert sorted(done) == list(range(JOBS))


async def test_auto_ack_acks_a_finished_event_if_only_the_next_wait_is_cancelled(conn):
    async with conn.subscribe_persistent("jobs", "g", auto_ack=True) as events:
        with trio.CancelScope() as scope:
            async for _ in events:
                scope.cancel()
    assert await remaining(conn) == set(range(1, JOBS))


async def test_auto_ack_acks_the_last_event_after_cancel(conn):
    async with conn.subscribe_persistent("jobs", "g", auto_ack=True) as events:
        async for _ in events:
            events.cancel()
    assert await remaining(conn) == set(range(1, JOBS))
