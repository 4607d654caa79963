"""A consumer of a group that fails or is cancelled loses no event, and a bad event harms no other."""

from contextlib import asynccontextmanager
from operator import attrgetter

import pytest
import trio

from tests.behaviours.consuming import assert_no_event, read_numbers, take
from tests.reading.jobs import BAD, JOBS, conn, remaining
from trio_extreme import NakAction, PersistentSettings
from trio_extreme.reading import auto_ack

__all__ = ["conn"]

HEALTHY = set(range(JOBS)) - {BAD}


@pytest.fixture(
    params=["4.1.1", "26.1", *(pytest.param(short, marks=pytest.mark.long) for short in ("3.9.4", "22.10"))]
)
def version(request):
    return request.param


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


class HandedOn(Work):
    """Ways to let another task handle the only event in flight."""

    async def do_and_ack(self, events, event):
        await self.do(event)
        await events.ack(event)

    async def task_for_each_beside_a_helper(self, events):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            async for event in events:
                nursery.start_soon(self.do_and_ack, events, event)
                await trio.sleep(0.2)

    async def loop_in_a_task(self, events):
        async def dispatch():
            async for event in events:
                nursery.start_soon(self.do_and_ack, events, event)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(dispatch)

    async def channel_to_a_worker(self, events):
        async def work():
            async for event in receive:
                await self.do_and_ack(events, event)

        send, receive = trio.open_memory_channel(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            async for event in events:
                await send.send(event)


@pytest.mark.parametrize(
    "how", ["task_for_each", "task_for_each_beside_a_helper", "loop_in_a_task", "channel_to_a_worker"]
)
async def test_the_only_unacked_event_is_parked_at_its_first_failure_in_another_task(conn, how):
    work = HandedOn()
    await work.run(conn, how, on_error=NakAction.PARK, in_flight=1)
    assert (work.done, work.failures, await parked(conn)) == (HEALTHY, 1, [BAD])


@pytest.mark.parametrize("how", ["task_for_each", "task_for_each_beside_a_helper"])
async def test_the_only_unacked_event_is_skipped_if_a_task_of_its_own_fails(conn, how):
    work = HandedOn()
    await work.run(conn, how, on_error=NakAction.SKIP, in_flight=1)
    assert (work.done, work.failures, await parked(conn)) == (HEALTHY, 1, [])


@pytest.mark.parametrize("how", ["task_for_each", "loop_in_a_task"])
async def test_nothing_is_parked_at_once_if_any_of_several_events_may_have_failed(conn, how):
    with pytest.RaisesGroup(ZeroDivisionError):
        async with conn.subscribe_persistent("jobs", "g", on_error=NakAction.PARK) as events:
            await getattr(HandedOn(), how)(events)
    assert (await remaining(conn), await parked(conn)) == (set(range(JOBS)), [])


async def test_the_only_unacked_event_is_not_parked_for_the_failure_of_another_worker(conn):
    async def fail_after_the_ack(events):
        await events.ack(await anext(events))
        raise KeyError

    with pytest.RaisesGroup(KeyError):
        async with (
            conn.subscribe_persistent("jobs", "g", on_error=NakAction.PARK) as events,
            trio.open_nursery() as nursery,
        ):
            await anext(events)
            nursery.start_soon(fail_after_the_ack, events)
    assert (await remaining(conn), await parked(conn)) == (set(range(JOBS)) - {1}, [])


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


@asynccontextmanager
async def beside_a_helper():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        yield nursery


async def cancelled_with_its_helper(events):
    async with beside_a_helper() as nursery:
        nursery.cancel_scope.deadline = trio.current_time() + 3
        await slow_loop(events)


async def cancelled_after_break(events):
    async with beside_a_helper() as nursery:
        await anext(events)
        async for _ in events:
            break
        nursery.cancel_scope.cancel()
        await trio.sleep(1)


async def cancelled_after_its_helper(events):
    with trio.move_on_after(3):
        async with beside_a_helper() as nursery:
            await take(events, 2)
            nursery.cancel_scope.cancel()
        await trio.sleep(5)


async def cancelled_in_a_task_of_its_own(events):
    async with beside_a_helper() as nursery:
        await take(events, 2)
        nursery.start_soon(trio.sleep, 1)
        nursery.cancel_scope.cancel()


async def cancelled_in_a_started_worker(events):
    async def work(task_status):
        await take(events, 2)
        task_status.started()
        await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        await nursery.start(work)
        nursery.cancel_scope.cancel()


async def failed_beside_a_helper(events):
    with pytest.RaisesGroup(KeyError):
        async with beside_a_helper():
            await take(events, 2)
            raise KeyError


async def skipped_by_a_failed_helper(events):
    async def fail():
        await trio.sleep(1)
        raise KeyError

    with pytest.RaisesGroup(KeyError):
        async with beside_a_helper() as nursery:
            nursery.start_soon(fail)
            await take(events, 2)


@pytest.mark.parametrize(
    "body",
    [
        cancelled_in_a_worker,
        cancelled_in_the_block,
        cancelled_with_its_helper,
        cancelled_after_break,
        cancelled_after_its_helper,
        cancelled_in_a_task_of_its_own,
        cancelled_in_a_started_worker,
        failed_in_a_worker,
        failed_beside_a_helper,
        skipped_by_a_failed_helper,
    ],
)
async def test_auto_ack_leaves_out_an_unfinished_event(conn, body):
    async with conn.subscribe_persistent("jobs", "g", auto_ack=True) as events:
        await body(events)
    assert await remaining(conn) == set(range(1, JOBS))


async def break_then_cancel(events):
    async with beside_a_helper() as nursery:
        async for _ in events:
            await trio.sleep(1)
            break
        await trio.sleep(1)
        nursery.cancel_scope.cancel()


async def cancel_then_break(events):
    async with beside_a_helper() as nursery:
        async for _ in events.batches():
            nursery.cancel_scope.cancel()
            break


async def helper_with_helpers(events):
    async def helper():
        async with beside_a_helper():
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(helper)
        await anext(events)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()


async def worker_cancels_the_others(events):
    async def work():
        await anext(events)
        nursery.cancel_scope.cancel()

    async with beside_a_helper() as nursery:
        nursery.start_soon(work)
        await trio.sleep_forever()


async def cancelled_after_the_worker_ended(events):
    async with beside_a_helper() as nursery:
        nursery.start_soon(take, events, 1)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "body",
    [
        break_then_cancel,
        cancel_then_break,
        helper_with_helpers,
        worker_cancels_the_others,
        cancelled_after_the_worker_ended,
    ],
)
@pytest.mark.parametrize("blocks", [1, 2], ids=["acked by the next wait", "acked by the block's end"])
async def test_auto_ack_acks_finished_work_if_only_helpers_are_cancelled(conn, body, blocks):
    for _ in range(blocks):
        async with conn.subscribe_persistent("jobs", "g", auto_ack=True, in_flight=1) as events:
            for _ in range(2 // blocks):
                with trio.fail_after(5):
                    await body(events)
    assert len(await remaining(conn)) == JOBS - 2


@pytest.fixture
def _changed_trio(monkeypatch):
    """A Trio in which the private attributes have other names."""
    monkeypatch.setattr(auto_ack, "attrgetter", lambda name: attrgetter(f"{name}_renamed"))
    auto_ack.can_auto_ack.cache_clear()
    yield
    auto_ack.can_auto_ack.cache_clear()


@pytest.mark.usefixtures("_changed_trio")
async def test_auto_ack_warns_once_and_acks_nothing_if_it_cannot_see_cancellations(conn, caplog):
    for _ in range(2):
        async with conn.subscribe_persistent("jobs", "g", auto_ack=True) as events:
            await events.ack(await anext(events))
            await take(events, 3)
    assert len(await remaining(conn)) == JOBS - 2
    (warning,) = [record for record in caplog.records if "auto_ack" in record.message]
    assert warning.levelname == "WARNING"
    assert "call `await events.ack(event)`" in warning.message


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
