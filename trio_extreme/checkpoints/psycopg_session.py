"""The session of `PostgresCheckpoints`. It runs a handler's single statements without a thread.

Changing threads twice costs more than a short statement. So Trio takes the steps of a private generator of psycopg. If
a version lacks that, each statement gets a thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from selectors import EVENT_READ
from typing import Any, TypeAlias, TypeVar, cast

import psycopg
import trio
from psycopg.rows import tuple_row

from trio_extreme.checkpoints.drivers import Status
from trio_extreme.checkpoints.jobs import Job
from trio_extreme.checkpoints.postgres_connection import Connection
from trio_extreme.checkpoints.postgres_session import PostgresSession
from trio_extreme.checkpoints.sql import State, Statement

logger = logging.getLogger("trio_extreme.listeners")

T = TypeVar("T")
_Steps: TypeAlias = Generator[int, int, None]
"""The steps of a statement. They yield the events of `selectors` to wait for, and get those that happened."""

_MANY_ROWS = 1000
"""A larger result is converted in a thread, so that other tasks can run."""


class PsycopgSession(PostgresSession):
    """Runs the statements that a handler gives to its `PostgresTransaction`."""

    connection: Connection
    #: The SQL that runs whenever the store connects.
    setup = ""
    _handlers_cursor: psycopg.Cursor[Any] | None = None

    async def _run_in_transaction(self, function: Callable[[Any], T]) -> T:
        await self._take_turn()
        try:
            if not isinstance(function, Statement):
                # The function may change the connection's adapters or factories, which a cursor copies.
                self._handlers_cursor = None
            elif self._state is State.BEGUN:
                cursor = self._handlers_cursor = self._handlers_cursor or self.connection.driver.cursor()
                status = await self._try_execute(cursor, function.sql, function.parameters)
                if status is not None:
                    self._refuse_ended(status)
                    if cursor.rowcount <= _MANY_ROWS:
                        return cast("T", function.read(cursor))
                    self._handlers_cursor = None
                    return cast("T", await self.connection.run(function.read, cursor))
            return await self.connection.run(self._begin_and_call, function)
        except Exception as error:
            # A function may raise an error of its own from that of its statement.
            is_wrapped = not isinstance(error, psycopg.Error) and isinstance(error.__cause__, psycopg.Error)
            self.note_error(error.__cause__ if is_wrapped and error.__cause__ else error)
            raise
        finally:
            self.note_use()
            self._turn.release()

    async def _try_execute(self, cursor: psycopg.Cursor[Any], sql: Any, parameters: Any) -> Status | None:
        """Run a statement, and return the state of the transaction. Cancelling cancels it.

        Returns None, and does nothing, during a beat, or unless `_prepare_driver` has found that this works.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        lock = self.connection.driver.lock
        if not self.connection.database.has_shortcut or not lock.acquire(blocking=False):
            return None
        try:
            await self._drive(_steps_of(cursor, sql, parameters))
            return self.connection.status_while_locked()
        finally:
            lock.release()

    async def _prepare_driver(self) -> None:
        """Find out, once for each store, whether `_try_execute` works with this version of psycopg.

        In a handler's statement, a failure of the shortcut could not be told from one of the handler. Raises psycopg's
        error if the connection is lost.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        database, driver = self.connection.database, self.connection.driver
        if database.has_shortcut is not None or not driver.lock.acquire(blocking=False):
            return
        works = False
        try:
            # Longer than it takes to cut the connection to a silent server.
            with trio.move_on_after(2 * database.timeout):
                works = await self._shortcut_works()
        except Exception:
            if driver.closed:
                raise
        finally:
            driver.lock.release()
        database.has_shortcut = works
        if not works:
            msg = "with psycopg %s, each statement of a handler needs a thread, which is slower: upgrade trio_extreme"
            logger.warning(msg, psycopg.__version__)

    async def _shortcut_works(self) -> bool:
        """Run a statement in both ways that `_drive` has."""
        cursor = self.connection.driver.cursor(row_factory=tuple_row)
        await self._drive(_steps_of(cursor, "SELECT %s::int", [1]))
        first = cursor.fetchall()
        steps = _steps_of(cursor, "SELECT %s::int", [2])
        await self.connection.wait_for(self._finish_in_thread(steps, next(steps)))
        return (first, cursor.fetchall()) == ([(1,)], [(2,)])

    async def _drive(self, steps: _Steps) -> None:
        """Take psycopg's steps for a statement, and wait for the server's answers in between."""
        wanted = next(steps, None)
        while wanted == EVENT_READ:
            try:
                await self.connection.until_readable()
            except BaseException:
                with trio.CancelScope(shield=True):
                    await self.connection.interrupt(self._finish_in_thread(steps, wanted).done)
                raise
            try:
                wanted = steps.send(EVENT_READ)
            except StopIteration:
                return
        if wanted is not None:
            # The statement is too large for the socket's buffer.
            await self.connection.wait_for(self._finish_in_thread(steps, wanted))

    def _finish_in_thread(self, steps: _Steps, wanted: int) -> Job[None]:
        rest: Any = _resumed(steps, wanted)
        return Job(partial(self.connection.driver.wait, rest))

    def _run_setup(self) -> None:
        # psycopg wants a literal, against injection. This is the program's own SQL.
        setup: Any = self.setup
        self.connection.driver.execute(setup, prepare=False)


def _steps_of(cursor: Any, sql: Any, parameters: Any) -> _Steps:
    """Return the generator that both of psycopg's own cursors drive. It is private, so each store tests it."""
    steps: _Steps = cursor._execute_gen(sql, parameters)  # noqa: SLF001 - as above
    return steps


def _resumed(steps: _Steps, wanted: int) -> _Steps:
    """Return the rest of a statement's steps, beginning with the wait that it has asked for."""
    with suppress(StopIteration):
        while True:
            wanted = steps.send((yield wanted))
