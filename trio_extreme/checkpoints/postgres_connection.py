"""A blocking connection of psycopg that Trio can wait for, cancel and watch. Its async one needs asyncio."""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Callable, Generator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from math import ceil
from selectors import EVENT_READ
from typing import Any, Generic, TypeAlias, TypeVar, TypeVarTuple

import psycopg
import trio
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.postgres_errors import first_line
from trio_extreme.errors import CheckpointError, InvalidArgument

logger = logging.getLogger("trio_extreme.listeners")

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
_Steps: TypeAlias = Generator[int, int, None]
"""The steps of a statement. They yield the events of `selectors` to wait for, and get those that happened."""

_CANCEL_TIME = 1.0
"""Seconds for the server to cancel a statement. After that the connection is cut."""
_CANCEL_DELAY = 0.05

_BEATS_PER_TIMEOUT = 4

# libpq reports no code for a failed attempt to connect. A server that speaks another language is waited for instead.
_REFUSED = re.compile(
    r"authentication failed|no password supplied|pg_hba\.conf|FATAL: .* does not exist"
    r"|no such database|unsupported startup parameter"  # PgBouncer's
)

# libpq separates settings with spaces only, so it takes all of `host=db;password=…` for the host.
_PASSWORD_INSIDE = re.compile(r"[;,&?]\s*(password|pwd)\s*=", re.IGNORECASE)

_PROBES = 5
_PROBE_TIME = 1.0
"""Seconds for a second connection through a pool. One that keeps sessions makes it wait if all of them are taken."""


class Database:
    """The address of a database, with a password that it never shows."""

    #: Whether statements can run without a thread. None until a connection has tried it.
    has_shortcut: bool | None = None

    def __init__(self, dsn: str, timeout: float) -> None:
        self.timeout = timeout
        # The kernel notices a host that has vanished. The connection string can override these.
        defaults = {
            "connect_timeout": ceil(timeout),
            "tcp_user_timeout": round(timeout * 1000),
            "fallback_application_name": "trio_extreme",
        }
        self._parameters: dict[str, Any] = defaults | _parse(dsn)
        self._has_connected = False

    def __repr__(self) -> str:
        shown = [key for key in ("service", "host", "port", "dbname") if key in self._parameters]
        return " ".join(f"{key}={self._parameters[key]}" for key in shown) or "of the PG* variables"

    async def connect(self) -> Connection:
        """Connect. Raises `DatabaseUnavailable`, or `CheckpointError` if the first connection is refused for good."""
        await trio.lowlevel.checkpoint_if_cancelled()
        attempt = _Job(self._connect)
        try:
            await attempt.done.wait()
        except BaseException:
            attempt.abandon(Connection.close)
            raise
        return attempt.result()

    def has_backend(self, pid: int) -> bool:
        """Return whether the server answers on a new connection, and still has this process. It blocks."""
        try:
            with psycopg.connect(autocommit=True, **self._parameters) as driver:
                return driver.execute("SELECT FROM pg_stat_activity WHERE pid = %s", [pid]).rowcount == 1
        except psycopg.Error:
            return False

    def _connect(self) -> Connection:
        try:
            connection = Connection(self, psycopg.connect(autocommit=True, **self._parameters))
        except psycopg.Error as error:
            reason, may_pass = first_line(error), isinstance(error, psycopg.OperationalError)
        else:
            self._has_connected = True
            return connection
        # Outside the handler: psycopg's error and its frames hold the password.
        if may_pass and (self._has_connected or not _REFUSED.search(reason)):
            raise DatabaseUnavailable(f"PostgreSQL ({self}) cannot be reached: {reason}")
        raise CheckpointError(f"PostgreSQL ({self}) refuses the connection: {reason}; check the dsn")


def _parse(dsn: str) -> dict[str, Any]:
    parameters = None
    # libpq's error quotes the text.
    with suppress(psycopg.Error, UnicodeError):
        parameters = conninfo_to_dict(dsn) if isinstance(dsn, str) else None
    if parameters is None or _spills_password(dsn, parameters):
        raise InvalidArgument(
            "dsn must be a connection string such as 'postgresql://user:password@host/database', with @, / and % in "
            "the password written as %40, %2F and %25, or 'host=… dbname=… user=…', with spaces and no semicolons; "
            "it is not shown, because it may contain a password"
        )
    return parameters


def _spills_password(dsn: str, parameters: dict[str, Any]) -> bool:
    """Return whether libpq has taken a password, or a part of one, for a setting that messages show."""
    if not re.fullmatch(r"[0-9,]*", parameters.get("port", "")):
        return True
    hosts = parameters.get("host", "").split(",")
    if any(re.search("[;=]", host) for host in hosts if not host.startswith(("/", "@"))):
        return True
    if any(_PASSWORD_INSIDE.search(value) for key, value in parameters.items() if not key.endswith("password")):
        return True
    url = re.match(r"postgres(?:ql)?://(?:[^@/]*@)?([^?]*)", dsn)
    return url is not None and "@" in url[1]


class Connection:
    """A connection whose blocking calls run in a thread."""

    def __init__(self, database: Database, driver: psycopg.Connection[Any]) -> None:
        self.database = database
        self.driver = driver
        #: Why the connection ended between two statements, if it did.
        self.end_reason: str | None = None
        #: Whether a pool is in between. `identify` finds out.
        self.is_pooled = False
        self._pid = 0
        # libpq closes its own descriptor in any thread, and the number may then belong to another file.
        self._socket = socket.socket(fileno=socket.dup(driver.fileno()))

    async def run(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call a function in a thread. Cancelling cancels its statement, and waits until it has returned."""
        await trio.lowlevel.checkpoint_if_cancelled()
        return await self._wait_for(_Job(partial(function, *args)))

    async def try_execute(self, cursor: psycopg.Cursor[Any], sql: Any, parameters: Any) -> TransactionStatus | None:
        """Run a statement without a thread, and return the state of the transaction. Cancelling cancels it.

        Changing threads twice costs more than a short statement. Returns None, and does nothing, during a beat, or
        unless `try_shortcut` has succeeded.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self.database.has_shortcut or not self.driver.lock.acquire(blocking=False):
            return None  # noqa: ASYNC910 - the caller waits for a thread instead
        try:
            await self._drive(_steps_of(cursor, sql, parameters))
            return TransactionStatus(self.driver.pgconn.transaction_status)
        finally:
            self.driver.lock.release()

    async def try_shortcut(self) -> None:
        """Find out, once for each store, whether `try_execute` works with this version of psycopg.

        In a handler's statement, a failure of the shortcut could not be told from one of the handler. Raises psycopg's
        error if the connection is lost.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if self.database.has_shortcut is not None or not self.driver.lock.acquire(blocking=False):
            return  # noqa: ASYNC910 - the caller has just waited for the server
        works = False
        try:
            # Longer than `keep_alive` needs to cut the connection to a silent server.
            with trio.move_on_after(2 * self.database.timeout):
                works = await self._shortcut_works()
        except Exception:
            if self.driver.closed:
                raise
        finally:
            self.driver.lock.release()
        self.database.has_shortcut = works
        if not works:
            msg = "with psycopg %s, each statement of a handler needs a thread, which is slower: upgrade trio_extreme"
            logger.warning(msg, psycopg.__version__)

    async def _shortcut_works(self) -> bool:
        """Run a statement in both ways that `_drive` has."""
        cursor = self.driver.cursor(row_factory=tuple_row)
        await self._drive(_steps_of(cursor, "SELECT %s::int", [1]))
        first = cursor.fetchall()
        steps = _steps_of(cursor, "SELECT %s::int", [2])
        await self._wait_for(self._finish_in_thread(steps, next(steps)))
        return (first, cursor.fetchall()) == ([(1,)], [(2,)])

    def identify(self) -> None:
        """Ask for the server's process id. The one from the handshake is made up if there is a pool in between."""
        self._pid = self._backend_pid()
        self.is_pooled = self._pid != self.driver.info.backend_pid

    async def shares_its_session(self) -> bool:
        """Return whether a pool moves this connection between the server's sessions, or gives ours to another client.

        A pool does not tell its mode. This only reads, so it leaves nothing in the sessions.
        """
        other = None
        try:
            with trio.move_on_after(_PROBE_TIME), suppress(CheckpointError):
                other = await self.database.connect()
            for _ in range(_PROBES):
                if other is not None and await other._backend_pid_soon() == self._pid:  # noqa: SLF001 - the same class
                    return True
                # Twice, or a pool that takes turns with two sessions would give each client the same one every time.
                if {await self.run(self._backend_pid) for _ in range(2)} != {self._pid}:
                    return True
            return False
        finally:
            if other is not None:
                other.close()

    async def keep_alive(self) -> None:
        """Show the server that this process is not frozen, and cut the connection if the server is."""
        while self.end_reason is None:
            await trio.sleep(self.database.timeout / _BEATS_PER_TIMEOUT)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._cut_if_server_is_gone)
                await self.run(self._beat)
                nursery.cancel_scope.cancel()

    def close(self) -> None:
        """Close the connection, which no thread may be using. The server rolls back, and releases the locks."""
        self.driver.close()
        self._socket.close()

    def _backend_pid(self) -> int:
        ((pid,),) = self.driver.execute("SELECT pg_backend_pid()", prepare=False)
        return int(pid)

    async def _backend_pid_soon(self) -> int | None:
        """Return the server's process id, or None if the pool has no session for this connection."""
        job = _Job(self._backend_pid)
        try:
            with trio.move_on_after(_PROBE_TIME):
                await job.done.wait()
        finally:
            if not job.done.is_set():
                self.cut("the pool is full")
                with trio.CancelScope(shield=True):
                    await job.done.wait()
        with suppress(psycopg.Error):
            return job.result()
        return None

    async def _drive(self, steps: _Steps) -> None:
        """Take psycopg's steps for a statement, and wait for the server's answers in between."""
        wanted = next(steps, None)
        while wanted == EVENT_READ:
            try:
                await trio.lowlevel.wait_readable(self._socket)
            except BaseException:
                with trio.CancelScope(shield=True):
                    await self._interrupt(self._finish_in_thread(steps, wanted).done)
                raise
            try:
                wanted = steps.send(EVENT_READ)
            except StopIteration:
                return
        if wanted is not None:
            # The statement is too large for the socket's buffer.
            await self._wait_for(self._finish_in_thread(steps, wanted))

    def _finish_in_thread(self, steps: _Steps, wanted: int) -> _Job[None]:
        rest: Any = _resumed(steps, wanted)
        return _Job(partial(self.driver.wait, rest))

    async def _wait_for(self, job: _Job[T]) -> T:
        try:
            await job.done.wait()
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._interrupt(job.done)
            raise
        return job.result()

    def _beat(self) -> None:
        # psycopg lets it wait for a statement of another thread. An empty one works in a failed transaction too.
        try:
            self.driver.execute("", prepare=False)
        except psycopg.Error as error:
            if self.driver.closed:
                self.end_reason = self.end_reason or first_line(error)

    async def _cut_if_server_is_gone(self) -> None:
        """While a beat is not answered: only another connection can tell a slow statement from a silent server."""
        is_there = True
        while is_there:
            await trio.sleep(self.database.timeout / _BEATS_PER_TIMEOUT)
            check = _Job(partial(self.database.has_backend, self._pid))
            with trio.move_on_after(self.database.timeout):
                await check.done.wait()
            is_there = check.done.is_set() and check.result()
        self.cut("the server does not answer")

    async def _interrupt(self, done: trio.Event) -> None:
        with trio.move_on_after(_CANCEL_TIME):
            # A request to cancel has no effect before its statement has arrived, so it is repeated.
            while True:
                with trio.move_on_after(_CANCEL_DELAY):
                    await done.wait()
                    return
                # It is waited for even if the statement ends meanwhile: it could hit the next one.
                await _Job(self._cancel).done.wait()
        self.cut("a statement could not be cancelled in time")
        await done.wait()

    def _cancel(self) -> None:
        with suppress(psycopg.Error):
            self.driver.cancel_safe(timeout=2 * _CANCEL_TIME)

    def cut(self, reason: str) -> None:
        """Make every thread that waits for the server fail."""
        self.end_reason = self.end_reason or reason
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


def _steps_of(cursor: Any, sql: Any, parameters: Any) -> _Steps:
    """Return the generator that both of psycopg's own cursors drive. It is private, so `try_shortcut` tests it."""
    steps: _Steps = cursor._execute_gen(sql, parameters)  # noqa: SLF001 - as above
    return steps


def _resumed(steps: _Steps, wanted: int) -> _Steps:
    """Return the rest of a statement's steps, beginning with the wait that it has asked for."""
    with suppress(StopIteration):
        while True:
            wanted = steps.send((yield wanted))


class _Job(Generic[T]):
    """A function that runs in a thread.

    Unlike `trio.to_thread.run_sync` it can be waited for again after a cancellation, and it does not queue behind the
    program's other threads, which would look like a frozen process.
    """

    def __init__(self, function: Callable[[], T]) -> None:
        self.done = trio.Event()
        self._token = trio.lowlevel.current_trio_token()
        self._outcome: Any = None
        self._dispose: Callable[[T], object] | None = None
        trio.lowlevel.start_thread_soon(partial(copy_context().run, function), self._deliver, "trio_extreme postgres")

    def result(self) -> T:
        """Return what the function returned, or raise what it raised."""
        value: T = self._outcome.unwrap()
        return value

    def abandon(self, dispose: Callable[[T], object]) -> None:
        """Pass the result to a function whenever it comes. That may happen twice."""
        self._dispose = dispose
        self._dispose_if_abandoned()

    def _deliver(self, outcome: Any) -> None:
        self._outcome = outcome
        self._dispose_if_abandoned()
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self.done.set)

    def _dispose_if_abandoned(self) -> None:
        if self._dispose is not None and hasattr(self._outcome, "value"):
            self._dispose(self._outcome.value)
