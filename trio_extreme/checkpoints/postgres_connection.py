"""A blocking connection of psycopg that Trio can wait for, cancel and watch. Its async one needs asyncio."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from math import ceil
from typing import Any, Generic, TypeVar, TypeVarTuple

import psycopg
import trio
from psycopg.conninfo import conninfo_to_dict

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.errors import CheckpointError, InvalidArgument

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_CANCEL_TIME = 1.0
"""Seconds for the server to cancel a statement. After that the connection is cut."""
_CANCEL_DELAY = 0.05

_BEATS_PER_TIMEOUT = 4

# libpq reports no code for a failed attempt to connect. A server that speaks another language is waited for instead.
_REFUSED = re.compile(r"authentication failed|no password supplied|pg_hba\.conf|FATAL: .* does not exist")


class Database:
    """The address of a database, with a password that it never shows."""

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
            "the password written as %40, %2F and %25; it is not shown, because it may contain a password"
        )
    return parameters


def _spills_password(dsn: str, parameters: dict[str, Any]) -> bool:
    """Return whether libpq has taken a part of a URL's password for the host, the port or the database."""
    if not re.fullmatch(r"[0-9,]*", parameters.get("port", "")):
        return True
    url = re.match(r"postgres(?:ql)?://(?:[^@/]*@)?([^?]*)", dsn)
    return url is not None and "@" in url[1]


def first_line(error: Exception) -> str:
    """Return an error's message without the details, which may quote the data of events."""
    return str(error).partition("\n")[0]


class Connection:
    """A connection whose blocking calls run in a thread."""

    def __init__(self, database: Database, driver: psycopg.Connection[Any]) -> None:
        self.database = database
        self.driver = driver
        #: Why the connection ended between two statements, if it did.
        self.end_reason: str | None = None
        self._pid = 0
        # libpq closes its own descriptor in any thread, and the number may then belong to another file.
        self._socket = socket.socket(fileno=socket.dup(driver.fileno()))

    async def run(self, function: Callable[[*Ts], T], *args: *Ts) -> T:
        """Call a function in a thread. Cancelling cancels its statement, and waits until it has returned."""
        await trio.lowlevel.checkpoint_if_cancelled()
        job = _Job(partial(function, *args))
        try:
            await job.done.wait()
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._interrupt(job.done)
            raise
        return job.result()

    def identify(self) -> None:
        """Ask for the server's process id. The one from the handshake is made up if there is a pool in between."""
        ((self._pid,),) = self.driver.execute("SELECT pg_backend_pid()")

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
