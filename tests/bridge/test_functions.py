"""Where a user's functions run, and what becomes of their results and errors."""

import asyncio
import threading
from contextlib import suppress
from contextvars import ContextVar, copy_context
from types import SimpleNamespace

import anyio
import pytest
import trio

from tests.support.accounts import TYPES, Account, Deposited, Overdrawn, deposit, evolve, withdraw
from tests.support.bridge_apis import (
    AIO,
    BLOCKING,
    PATIENCE,
    cancel,
    handled_by,
    in_face,
    in_thread,
    opened,
    rest_of_group,
    start,
    store_for,
    trio_threads,
    until,
    write,
)
from tests.support.helpers import new_events
from trio_extreme import (
    STOP,
    CheckpointError,
    ConnectionClosed,
    Credentials,
    InvalidArgument,
    MemoryCheckpoints,
    NewEvent,
    NotAuthenticated,
    Retry,
    Skip,
    SqliteCheckpoints,
    aio,
    blocking,
)
from trio_extreme.embedded import Node

pytestmark = pytest.mark.slow

tenant = ContextVar("tenant", default=None)


class Places(dict):
    """Notes where each function was called, and with which context."""

    def __init__(self, face):
        self.face = face

    def note(self, name):
        is_trio = threading.current_thread().name == "trio_extreme"
        self.setdefault(name, set()).add("trio" if is_trio else (self.face.place(), tenant.get()))

    def function(self, name, result=None):
        async def function(*_):
            self.note(name)
            return result

        return self.face.function(function)

    def plain(self, name, function):
        return lambda *args: self.note(name) or function(*args)


@pytest.fixture
def places(face):
    yield Places(face)
    tenant.set(None)


@in_face
async def test_the_functions_of_a_listener_run_at_the_caller(face, settings, places):
    class Store(face.module.Checkpoints):
        load, store = places.function("load"), places.function("store")

        @face.manager
        async def hold(self, name):  # noqa: ASYNC900 - a context manager
            places.note("hold")
            yield
            places.note("hold")

    async def caught_up():
        places.note("caught_up")
        await face.do(conn.append("people", new_events(1)))

    async with opened(face, settings) as conn:
        handle = places.function("handle", STOP)
        listener = face.module.Listener(conn, "people", handle, checkpoints=Store(), caught_up=face.function(caught_up))
        tenant.set("acme")
        await face.do(listener.run(task_status=SimpleNamespace(started=lambda: places.note("started"))))
    here = {(face.place(), "acme")}
    assert places == dict.fromkeys(["hold", "load", "started", "caught_up", "handle"], here)


@in_face
async def test_a_store_without_transactions_gets_each_checkpoint(face, settings, places):
    write(settings, 3)
    stored = []

    class Store(face.module.Checkpoints):
        load = places.function("load")

        @face.function
        async def store(self, name, checkpoint):
            places.note("store")
            stored.append(handled_by(checkpoint))

    async def handle(event):
        return STOP if event.number == 2 else None

    async with opened(face, settings) as conn:
        await face.do(face.module.Listener(conn, "people", face.function(handle), checkpoints=Store()).run())
    assert (stored, places["store"]) == ([1, 2], {(face.place(), None)})


@in_face
async def test_a_decision_runs_at_the_caller_and_the_state_is_built_in_trio(face, settings, places):
    def generator(account):
        places.note("generator")
        yield Deposited(3)

    async with opened(face, settings) as conn:
        functions = {"initial": places.plain("initial", Account), "evolve": places.plain("evolve", evolve)}
        accounts = face.module.Aggregates(conn, TYPES, **functions)
        tenant.set("acme")
        for decide in (places.plain("plain", deposit(1)), places.function("own", [Deposited(2)]), generator):
            decision = await face.do(accounts.decide("a", decide))
        assert decision.state.changes == [1, 2, 3]
        with pytest.raises(Overdrawn):
            await face.do(accounts.decide("a", withdraw(7)))
        await face.do(conn.append("people", (places.note("events") or event for event in new_events(1))))
    at_caller = dict.fromkeys(["plain", "own", "generator", "events"], {(face.place(), "acme")})  # noqa: RUF024
    assert places == {**at_caller, "initial": {"trio"}, "evolve": {"trio"}}


@in_face
async def test_a_fanout_and_a_group_call_at_the_caller(face, server, settings, places):
    write(settings, 1, group=True)

    async def gap():
        places.note("gap")
        await face.do(conn.append("people", new_events(1)))

    async def handle(event):
        places.note("group")
        group.stop()

    def miss_an_event():
        may_connect.clear()
        server.call(Node.cut_connections)
        with blocking.open_connection(settings) as other:
            other.append("news", new_events(2))
            other.update_metadata("news", max_count=1)
        may_connect.set()

    async def connect(host, port):
        while not may_connect.is_set():  # noqa: ASYNC110 - another thread sets it
            await trio.sleep(0.01)
        return await trio.open_tcp_stream(host, port)

    may_connect = threading.Event()
    may_connect.set()
    async with face.block(face.module.open_connection(settings, connect=connect)) as conn:
        tenant.set("acme")
        group = face.module.GroupListener(conn, "people", "group", face.function(handle))
        await face.do(group.run())
        fanout = face.module.FanoutListener(conn, "news", places.function("fanout", STOP), gap=face.function(gap))
        await face.do(fanout.run(task_status=SimpleNamespace(started=miss_an_event)))
    assert places == dict.fromkeys(["group", "gap", "fanout"], {(face.place(), "acme")})  # noqa: RUF024
    assert rest_of_group(settings) == ([1], [])


@in_face
async def test_a_transaction_stays_with_one_task_or_thread(face, settings):
    write(settings, 3)
    store, error = store_for(face), KeyError("mine")

    async def handle(event, db):
        await store.step("handle")
        db.rows.append(event.number)
        if event.number == 2:
            raise error

    async def clear(db):
        await store.step("clear")
        db.rows.clear()

    async with opened(face, settings) as conn:
        listener = face.module.Listener(conn, "people", face.function(handle), checkpoints=store)
        with pytest.raises(KeyError) as raised:
            await face.do(listener.run())
        assert (raised.value, store.rows, handled_by(store.checkpoint)) == (error, [0, 1], 2)
        steps, callers = zip(*[entry for entry in store.log if entry[0] != "load"], strict=True)
        assert steps == ("begin", "replace", "handle", "commit") * 2 + ("begin", "replace", "handle", "rollback")
        assert len(set(callers)) == 1

        store.log.clear()
        await face.do(listener.rebuild(face.function(clear)))
        assert store.rows == []
        assert len({caller for step, caller in store.log if step != "load"}) == 1


@in_face
async def test_the_transaction_of_a_library_store_has_the_face_too(face, settings, tmp_path):
    write(settings, 3)
    counts = []

    async def handle(event, db):
        assert isinstance(db, face.module.SqliteTransaction)
        await face.do(db.execute("create table if not exists people (number)"))
        await face.do(db.executemany("insert into people values (?)", ([event.number] for _ in range(2))))
        counts.extend(await face.do(db.fetchall("select count(*) from people")))
        return STOP if event.number == 2 else None

    async with opened(face, settings) as conn:
        store = SqliteCheckpoints(tmp_path / "people.db")
        await face.do(face.module.Listener(conn, "people", face.function(handle), checkpoints=store).run())
    assert counts == [(2,), (4,), (6,)]


@in_face
async def test_two_listeners_cannot_share_a_name_in_a_users_store(face, settings, places):
    store = store_for(face)
    async with opened(face, settings) as conn:
        first, second = (face.module.Listener(conn, "people", places.function(""), checkpoints=store) for _ in "12")
        running = await start(face, first)
        with pytest.raises(CheckpointError, match="another listener runs with it"):
            await face.do(second.run())
    with pytest.raises(ConnectionClosed):
        await face.join(running)


@in_face
async def test_handlers_by_type(face, settings, places):
    handlers = face.module.Handlers()
    handlers.on("first")(places.function("first"))
    handlers.on("last")(places.function("last", STOP))
    async with opened(face, settings) as conn:
        await face.do(conn.append("people", [NewEvent(name) for name in ("first", "other", "last")]))
        await face.do(face.module.Listener(conn, "people", handlers, checkpoints=MemoryCheckpoints()).run())
        assert places == dict.fromkeys(["first", "last"], {(face.place(), None)})  # noqa: RUF024
        events = [event async for event in face.each(conn.read_stream("people"))]
    # As in a user's own test.
    assert [await face.do(handlers(each)) for each in (events[0], events[1], events[2])] == [None, None, STOP]
    assert await face.do(handlers(events)) is STOP
    places.clear()
    assert (await face.do(handlers(events[::-1])), list(places)) == (STOP, ["last"])


@in_face
async def test_concurrent_handlers_run_at_the_same_time(face, settings, places):
    write(settings, 3)
    callers, tenants = set(), set()

    async def handle(event):
        callers.add(face.caller())
        tenants.add(tenant.get())
        await until(face, lambda: len(callers) == 3)
        return STOP

    async with opened(face, settings) as conn:
        key = places.plain("key", lambda event: event.number)
        options = {"checkpoints": MemoryCheckpoints(), "concurrency": 3, "key": key}
        tenant.set("acme")
        await face.do(face.module.Listener(conn, "people", face.function(handle), **options).run())
    assert (face.caller() in callers, tenants, places) == (False, {"acme"}, {"key": {"trio"}})


@in_face
async def test_a_handler_of_the_other_face_is_refused(face, settings):
    write(settings, 1)

    async def handle(event):
        pass

    store = MemoryCheckpoints()
    wrong, remedy = (lambda event: None, "async def") if face is AIO else (handle, "write def")
    async with opened(face, settings) as conn:
        with pytest.raises(InvalidArgument, match=remedy):
            await face.do(face.module.Listener(conn, "people", wrong, checkpoints=store).run())
    assert not store._texts


@in_face
async def test_a_handler_cannot_wait_for_its_own_end(face, settings):
    write(settings, 1)

    async def handle(event):
        await face.do(listener.pause())

    async with opened(face, settings) as conn:
        listener = face.module.Listener(conn, "people", face.function(handle), checkpoints=MemoryCheckpoints())
        with pytest.raises(RuntimeError, match="the handler cannot call it"):
            await face.do(listener.run())


@in_face
async def test_a_decision_cannot_wait_for_its_own_stream(face, settings):
    async def decide(account):
        await face.do(accounts.decide("b", deposit(1)))
        await face.do(accounts.decide("a", deposit(1)))

    async with opened(face, settings) as conn, face.fail_after(PATIENCE):
        accounts = face.module.Aggregates(conn, TYPES, initial=Account, evolve=evolve)
        with pytest.raises(RuntimeError, match="'a' cannot wait for itself"):
            await face.do(accounts.decide("a", face.function(decide)))


def test_a_function_in_the_trio_thread_cannot_block_on_the_connection(settings):
    with blocking.open_connection(settings) as conn:
        accounts = blocking.Aggregates(conn, TYPES, initial=conn.ping, evolve=evolve)
        with pytest.raises(RuntimeError, match="runs in its own thread"):
            accounts.load("a")


@in_face
async def test_an_exit_in_a_handler_is_raised_by_run_after_the_rollback(face, settings):
    write(settings, 1)
    store = store_for(face)

    async def handle(event, db):
        raise SystemExit(3)

    async with opened(face, settings) as conn:
        with pytest.raises(SystemExit):
            await face.do(face.module.Listener(conn, "people", face.function(handle), checkpoints=store).run())
        assert (store.log[-1][0], store.checkpoint) == ("rollback", None)
        await face.do(conn.ping())


@pytest.mark.parametrize("swallows", [False, True])
@in_face
async def test_a_cancelled_handler_has_not_finished(settings, swallows):
    write(settings, 2)
    store, log = MemoryCheckpoints(), []

    async def handle(event):
        try:
            log.append(event.number)
            await asyncio.sleep(PATIENCE * event.number)
        except asyncio.CancelledError:  # noqa: ASYNC103 - that is the test
            await conn.ping()  # noqa: ASYNC102 - no Trio
            log.append("cleaned up")
            if not swallows:
                raise

    async with aio.open_connection(settings) as conn:
        running = await start(AIO, aio.Listener(conn, "people", handle, checkpoints=store))
        await until(AIO, lambda: 1 in log)
        await cancel(running)
        assert (running.cancelled(), log, handled_by(store._texts["people"])) == (True, [0, 1, "cleaned up"], 1)


def test_a_cancelled_listener_does_not_begin_a_commit(settings):
    write(settings, 1)
    store = store_for(BLOCKING)
    with blocking.open_connection(settings) as conn, blocking.CancelScope() as scope:
        blocking.Listener(conn, "people", lambda event, db: scope.cancel(), checkpoints=store).run()
    assert [step for step, _ in store.log] == ["load", "begin", "replace", "rollback"]


@in_face
async def test_a_store_that_raises_the_cancellation_of_its_block_again_hides_no_error(settings):
    class Hold:
        async def __aenter__(self):
            pass

        async def __aexit__(self, kind, error, traceback):
            raise error

    class Store(type(store_for(AIO))):
        def hold(self, name):
            return Hold()

    async with aio.open_connection(settings) as conn:
        listening = await start(AIO, aio.Listener(conn, "people", asyncio.sleep, checkpoints=Store(), paused=True))
    with pytest.raises(ConnectionClosed):
        await listening


async def await_what_another_has_cancelled():
    lookup = asyncio.get_running_loop().create_future()
    lookup.cancel()
    await lookup


@in_face
async def test_a_stray_cancellation_is_a_failure_of_the_handler(settings):
    write(settings, 1)
    store, calls = MemoryCheckpoints(), []

    async def handle(event):
        calls.append(event.number)
        await await_what_another_has_cancelled()

    async with aio.open_connection(settings) as conn:
        listener = aio.Listener(conn, "people", handle, checkpoints=store, on_error=Retry(1, backoff=0.001))
        with pytest.raises(RuntimeError, match="raised CancelledError, although") as raised:
            await listener.run()
        assert isinstance(raised.value.__cause__, asyncio.CancelledError)
        assert (calls, listener.status.errors, store._texts) == ([0, 0], 2, {})


@in_face
async def test_a_stray_cancellation_is_a_failure_in_a_task_that_was_cancelled_long_ago(settings):
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    async with aio.open_connection(settings) as conn:
        accounts = aio.Aggregates(conn, TYPES, initial=Account, evolve=evolve)
        with pytest.raises(RuntimeError, match="raised CancelledError, although"):
            await accounts.decide("a", lambda _: await_what_another_has_cancelled())
    asyncio.current_task().uncancel()


def test_the_end_of_the_loop_is_no_failure_of_the_handler(settings):
    """`asyncio.run` cancels the handler's task and the listener's at once, in any order."""
    write(settings, 1)
    conn, store, tasks = aio.open_connection(settings), MemoryCheckpoints(), []

    async def handle(event):
        tasks.append(asyncio.current_task())
        await asyncio.sleep(PATIENCE)

    async def main():
        listener = aio.Listener(conn, "people", handle, checkpoints=store, on_error=Skip())
        async with conn:
            listening = await start(AIO, listener)
            await until(AIO, lambda: tasks)
            tasks[0].cancel()
            await cancel(listening)
        assert (listener.status.errors, store._texts) == (0, {})

    AIO.run(main())


@pytest.mark.parametrize("batch", [None, 10])
@in_face
async def test_each_call_of_a_handler_has_the_variables_of_the_caller_and_of_begin(face, settings, places, batch):
    write(settings, 3)
    session, handlers, seen = ContextVar("session"), face.module.Handlers(), []

    class Store(type(store_for(face))):
        @face.manager
        async def begin(self, name):  # noqa: ASYNC900 - a context manager
            async with face.block(super().begin(name)) as db:
                token = session.set(db)
                try:
                    yield db  # noqa: ASYNC119 - as above
                finally:
                    session.reset(token)

    @handlers.otherwise
    @face.function
    async def handle(event, db):
        await face.sleep(0)
        seen.append((tenant.get(), session.get() is db))
        tenant.set("ana")
        await face.do(conn.ping())
        assert tenant.get() == "ana"
        return STOP if event.number == 2 else None

    async with opened(face, settings) as conn:
        tenant.set("acme")
        session.set("the caller's")
        await face.do(face.module.Listener(conn, "people", handlers, checkpoints=Store(), batch=batch).run())
    assert (set(seen), tenant.get()) == ({("acme", True)}, "acme")


@in_face
async def test_a_task_group_of_anyio_can_start_a_listener(settings):
    async with aio.open_connection(settings) as conn, anyio.create_task_group() as group:
        await group.start(aio.Listener(conn, "people", asyncio.sleep, checkpoints=MemoryCheckpoints()).run)
        group.cancel_scope.cancel()


def test_an_error_of_started_ends_the_listener(face, settings):
    async def run():
        async with opened(face, settings) as conn, face.fail_after(5):
            listener = face.module.Listener(conn, "people", print, checkpoints=MemoryCheckpoints())
            await face.do(listener.run(task_status=SimpleNamespace(started=lambda: 1 / 0)))

    with pytest.raises(ZeroDivisionError):
        face.run(run())


def asking(settings, function):
    return settings.replace(username="", password="", get_credentials=function)


@in_face
async def test_credentials_are_fetched_outside_the_trio_thread(face, settings, places):
    function = places.function("get", Credentials("admin", "changeit"))
    async with opened(face, asking(settings, function)) as conn:
        await face.do(conn.append("$system", new_events(1)))
    [(place, _)] = places["get"]
    assert (place is face.place()) == (face is AIO)


@in_face
async def test_an_error_of_get_credentials_is_reported(face, settings):
    async def fail():
        raise KeyError

    with pytest.raises(NotAuthenticated, match="get_credentials raised KeyError"):
        async with opened(face, asking(settings, face.function(fail))):
            pass


def test_the_end_of_a_loop_during_get_credentials_harms_no_later_call(settings):
    calls = []

    async def get_credentials():
        calls.append(None)
        await asyncio.sleep(PATIENCE if len(calls) == 1 else 0)
        return Credentials("admin", "changeit")

    async def leave_early():
        task = asyncio.create_task(conn.ping())
        await until(AIO, lambda: calls and task)

    async def again():
        await until(AIO, lambda: not trio_threads())
        async with conn:
            await conn.ping()

    conn = aio.open_connection(asking(settings, get_credentials))
    asyncio.run(leave_early())
    AIO.run(again())


def test_a_blocking_load_does_not_wait_in_a_thread_that_has_the_context_as_its_docstring_says(settings):
    def count(_):
        loaded.append(in_thread(copy_context().run, accounts.load, "a").result(PATIENCE))
        return [Deposited(1)]

    loaded = []
    with blocking.open_connection(settings) as conn:
        accounts = blocking.Aggregates(conn, TYPES, initial=Account, evolve=evolve)
        accounts.decide("a", count)
    assert loaded == [(Account(), -1)]
