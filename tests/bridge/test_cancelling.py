"""Callers under asyncio are cancelled at random moments. The seed chooses ways and moments; threads add the rest."""

import asyncio
from contextlib import suppress
from random import Random

import anyio
import pytest

from tests.support.accounts import TYPES, Account, Deposited, evolve
from tests.support.bridge_apis import (
    AIO,
    cancel,
    handled_by,
    in_face,
    rest_of_group,
    store_for,
    trio_threads,
    until,
    wait_until,
    write,
)
from tests.support.helpers import assert_nothing_left, new_events
from trio_extreme import ANY, STOP, MemoryCheckpoints, NakAction, aio

COUNT = 40
NUMBERS = list(range(COUNT))
NO_RETRY_BY_TIME = {"group": True, "message_timeout": 600.0, "max_retry_count": 100_000}


class Chaos(Random):
    """Cancels work in all the ways that programs have."""

    def __init__(self, seed):
        super().__init__(seed)
        self.cancelled = 0
        # It follows the speed of the machine, so that some of the work gets done and some does not.
        self._longest = 0.004

    async def pause(self):
        await asyncio.sleep(self.choice([0, 0, self.random() * 0.001]))

    async def run(self, function, *args):
        """Cancel a call at some moment. Return whether it was done before."""
        ways = [self._timeout, self._scope, self._task, self._again, self._wait_for]
        returned = []

        async def work():
            returned.append(await function(*args))

        with suppress(TimeoutError):
            await self.choice(ways)(work, self.choice([0, 1, 1, 1, 1]) * self.random() * self._longest)
        self.cancelled += not returned
        self._longest *= 0.7 if returned else 1.08
        return bool(returned)

    async def finish(self, function, *args, **options):
        """Call a function again and again until it is done."""
        while not await self.run(function, *args, **options):
            pass

    async def _timeout(self, work, seconds):
        async with asyncio.timeout(seconds):
            await work()

    async def _scope(self, work, seconds):
        with anyio.move_on_after(seconds):
            await work()

    async def _wait_for(self, work, seconds):
        await asyncio.wait_for(work(), seconds)

    async def _task(self, work, seconds):
        task = asyncio.create_task(work())
        await asyncio.sleep(seconds)
        await cancel(task)

    async def _again(self, work, seconds):
        task = asyncio.create_task(work())
        await asyncio.sleep(seconds)
        while task.cancel():
            await self.pause()
        await cancel(task)


@pytest.fixture(params=[pytest.param(seed, marks=pytest.mark.long if seed else pytest.mark.slow) for seed in range(8)])
def chaos(request):
    chaos = Chaos(request.param)
    yield chaos
    assert chaos.cancelled


async def nothing_left(conn):
    # A page that was requested ahead is dropped when it arrives.
    await until(AIO, lambda: not conn.statistics().in_flight)
    assert_nothing_left(conn)


@in_face
async def test_opening_and_closing(settings, chaos):
    async def use():
        async with aio.open_connection(settings) as conn, aio.open_admin(settings) as admin:
            await conn.ping()
            await admin.user("ops")

    for _ in range(30):
        await chaos.run(use)
        await until(AIO, lambda: not trio_threads())


@in_face
async def test_calls_and_blocks(settings, chaos):
    write(settings, COUNT, **NO_RETRY_BY_TIME)

    async def read():
        async with conn.read_stream("people", page_size=15) as events:
            assert [event.number async for event in events] == NUMBERS

    async def enter(subscription):
        async with subscription:
            await chaos.pause()

    async def append():
        written.add((await conn.append("other", new_events(1))).last)

    async def transact():
        async with conn.transaction("pairs", expected=ANY) as transaction:
            for event in new_events(2):
                await transaction.write(event)

    async with aio.open_connection(settings) as conn:
        written = set()
        works = [
            read,
            append,
            conn.ping,
            lambda: enter(conn.subscribe("people")),
            lambda: enter(conn.subscribe_live("people")),
            lambda: enter(conn.subscribe_persistent("people", "group", on_error=NakAction.PARK)),
            *([] if settings.grpc else [transact]),
        ]
        for _ in range(80):
            await chaos.run(chaos.choice(works))
            await nothing_left(conn)
        assert written <= {event.number async for event in conn.read_stream("other", missing_ok=True)}
        assert len([event async for event in conn.read_stream("pairs", missing_ok=True)]) % 2 == 0
    assert rest_of_group(settings) == (NUMBERS, [])


@pytest.mark.parametrize("kind", ["subscribe", "subscribe_live", "read_stream"])
@in_face
async def test_no_event_is_lost_or_repeated(settings, chaos, kind):
    seen = []

    async def produce():
        for event in new_events(COUNT):
            await conn.append("people", event)

    async def consume():
        lists = events.pages() if kind == "read_stream" else events.batches()
        if chaos.random() < 0.3:
            seen.extend(event.number for event in await anext(lists))
            return
        async for event in events:
            seen.append(event.number)
            await chaos.pause()

    options = {} if kind == "subscribe_live" else {"page_size": 3}
    async with aio.open_connection(settings) as conn:
        async with getattr(conn, kind)("people", **options) as events:
            producer = asyncio.create_task(produce())
            if kind == "read_stream":
                await producer
            while len(seen) < COUNT:
                await chaos.run(consume)
            await producer
        await nothing_left(conn)
    assert seen == NUMBERS


@pytest.mark.parametrize("inside", [False, True], ids=["around_the_block", "inside_the_block"])
@in_face
async def test_a_group_acks_only_finished_events(settings, chaos, inside):
    write(settings, COUNT, **NO_RETRY_BY_TIME)
    finished = set()

    def subscribe():
        return conn.subscribe_persistent("people", "group", on_error=NakAction.PARK, in_flight=COUNT)

    async def consume(events):
        async for event in events:
            await chaos.pause()
            finished.add(event.number)
            await events.ack(event)
            if chaos.random() < 0.1:
                break

    async def consume_in_block():
        async with subscribe() as events:
            await consume(events)

    async with aio.open_connection(settings) as conn:
        # An event that was acked by mistake would be made up for by none of the later rounds.
        while len(finished) < COUNT * 0.6:
            if inside:
                async with subscribe() as events:
                    for _ in range(8):
                        await chaos.run(consume, events)
            else:
                await chaos.run(consume_in_block)
            await nothing_left(conn)
    rest, parked = rest_of_group(settings)
    assert (finished | set(rest), parked) == (set(NUMBERS), [])
    assert len(rest) < COUNT


@in_face
async def test_a_group_listener_acks_only_finished_events(settings, chaos):
    write(settings, COUNT, **NO_RETRY_BY_TIME)
    finished = set()

    async def handle(event):
        await chaos.pause()
        finished.add(event.number)

    async with aio.open_connection(settings) as conn:
        listener = aio.GroupListener(conn, "people", "group", handle, concurrency=3)
        while len(finished) < COUNT * 0.6:
            await chaos.run(listener.run)
            await nothing_left(conn)
    rest, parked = rest_of_group(settings)
    assert (finished | set(rest), parked) == (set(NUMBERS), [])


def transactional(conn, chaos, store):
    async def handle(event, db):
        if event.number == COUNT:
            return STOP
        await chaos.pause()
        db.rows.append(event.number)
        await chaos.pause()
        return None

    return aio.Listener(conn, "people", handle, checkpoints=store, page_size=7)


def assert_exact(store):
    assert (store.open, store.rows) == (0, NUMBERS[: handled_by(store.checkpoint)])


@in_face
async def test_a_transactional_listener_counts_each_event_once(settings, chaos):
    write(settings, COUNT + 1)
    store = store_for(AIO, delay=lambda: chaos.choice([0, 0, 0.0001]))
    async with aio.open_connection(settings) as conn:
        listener = transactional(conn, chaos, store)
        while not await chaos.run(listener.run):
            assert_exact(store)
            await nothing_left(conn)
            assert len(asyncio.all_tasks()) == 1
    assert store.rows == NUMBERS


@pytest.mark.parametrize("concurrency", [1, 4])
@in_face
async def test_a_checkpoint_never_passes_an_unfinished_event(settings, chaos, concurrency):
    write(settings, COUNT)
    store, finished = MemoryCheckpoints(), set()

    async def handle(event):
        await chaos.pause()
        finished.add(event.number)

    async with aio.open_connection(settings) as conn:
        listener = aio.Listener(conn, "people", handle, checkpoints=store, concurrency=concurrency)
        while len(finished) < COUNT:
            await chaos.run(listener.run)
            assert finished >= set(range(handled_by(store._texts.get("people"))))
            await nothing_left(conn)


@in_face
async def test_a_repeated_command_counts_once(settings, chaos):
    async def command(number):
        async def decide(account):
            await chaos.pause()
            return [Deposited(number)]

        await accounts.decide("a", decide, id=f"command-{number}")

    async with aio.open_connection(settings) as conn:
        accounts = aio.Aggregates(conn, TYPES, initial=Account, evolve=evolve, cache_size=chaos.choice([0, 10]))
        for number in range(10):
            await chaos.finish(command, number)
        await nothing_left(conn)
        assert (await accounts.load("a"))[0].changes == list(range(10))


def test_the_end_of_the_loop_with_tasks_that_still_run(settings, chaos):
    write(settings, COUNT + 1, **NO_RETRY_BY_TIME)
    store, finished, tasks = store_for(AIO, delay=lambda: chaos.choice([0, 0, 0.0001])), set(), []

    async def listen():
        async with aio.open_connection(settings) as conn:
            await transactional(conn, chaos, store).run()

    async def consume():
        async with (
            aio.open_connection(settings) as conn,
            conn.subscribe_persistent("people", "group") as events,
        ):
            async for event in events:
                await asyncio.sleep(0.002)
                finished.add(event.number)
                await events.ack(event)

    async def main(seconds):
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        tasks.extend(asyncio.create_task(each()) for each in (listen, consume))
        await asyncio.sleep(seconds)

    errors, longest = [], 0.005
    while len(store.rows) < COUNT / 2:
        asyncio.run(main(chaos.random() * longest))
        longest *= 1.1
        assert_exact(store)
        wait_until(lambda: not trio_threads())
    chaos.cancelled = sum(task.cancelled() for task in tasks)
    assert (errors, [task for task in tasks if not task.cancelled() and task.exception()]) == ([], [])
    assert finished | set(rest_of_group(settings)[0]) == {*NUMBERS, COUNT}
