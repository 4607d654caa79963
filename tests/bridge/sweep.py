"""Sends real SIGINTs to a program of the asyncio or blocking API, one step of Trio's thread later each time.

`test_sweep.py` runs this in a process of its own, because a program that hangs here cannot be interrupted:
`python -m tests.bridge.sweep aio|blocking VERSION PROGRAM STRIDE`.
"""

import asyncio
import faulthandler
import signal
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from itertools import count
from unittest.mock import patch

import trio

from tests.support.bridge_apis import AIO, BLOCKING, PATIENCE, handled_by, opened, store_for, trio_threads, wait_until
from tests.support.helpers import new_events
from tests.support.leaks import open_sockets
from trio_extreme import START, STOP, PersistentSettings, blocking
from trio_extreme.testing import serve_event_store

NUMBERS = [0, 1, 2]
WAITS = {"_sleep", "wait", "join", "_wait_for_tstate_lock"}
"""The functions in which blocking code waits. `test_signals.py` interrupts the code between the waits."""


class Trial(trio.abc.Instrument):
    """One run of a program, with a stream and a persistent subscription of its own."""

    def __init__(self, face, settings, step):
        self.face = face
        self.settings = settings
        self.stream = f"people-{step}"
        self.store = store_for(face)
        self.handled = []
        self.is_disturbed = False
        self._steps = count(1)
        # Two of three trials get a second signal, during the cleanup after the first.
        self._targets = {step, step + step % 3 * 4}
        self._is_running = False
        self._loop = None

    def after_task_step(self, task):
        if next(self._steps) not in self._targets:
            return
        if self.face is AIO:
            # The last steps can come after the end of the loop.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._press_in_loop)
        else:
            wait_until(lambda: not self._is_running or is_main_thread_waiting())
            if self._is_running:
                self.is_disturbed = True
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        # The main thread reacts before the next step.
        time.sleep(0.003)

    def _press_in_loop(self):
        if self._is_running:
            self.is_disturbed = True
            signal.raise_signal(signal.SIGINT)

    async def _main(self, program):
        self._loop = self.face.place()
        self._is_running = True
        try:
            async with opened(self.face, self.settings) as conn:
                await program(self, conn)
        finally:
            self._is_running = False

    def run(self, program):
        run = asyncio.run if self.face is AIO else BLOCKING.run
        with patch("trio.run", partial(trio.run, instruments=[self])):
            try:
                run(self._main(program))
            except KeyboardInterrupt:
                assert self.is_disturbed
            else:
                assert not self.is_disturbed, "Ctrl-C was swallowed"

    async def work(self, conn, event, db=None):
        if db is not None:
            db.rows.append(event.number)
        await self.face.do(conn.ping())
        self.handled.append(event.number)

    def handler(self, conn, stop_at=NUMBERS[-1]):
        async def handle(event, db=None):
            await self.work(conn, event, db)
            return STOP if event.number == stop_at else None

        return self.face.function(handle)

    def check_data(self, conn):
        assert self.store.open == 0
        assert self.store.rows == NUMBERS[: handled_by(self.store.checkpoint)]
        assert set(self.store.rows) <= set(self.handled)
        missing = set(NUMBERS) - set(self.handled)
        # This times out if an unhandled event was acked.
        with blocking.fail_after(PATIENCE), conn.subscribe_persistent(self.stream, "group") as events:
            while missing:
                missing.discard(next(events).number)


def is_main_thread_waiting():
    def look():
        frame = sys._current_frames()[threading.main_thread().ident]
        return frame.f_code.co_name, frame.f_lasti

    before = look()
    # A thread that only passes through such a function has moved on by then.
    time.sleep(0.002)
    return before[0] in WAITS and look() == before


async def subscribe_persistent(trial, conn):
    face = trial.face
    async with face.block(conn.subscribe_persistent(trial.stream, "group")) as events:
        for _ in NUMBERS:
            event = await face.next(events)
            await trial.work(conn, event)
            await face.do(events.ack(event))


async def listener(trial, conn):
    each = trial.face.module.Listener(conn, trial.stream, trial.handler(conn), checkpoints=trial.store)
    await trial.face.do(each.run())


async def group_listener(trial, conn):
    await trial.face.do(trial.face.module.GroupListener(conn, trial.stream, "group", trial.handler(conn)).run())


async def run_listeners(trial, conn):
    face = trial.face
    each = face.module.Listener(conn, trial.stream, trial.handler(conn, stop_at=None), checkpoints=trial.store)
    async with face.block(face.module.run_listeners(each)):
        await face.do(each.catch_up())


PROGRAMS = {each.__name__: each for each in (subscribe_persistent, listener, group_listener, run_listeners)}


def sweep(face, settings, program, stride):
    sockets = open_sockets()
    for step in count(1, stride):
        print("step", step, flush=True)  # For the report of a failure
        faulthandler.dump_traceback_later(2 * PATIENCE, exit=True)
        trial = Trial(face, settings, step)
        with blocking.open_connection(settings) as conn:
            conn.append(trial.stream, new_events(len(NUMBERS)))
            conn.create_persistent(trial.stream, "group", PersistentSettings(start_from=START))
        trial.run(program)
        wait_until(lambda: not trio_threads() and open_sockets() <= sockets)
        with blocking.open_connection(settings) as conn:
            trial.check_data(conn)
        if not trial.is_disturbed:
            assert step > 1, "the program was never disturbed"
            return


def main(api, version, name, stride):
    # Background jobs of a shell start with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with serve_event_store(version=version) as server:
        sweep(AIO if api == "aio" else BLOCKING, server.settings, PROGRAMS[name], int(stride))


if __name__ == "__main__":
    main(*sys.argv[1:])
