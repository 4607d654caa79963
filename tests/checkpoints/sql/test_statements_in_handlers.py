"""Under `aio` and `blocking`, a batch needs one switch to the caller's thread, and statements run there if they can."""

import asyncio
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

import psycopg
import pytest
import trio
from psycopg.adapt import Dumper

from tests.support.bridge_apis import AIO, until
from tests.support.own_stores import in_shops, shop
from tests.support.postgres import query
from trio_extreme import STOP, CheckpointError, EventTypes, NewEvent, Park, Skip, blocking
from trio_extreme.bridge.calls import Callback
from trio_extreme.checkpoints.sql.loan import Loan

__all__ = ["shop"]

FACES = ["aio", "blocking"]
TRIO_THREAD = "trio_extreme"
SLEEPING = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"

in_postgres = in_shops(FACES, ["postgres"])


class Thread:
    """A parameter whose value is the identifier of the thread that sends it."""

    def __conform__(self, protocol):
        return str(threading.get_ident())


class ThreadDumper(Dumper):
    def dump(self, obj):
        return str(threading.get_ident()).encode()


async def runs_here(shop, db):
    """Return whether a statement runs in the current thread."""
    if shop.is_postgres:
        await shop.face.do(db.run(lambda connection: connection.adapters.register_dumper(Thread, ThreadDumper)))
    await shop.face.do(db.execute("SELECT 1"))
    rows = await shop.face.do(db.fetchall(shop.sql("SELECT %s"), [Thread()]))
    return rows == [(str(threading.get_ident()),)]


@in_shops(FACES)
async def test_a_statement_runs_where_the_handler_is_unless_it_would_block_the_loop(shop):
    async def handle(event, db):
        found.append(await runs_here(shop, db))

    found = []
    await shop.handle_all(1, handle, store=shop.store(**({"timeout": 600} if shop.is_postgres else {})))
    assert found == [shop.is_postgres or shop.face is not AIO]


@in_shops(["blocking"], ["sqlite"])
async def test_sqlite_stays_out_of_the_main_thread_and_uses_a_given_run_sync(shop):
    async def handle(event, db):
        found.append(await runs_here(shop, db))
        return STOP if threading.current_thread() is threading.main_thread() else None

    found = []
    await shop.handle_all(1, handle, store=shop.store(run_sync=trio.to_thread.run_sync))
    await shop.run_to_end(1, handle)
    assert found == [False, False]


@in_shops(FACES)
async def test_a_batch_needs_one_thread_switch(shop, monkeypatch):
    async def count_switch(callback):
        switches.append(callback)
        return await wait(callback)

    async def handle(event, db):
        db.defer(shop.insert, [event.number])

    switches = []
    wait = Callback.wait
    monkeypatch.setattr(Callback, "wait", count_switch)
    await shop.handle_all(20, handle, batch=500)
    assert (shop.model.rows(), len(switches)) == (list(range(20)), 1)


@in_shops(["aio"], ["sqlite"])
async def test_handlers_that_never_wait_let_other_tasks_run(shop):
    async def handle(event, db):
        asyncio.get_running_loop().call_soon(turns.append, event.number)
        time.sleep(0.01)  # noqa: ASYNC251 - it stands for a computation
        seen.append(len(turns))

    turns = []
    seen = []
    await shop.handle_all(5, handle, batch=500)
    assert seen == [0, 1, 2, 3, 4]


@in_shops(["blocking"], ["postgres"])
async def test_the_batches_of_partitions_run_concurrently(shop):
    async def handle(event, db):
        if event.number in first:
            barrier.wait()
        db.defer(shop.insert, [event.number])

    def key(event):
        # These two keys are in different partitions.
        return "cd"[event.number % 2]

    first = {0, 1}
    barrier = threading.Barrier(2, timeout=10)
    await shop.handle_all(8, handle, batch=500, partitions=16, concurrency=2, key=key)
    assert shop.model.rows() == list(range(8))


@dataclass
class Placed:
    item: str


@in_shops(FACES, ["sqlite"])
async def test_upcasters_stay_in_the_trio_thread_and_a_bad_event_fails_in_its_turn(shop):
    def upcast(data):
        threads.add(threading.current_thread().name)
        return data

    async def handle(event, db):
        db.defer(shop.note, [event.body.item])

    threads = set()
    types = EventTypes(ignore=["Ignored"])
    types.add(Placed, older={"Ordered": upcast})
    handlers = shop.face.module.Handlers(types)
    handlers.on(Placed)(shop.face.function(handle))
    bodies = [{"item": "tea"}, {"item": "jam"}, {}, {"item": "oil"}]
    written = shop.append([NewEvent("Ignored"), *(NewEvent.json("Ordered", body) for body in bodies)])
    async with shop.running(handlers, batch=500, on_error=Park("parked")) as listener:
        await shop.face.do(listener.reached(written))
    assert (shop.notes(), shop.parked(), threads) == (["tea", "jam", "oil"], [3], {TRIO_THREAD})


@in_shops(FACES, ["sqlite"])
async def test_an_upcaster_sees_what_earlier_handlers_have_done(shop):
    def upcast(data):
        assert threading.current_thread().name == TRIO_THREAD
        return {"item": f"after {handled[-1]}"}

    async def handle(event, db):
        handled.append(event.body.item)

    handled = []
    types = EventTypes()
    types.add(Placed, older={"Ordered": upcast})
    handlers = shop.face.module.Handlers(types)
    handlers.on(Placed)(shop.face.function(handle))
    events = [types.encode(Placed("tea")), NewEvent("Ordered"), NewEvent("Ordered"), types.encode(Placed("jam"))]
    written = shop.append(events)
    async with shop.running(handlers, batch=500) as listener:
        await shop.face.do(listener.reached(written))
    assert handled == ["tea", "after tea", "after after tea", "jam"]


@in_shops(FACES, ["sqlite"])
async def test_bodies_are_validated_in_the_trio_thread(shop):
    @dataclass
    class Checked:
        item: str

        def __post_init__(self):
            threads.append(threading.current_thread().name)

    async def handle(event, db):
        db.defer(shop.note, [event.body.item])

    threads = []
    handlers = shop.face.module.Handlers()
    handlers.on(Checked)(shop.face.function(handle))
    bodies = [{"item": "tea"}, {"item": "jam"}, {}, {"item": "oil"}]
    written = shop.append([NewEvent.json("Checked", body) for body in bodies])
    async with shop.running(handlers, batch=500, on_error=Park("parked")) as listener:
        await shop.face.do(listener.reached(written))
    assert (shop.notes(), shop.parked(), set(threads)) == (["tea", "jam", "oil"], [2], {TRIO_THREAD})


@in_shops(FACES, ["sqlite"])
async def test_a_function_that_a_handler_registers_gets_the_rest_of_the_batch(shop):
    async def enable(event, db):
        handlers.on("Used")(shop.face.function(use))

    async def use(event, db):
        used.append(event.number)

    used = []
    handlers = shop.face.module.Handlers()
    handlers.on("Enabled")(shop.face.function(enable))
    written = shop.append([NewEvent(name) for name in ("Used", "Enabled", "Used", "Used")])
    async with shop.running(handlers, batch=500) as listener:
        await shop.face.do(listener.reached(written))
    assert used == [2, 3]


@in_shops(["aio"], ["sqlite"])
async def test_a_batch_without_functions_needs_no_thread_switch(shop, monkeypatch):
    monkeypatch.delattr(Callback, "wait")
    written = shop.append(3)
    async with shop.running(shop.face.module.Handlers(), batch=500) as listener:
        await listener.reached(written)
        assert (listener.status.handled, listener.status.errors) == (3, 0)


@in_shops(FACES, ["sqlite"])
async def test_an_overridden_decode_sees_what_earlier_handlers_have_done(shop):
    class Counting(EventTypes):
        def decode(self, event):
            return Placed(f"{len(handled)} in {threading.current_thread().name}")

    async def handle(event, db):
        handled.append(event.body.item)

    handled = []
    handlers = shop.face.module.Handlers(Counting(Placed))
    handlers.on(Placed)(shop.face.function(handle))
    written = shop.append([NewEvent("Placed") for _ in range(3)])
    async with shop.running(handlers, batch=500) as listener:
        await shop.face.do(listener.reached(written))
    assert handled == [f"{count} in {TRIO_THREAD}" for count in range(3)]


@in_postgres
async def test_large_parameters_and_results_and_slow_statements_arrive_whole(shop):
    async def handle(event, db):
        await shop.face.do(db.execute("SELECT 1"))
        found.append(await shop.face.do(db.fetchall("SELECT length(%s)", ["x" * 20_000_000])))
        found.append(await shop.face.do(db.fetchall("SELECT generate_series(1, 5000)")))
        found.append(await shop.face.do(db.fetchall("SELECT 1 FROM pg_sleep(0.1)")))

    found = []
    await shop.handle_all(1, handle)
    assert found == [[(20_000_000,)], [(number,) for number in range(1, 5001)], [(1,)]]


@pytest.mark.parametrize("seconds", [0.002, 0.1])
@in_postgres
async def test_a_timeout_cancels_the_statement_and_a_savepoint_recovers(shop, seconds):
    async def handle(event, db):
        await shop.face.do(db.execute("SAVEPOINT before"))
        with pytest.raises(TimeoutError):
            async with shop.face.fail_after(seconds):
                await shop.face.do(db.execute("SELECT pg_sleep(100)"))
        assert query(shop.model.dsn, SLEEPING) == []
        await shop.face.do(db.execute("ROLLBACK TO before"))
        await shop.face.do(db.execute(shop.insert, [event.number]))

    await shop.handle_all(2, handle, batch=500)
    assert shop.model.rows() == [0, 1]


@in_shops(["blocking"])
async def test_no_statement_begins_in_a_cancelled_scope(shop):
    async def handle(event, db):
        db.execute(shop.insert, [0])
        with blocking.move_on_after(0) as scope:
            db.execute(shop.insert, [1])
        assert scope.cancelled_caught

    await shop.handle_all(1, handle)
    assert shop.model.rows() == [0]


@in_postgres
async def test_cancelling_the_listener_cancels_its_statement(shop):
    async def handle(event, db):
        await shop.face.do(db.execute(shop.insert, [event.number]))
        await shop.face.do(db.execute("SELECT pg_sleep(100)"))

    shop.append(2)
    async with shop.running(shop.handlers(handle), batch=500):
        await until(shop.face, lambda: query(shop.model.dsn, SLEEPING))
    assert (query(shop.model.dsn, SLEEPING), shop.model.rows()) == ([], [])


@in_postgres
async def test_statements_and_heartbeats_take_turns(shop):
    async def handle(event, db):
        calls.append(event)
        end = time.monotonic() + 0.8
        number = 0
        while time.monotonic() < end:
            number += 1
            assert await shop.face.do(db.fetchall("SELECT %s", [number])) == [(number,)]
        await shop.face.do(db.execute("SELECT pg_sleep(0.6)"))
        # Only heartbeats keep the session alive meanwhile.
        await shop.face.sleep(1.3)
        await shop.face.do(db.execute(shop.insert, [0]))

    calls = []
    await shop.handle_all(1, handle, store=shop.store(timeout=1))
    assert (shop.model.rows(), len(calls)) == ([0], 1)


@pytest.mark.parametrize("fault", ["pg_terminate_backend(pg_backend_pid())", "pg_cancel_backend(pg_backend_pid())"])
@in_postgres
async def test_a_transient_failure_is_retried_even_if_the_handler_catches_it(shop, fault):
    async def handle(event, db):
        await shop.face.do(db.execute(shop.insert, [event.number]))
        if faults:
            with suppress(Exception):
                await shop.face.do(db.execute(f"SELECT {faults.pop()}, pg_sleep(10)"))

    faults = [fault]
    await shop.handle_all(1, handle, on_error=Skip())
    assert shop.model.rows() == [0]


@in_postgres
async def test_a_hidden_commit_is_noticed(shop):
    async def handle(event, db):
        await shop.face.do(db.execute("SELECT 1"))
        await shop.face.do(db.execute("SELECT 1; COMMIT"))
        await shop.face.do(db.execute(shop.insert, [0]))

    with pytest.raises(CheckpointError, match="ended its transaction"):
        await shop.run_to_end(1, handle, on_error=Skip())
    assert shop.model.rows() == []


@pytest.mark.slow
@in_shops(FACES)
async def test_the_tasks_or_threads_of_a_handler_take_turns(shop):
    async def count(db, first):
        for number in range(first, first + 100):
            assert await shop.face.do(db.fetchall(shop.sql("SELECT %s"), [number])) == [(number,)]
            assert await shop.face.do(db.execute(shop.insert, [number])) == 1

    async def handle(event, db):
        others = [shop.face.start(count(db, first)) for first in (100, 200)]
        await count(db, 0)
        for other in others:
            await shop.face.join(other)

    await shop.handle_all(1, handle)
    assert shop.model.rows() == list(range(300))


@in_shops(["blocking"], ["sqlite"])
async def test_another_thread_waits_for_the_statement_of_the_handler(shop):
    def wait_for_other():
        others.append(shop.face.start(note(kept[0])))
        # The other thread would overtake this statement meanwhile, if it could.
        time.sleep(0.1)
        log.append("handler")
        return 0

    async def note(db):
        db.run(lambda _: log.append("other"))

    async def handle(event, db):
        kept.append(db)
        db.run(lambda connection: connection.create_function("wait_for_other", 0, wait_for_other))
        db.execute("SELECT wait_for_other()")
        await shop.face.join(others[0])

    kept = []
    others = []
    log = []
    await shop.handle_all(1, handle)
    assert log == ["handler", "other"]


@in_shops(["aio"], ["postgres"])
async def test_a_statement_does_not_overtake_that_of_a_task(shop):
    async def handle(event, db):
        for number in range(0, 100, 2):
            task = asyncio.create_task(db.execute(shop.note, [str(number)]))
            await asyncio.sleep(0)
            await db.execute(shop.note, [str(number + 1)])
            await task

    await shop.handle_all(1, handle)
    assert shop.notes() == list(map(str, range(100)))


@in_shops(["aio"], ["postgres"])
async def test_a_task_that_times_out_behind_the_handler_does_not_cancel_its_statement(shop):
    async def give_up(db):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await db.execute(shop.insert, [1])

    async def handle(event, db):
        await db.execute("SELECT 1")
        task = asyncio.create_task(give_up(db))
        await db.execute("INSERT INTO seen SELECT 0 FROM pg_sleep(0.3)")
        await task

    status = await shop.handle_all(1, handle)
    assert (shop.model.rows(), status.errors) == ([0], 0)


@in_shops(["aio"], ["postgres"])
async def test_a_loop_that_cannot_watch_sockets_works(shop, monkeypatch):
    def unsupported(*_):
        """Behave like the default loop of Windows."""
        raise NotImplementedError

    async def handle(event, db):
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.get_running_loop(), "add_reader", unsupported)
            patch.setattr(asyncio.get_running_loop(), "remove_reader", unsupported)
            await db.execute(shop.insert, [0])
            assert await db.fetchall("SELECT number FROM seen") == [(0,)]
            with pytest.raises(psycopg.errors.UniqueViolation):
                await db.execute(shop.insert, [0])
        return STOP

    await shop.run_to_end(1, handle)


async def test_a_connection_is_not_lent_while_a_task_of_the_store_uses_it():
    loan = Loan()
    lock = trio.Lock()
    async with lock:
        assert (loan.try_begin(lock), loan.is_lent) == (False, False)
    assert (loan.try_begin(lock), loan.is_lent) == (True, True)
