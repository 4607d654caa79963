"""Programs that fork, exit or get Ctrl-C: `python -m tests.bridge.programs NAME URL`. They print only their result."""

import asyncio
import atexit
import ctypes
import gc
import json
import logging
import os
import signal
import sys
import threading
import time
import warnings
from contextlib import nullcontext, suppress
from random import Random
from unittest.mock import patch

import trio

from tests.support.accounts import TYPES, Account, Deposited, deposit, evolve
from tests.support.bridge_apis import BLOCKING, PATIENCE, handled_by, in_thread, store_for, trio_threads, wait_until
from tests.support.helpers import new_events
from tests.support.leaks import open_sockets
from trio_extreme import (
    ANY,
    STOP,
    ConnectionClosed,
    Credentials,
    FileCheckpoints,
    MemoryCheckpoints,
    Settings,
    SqliteCheckpoints,
    aio,
    blocking,
)
from trio_extreme.testing.threaded import serve_event_store


def in_child(function):
    """Fork, call a function in the child, and let that exit as programs do."""
    # Or the child would print again what the parent has buffered.
    sys.stdout.flush()
    with warnings.catch_warnings():
        # Python warns about any fork of a process with threads.
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if not child:
        signal.alarm(60)
        function()
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0


def connected_sockets():
    """Return the TCP sockets of this process."""
    with open("/proc/net/tcp") as table:  # noqa: PTH123
        inodes = {f"socket:[{line.split()[9]}]" for line in table}
    return open_sockets() & inodes


def refused(function, *args):
    try:
        function(*args)
    except ConnectionClosed as error:
        return "has forked" in str(error)
    return False


def fork(url):
    conn, admin = blocking.open_connection(url), blocking.open_admin(url)
    accounts = blocking.Aggregates(conn, TYPES, initial=Account, evolve=evolve, cache_size=10)
    listener = blocking.Listener(conn, "a", lambda _: STOP, checkpoints=MemoryCheckpoints())
    in_child(lambda: accounts.decide("a", deposit(1)))
    assert not trio_threads()

    def child():
        assert not connected_sockets()
        assert all(refused(next, each) for each in (events, group, reader))
        assert refused(group.ack, taken)
        if transaction:
            assert refused(transaction.write, new_events(1))
            assert refused(transaction.__exit__, None, None, None)
        gc.collect()
        accounts.decide("a", deposit(3))
        listener.run()
        assert admin.user("ops").login == "ops"
        assert len(connected_sockets()) >= 1
        conn.append("people", new_events(1))

    accounts.decide("a", deposit(2))
    admin.user("ops")
    changes, reader = conn.changes(), conn.read_stream("people")
    with (
        conn,
        conn.subscribe("people") as events,
        conn.subscribe_persistent("people", "group") as group,
        conn.transaction("t", expected=ANY) if url.startswith("tcp") else nullcontext() as transaction,
    ):
        assert (next(events).number, next(reader).number) == (0, 0)
        taken, sockets = next(group), connected_sockets()
        assert sockets
        for _ in range(2):
            in_child(child)
        # Without a call of its own, this child has nothing to close.
        in_child(conn.close)
        assert [next(events).number for _ in range(3)] == [1, 2, 3]
        assert (next(group).number, group.statistics().held) == (1, 2)
        assert connected_sockets() == sockets
        print(accounts.load("a")[0].changes)
    assert "Lost" not in [type(change).__name__ for change in changes]


def fork_without_hooks(url):
    """As uWSGI forks."""
    conn = blocking.open_connection(url)
    conn.append("people", new_events(1))
    with conn.subscribe("people") as events:
        next(events)
        # Trio's thread must not be waiting for Python's lock, which only the hooks would repair.
        time.sleep(0.1)
        child = ctypes.PyDLL(None).fork()
        if not child:
            signal.alarm(PATIENCE)
            assert refused(next, events)
            assert not connected_sockets()
            conn.append("people", new_events(1))
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        print(next(events).number, conn.statistics().reconnects)


def threads_after_opening(url):
    settings = Settings.from_url(url.replace("admin:changeit@", ""))
    conn = blocking.open_connection(settings.replace(get_credentials=lambda: Credentials("admin", "changeit")))
    conn.append("people", new_events(1))
    time.sleep(0.2)
    print(*sorted(thread.name for thread in threading.enumerate()))


def listen_after_a_fork_without_hooks(url, folder):
    """The parent's listeners leave idle threads in Trio's pool, which the child must not wake."""

    def listen(name):
        seen = []
        for store, handle, options in [
            (FileCheckpoints(f"{folder}/{name}.json"), seen.append, {}),
            (SqliteCheckpoints(f"{folder}/{name}.db"), lambda _, db: seen.extend(db.fetchall("SELECT 1")), {}),
            (MemoryCheckpoints(), seen.append, {"concurrency": 2}),
        ]:
            listener = blocking.Listener(conn, "people", handle, checkpoints=store, **options)
            with blocking.run_listeners(listener):
                listener.catch_up()
        print(f"{name}:{len(seen)}", flush=True)

    conn = blocking.open_connection(url)
    listen("parent")
    # No thread may be waiting for the GIL, which only the hooks would repair.
    time.sleep(0.5)
    child = ctypes.PyDLL(None).fork()
    if not child:
        signal.alarm(PATIENCE)
        # Python's list of waiting threads points into the stacks of the parent's, so new threads must not reuse those.
        threading.stack_size(32 * 2**20)
        listen("child")
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


def ack_in_children(url):
    """A child of `multiprocessing` ends without `atexit`."""

    def do_one_job():
        with conn.subscribe_persistent("people", "group", in_flight=1) as events:
            events.ack(next(events))
        os._exit(0)

    conn = blocking.open_connection(url)
    for _ in range(4):
        in_child(do_one_job)


def fork_asyncio(url):
    def stays_closed():
        with suppress(ConnectionClosed):
            print("it has opened again:", asyncio.run(conn.ping()))

    conn = aio.open_connection(url)
    asyncio.run(conn.append("other", new_events(1)))
    in_child(lambda: asyncio.run(conn.append("other", new_events(1))))
    print(asyncio.run(conn.last_number("other")))
    asyncio.run(conn.close())
    in_child(stays_closed)


def fork_while_busy(url):
    """Other threads are in the middle of calls, and may hold any lock."""
    conn, stop = blocking.open_connection(url), blocking.CancelScope()

    def append():
        with stop:
            while True:
                conn.append("busy", new_events(1))

    conn.ping()
    thread = threading.Thread(target=append)
    thread.start()
    for _ in range(3):
        in_child(lambda: (gc.collect(), conn.append("other", new_events(1))))
    stop.cancel()
    thread.join()
    print(conn.last_number("other"))


def close_at_exit(url):
    used, unused = blocking.open_connection(url), blocking.open_connection(url)
    used.ping()
    atexit.register(used.close)
    atexit.register(unused.close)


def open_at_exit(url):
    conn = blocking.open_connection(url)
    atexit.register(lambda: print(conn.append("people", new_events(1)).last))


def without_new_threads(url):
    conn = blocking.open_connection(url)
    with patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread")):
        try:
            conn.ping()
        except RuntimeError as error:
            print(error)
    print(conn.append("people", new_events(1)).last)


def crash_of_the_loop(url):
    """`trio.run` raises at once then, and its tasks never end."""

    def crash():
        trio.lowlevel.current_clock().deadline_to_sleep_time = lambda _: 1 / 0

    async def handle(event):
        conn._bound[0].thread.post(crash)
        await asyncio.sleep(10 * PATIENCE)

    async def main():
        await conn.append("people", new_events(1))
        try:
            await aio.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints()).run()
        except RuntimeError as error:
            print(type(error.__cause__).__name__, connected_sockets(), await conn.last_number("people"), flush=True)
        # Python would complain about each of the abandoned tasks.
        os._exit(0)

    logging.disable(logging.ERROR)
    gc.disable()
    conn = aio.open_connection(url)
    asyncio.run(main())


def frozen_date(url):
    """The node is in this process, as with the fixture `event_store_server`, so the date is frozen for it too."""
    from freezegun import freeze_time  # noqa: PLC0415 - it is slow to import

    def meet_a_rival(account):
        if not account.changes:
            conn.append("a", TYPES.encode(Deposited(1)))
        return [Deposited(2)]

    with serve_event_store() as server, blocking.open_connection(server.settings) as conn:
        with freeze_time("2040-01-01"):
            accounts = blocking.Aggregates(conn, TYPES, initial=Account, evolve=evolve)
            print(accounts.decide("a", meet_a_rival).state.changes)
            with blocking.move_on_after(0.01), conn.subscribe("silent") as events:
                next(events)
            server.call(lambda node: node.faults.delay(0.01))
            conn.ping()
        print(conn.statistics().reconnects)


class CtrlC:
    """Makes real signals arrive at random moments."""

    def __init__(self, seed):
        self.random, self.longest = Random(seed), 0.003
        signal.signal(signal.SIGINT, signal.default_int_handler)
        # A thread could send it only when it has Python's lock, so mostly while we wait.
        signal.signal(signal.SIGALRM, lambda *_: os.kill(os.getpid(), signal.SIGINT))
        # Python prints and drops a KeyboardInterrupt in a `__del__`. The timer then fires again.
        sys.unraisablehook = lambda it: it.exc_type is KeyboardInterrupt or sys.__unraisablehook__(it)
        # The signal can come between the creation of a coroutine and its start.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")

    def interrupt(self, function):
        """Call a function again and again, until the signal comes."""
        try:
            signal.setitimer(signal.ITIMER_REAL, 1e-6 + self.random.random() * self.longest, 3)
            while True:
                function()
        except KeyboardInterrupt:
            signal.setitimer(signal.ITIMER_REAL, 0)
        self.longest *= 1.02


def ctrl_c_while_following(url, seed, count):
    keyboard = CtrlC(int(seed))

    with blocking.open_connection(url) as conn:
        for is_by_lists in (False, True):
            with conn.subscribe("people", page_size=20 if is_by_lists else 500) as events:
                seen = []

                def follow(events=events, is_by_lists=is_by_lists):
                    nonlocal seen
                    # The body has no call, so Python cannot raise between getting an item and keeping it.
                    for item in events.batches() if is_by_lists else events:
                        seen += item if is_by_lists else [item]

                while len(seen) < int(count) / 2:
                    before = len(seen)
                    keyboard.interrupt(follow)
                    # Short enough to hit the loop while it has events, and long enough to get some.
                    keyboard.longest = 0.0001 if len(seen) > before else keyboard.longest * 1.5
            assert [event.number for event in seen] == list(range(len(seen)))
            # No lock has stayed with this thread.
            in_thread(conn.ping).result(PATIENCE)


def ctrl_c(url, seed, count):
    """Print the events of the group that were finished."""
    logging.disable(logging.WARNING)
    numbers, keyboard, finished = list(range(int(count))), CtrlC(int(seed)), set()

    def consume(events):
        for event in events:
            time.sleep(0.0003)  # Time for Ctrl-C to come in the middle of an event.
            finished.add(event.number)
            events.ack(event)

    def consume_in_block():
        with conn.subscribe_persistent("people", "group") as events:
            consume(events)

    def handle(event, db):
        db.rows.append(event.number)
        time.sleep(0.0003)  # Likewise in the middle of a transaction.

    with blocking.open_connection(url) as conn:
        for _ in range(20):
            keyboard.interrupt(lambda: conn.append("other", new_events(1)))
            wait_until(lambda: not conn.statistics().in_flight)

        store, keyboard.longest = store_for(BLOCKING), 0.003
        listener = blocking.Listener(conn, "people", handle, checkpoints=store)
        while store.rows != numbers:
            keyboard.interrupt(listener.run)
            assert store.rows == numbers[: handled_by(store.checkpoint)]
            assert not conn.statistics().subscriptions

        keyboard.longest = 0.003
        # Each interrupted event stays unacked, and counts as in flight.
        with conn.subscribe_persistent("people", "group", in_flight=len(numbers)) as events:
            while len(finished) < len(numbers) / 3:
                keyboard.interrupt(lambda: consume(events))
        while len(finished) < len(numbers) * 2 / 3:
            keyboard.interrupt(consume_in_block)
    wait_until(lambda: not trio_threads())
    assert not connected_sockets()
    print(json.dumps(sorted(finished)))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
