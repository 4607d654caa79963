"""Trio's thread keeps the order of calls, and leaves no caller waiting if it cannot start or crashes."""

import asyncio
import errno
import select
import threading
from functools import partial
from queue import SimpleQueue

import pytest
import trio

from tests.support.accounts import TYPES, Account, deposit, evolve, withdraw
from tests.support.bridge_apis import PATIENCE, in_face, opened, start, trio_threads, until, wait_until, write
from tests.support.helpers import new_events
from tests.support.systems import WINDOWS
from trio_extreme import ANY, MemoryCheckpoints, NewEvent, aio
from trio_extreme.bridge.thread import State, TrioThread

ROUNDS = 8
"""Trio starts tasks forwards or backwards, at random."""


# --- order


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@in_face
async def test_calls_take_effect_in_their_order(settings):
    async with aio.open_connection(settings) as conn:
        accounts = aio.Aggregates(conn, TYPES, initial=Account, evolve=evolve)
        for number in range(ROUNDS):
            stream = f"account-{number}"
            calls = accounts.load(stream), accounts.decide(stream, deposit(9)), accounts.decide(stream, withdraw(9))
            assert (await asyncio.gather(*calls))[-1].state.balance == 0

            log = f"log-{number}"
            appends = [conn.append(log, NewEvent(name)) for name in "ABC"]
            await asyncio.gather(appends[0], conn.delete_stream(log, expected=ANY), *appends[1:])
            assert [event.type async for event in conn.read_stream(log)] == ["B", "C"]


@pytest.mark.slow
@in_face
async def test_calls_that_wait_for_the_opening_keep_their_order(settings):
    async def append_later(stream, turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        order.append(turns)
        return turns, (await conn.append(stream, new_events(1))).last

    for number in range(ROUNDS):
        conn, order = aio.open_connection(settings), []
        results = dict(await asyncio.gather(*(append_later(f"log-{number}", turns**2) for turns in range(30))))
        await conn.close()
        assert [results[turns] for turns in order] == list(range(30))


def test_posts_are_called_in_order_while_the_thread_ends_and_starts_again():
    thread, called = TrioThread(), SimpleQueue()
    for number in range(300):
        thread.post(partial(called.put, number))
        if number % 3 == 0:
            assert [called.get(timeout=PATIENCE) for _ in range(min(number + 1, 3))][-1] == number
    wait_until(lambda: thread.state is State.ABSENT and not trio_threads())


def test_more_posts_than_a_socket_holds_are_called_in_order():
    thread, held, released, called = TrioThread(), threading.Event(), threading.Event(), SimpleQueue()
    thread.post(lambda: (held.set(), released.wait(PATIENCE)))
    assert held.wait(PATIENCE)
    for number in range(10_000):
        thread.post(partial(called.put, number))
    released.set()
    assert [called.get(timeout=PATIENCE) for _ in range(10_000)] == list(range(10_000))
    wait_until(lambda: not trio_threads())


# --- failures


def no_descriptors(*_):
    raise OSError(errno.EMFILE, "Too many open files")


@in_face
async def test_each_caller_learns_why_trio_cannot_start_and_the_next_tries_again(face, settings, monkeypatch):
    conn = face.module.open_connection(settings)

    async def ping():
        with pytest.raises(RuntimeError, match=r"could not start: OSError.*Too many open files") as raised:
            await face.do(conn.ping())
        assert raised.value.__cause__.errno == errno.EMFILE

    with monkeypatch.context() as patch:
        patch.setattr("trio_extreme.bridge.thread.RealClock", no_descriptors)
        for task in [face.start(ping()) for _ in range(4)]:
            await face.join(task)
        with pytest.raises(RuntimeError, match="could not start"):
            await face.enter(conn)
        await face.do(face.module.open_connection(settings).close())
    await face.do(conn.ping())
    await face.do(conn.close())


@pytest.mark.skipif(WINDOWS, reason="Trio needs neither epoll nor kqueue on Windows")
@in_face
async def test_without_epoll_the_error_names_the_workers_that_work(face, monkeypatch):
    for name in ("epoll", "kqueue"):
        monkeypatch.delattr(select, name, raising=False)
    conn = face.module.open_connection("tcp://127.0.0.1", connect=pytest.fail)
    with pytest.raises(RuntimeError, match=r"gevent and eventlet .* gunicorn's sync or gthread"):
        await face.do(conn.ping())
    await face.do(conn.close())


@in_face
async def test_an_exit_in_the_thread_fails_the_opening(face):
    async def connect(host, port):
        raise SystemExit(3)

    with pytest.raises(RuntimeError, match=r"has crashed with .*SystemExit"):
        await face.do(face.module.open_connection("tcp://127.0.0.1", connect=connect).ping())
    assert trio_threads() == []


def crash_a_system_task():
    trio.lowlevel.current_trio_token().run_sync_soon(lambda: 1 / 0)


@pytest.mark.slow
@in_face
async def test_a_crash_fails_the_calls_that_wait_and_the_next_opens_again(face, event_store_server, caplog):
    settings, store, handling = event_store_server.settings, MemoryCheckpoints(), []
    write(settings, 1)

    async def handle(event):
        async with face.block(other.subscribe("silent")) as silent:
            handling.append(event)
            await face.next(silent)

    async with opened(face, settings) as other:
        conn = face.module.open_connection(settings)
        events = await face.enter(conn.subscribe("silent"))
        listener = face.module.Listener(conn, "people", face.function(handle), checkpoints=store)
        calls = [face.start(face.next(events)), await start(face, listener)]
        await until(face, lambda: handling)
        conn._bound[0].thread.post(crash_a_system_task)
        for call in calls:
            with pytest.raises(RuntimeError, match="has crashed with TrioInternalError"):
                await face.join(call)
        with pytest.raises(RuntimeError, match="has crashed"):
            await face.next(events)
        assert ("the connection's thread has crashed" in caplog.text, store._texts) == (True, {})
        assert await face.do(conn.last_number("people")) == 0
        await face.do(conn.close())


@in_face
async def test_the_end_of_a_block_reports_a_crash(face, event_store_server):
    with pytest.raises(RuntimeError, match="has crashed"):  # noqa: PT012 - the block is the test
        async with opened(face, event_store_server.settings) as conn:
            conn._bound[0].thread.post(crash_a_system_task)
            await until(face, lambda: not trio_threads())
