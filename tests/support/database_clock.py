"""Mock time with a real PostgreSQL. Trio's autojump would pass the answers of the database."""

import time
from contextlib import asynccontextmanager
from math import inf

import trio
import trio.testing

from trio_extreme.checkpoints.drivers import jobs
from trio_extreme.checkpoints.drivers.psycopg import driver as psycopg

_PAUSE = 0.0001


@asynccontextmanager
async def jumping_between_statements(clock, monkeypatch):
    """Move a `MockClock` to the next deadline whenever all tasks are blocked, and none waits for the database."""
    answers = []
    start_job = jobs.Job.__init__
    until_readable = psycopg.Connection.until_readable

    def note_job(job, *arguments):
        start_job(job, *arguments)
        answers.append(job.done)

    async def note_statement(connection):
        answers.append(answer := trio.Event())
        try:
            await until_readable(connection)
        finally:
            answer.set()

    async def jump():
        while True:
            await trio.testing.wait_all_tasks_blocked()
            answers[:] = [answer for answer in answers if not answer.is_set()]
            seconds = trio.lowlevel.current_statistics().seconds_to_next_deadline
            if answers or seconds == inf:
                time.sleep(_PAUSE)  # noqa: ASYNC251 - Trio's clock stands still, and the threads need the GIL
            else:
                clock.jump(max(0, seconds))

    monkeypatch.setattr(jobs.Job, "__init__", note_job)
    monkeypatch.setattr(psycopg.Connection, "until_readable", note_statement)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(jump)
        yield
        nursery.cancel_scope.cancel()
