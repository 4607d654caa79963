"""The Django connections that handlers and their `on_commit` functions use beside the store's own.

Rule 1: a broken connection is closed before and after each transaction. `CONN_MAX_AGE` applies at most once a second,
because its default would cost a login for each event. It applies at once to a connection whose statements may have
changed its session, because the next event must not inherit a setting such as the search path.
Rule 2: partitions run in whichever worker thread is free, and the store cannot return to that thread to close its
connections. So the store's connection takes them along, and closes them when it is closed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from math import inf
from time import monotonic
from typing import Any

import trio
from django.db import Error, connections  # pyright: ignore[reportMissingImports]
from django.db.backends.signals import connection_created  # pyright: ignore[reportMissingImports]

from trio_extreme.checkpoints.drivers.plain_statements import is_plain

_AGE_INTERVAL = 1.0
"""The shortest time, in seconds, between two applications of `CONN_MAX_AGE`."""

_SWAP_PATH = """
    SELECT previous, set_config('search_path', %s, false)
    FROM (SELECT current_setting('search_path') AS previous OFFSET 0) AS before
"""

_is_managed: ContextVar[bool] = ContextVar("is_managed", default=False)


class _SessionWatch:
    """An execute wrapper that notes whether a connection has run only plain statements."""

    def __init__(self) -> None:
        self.is_plain = True

    def __call__(self, execute: Callable[..., object], sql: object, *args: object) -> object:
        self.is_plain = self.is_plain and is_plain(sql)
        return execute(sql, *args)


def _watch_new_connection(connection: Any, **_: object) -> None:
    if _is_managed.get():
        _stop_watching(connection)
        # The connection may open inside the program's own `execute_wrapper` block, which removes the last wrapper.
        connection.execute_wrappers.insert(0, _SessionWatch())


connection_created.connect(_watch_new_connection)
# The watch has to see the statements of the program's own receivers, so it has to be the first receiver.
with connection_created.lock:
    connection_created.receivers.insert(0, connection_created.receivers.pop())


def _stop_watching(wrapper: Any) -> None:
    wrapper.execute_wrappers[:] = [each for each in wrapper.execute_wrappers if not isinstance(each, _SessionWatch)]


def _has_plain_session(wrapper: Any) -> bool:
    return any(isinstance(each, _SessionWatch) and each.is_plain for each in wrapper.execute_wrappers)


def _close_if_old(wrapper: Any) -> None:
    wrapper.close_if_unusable_or_obsolete()
    if wrapper.connection is None:
        _stop_watching(wrapper)


class OtherConnections:
    """The other connections of the handlers that run on one connection of the store."""

    def __init__(self) -> None:
        self._aged_at = -inf
        # When a block last left connections open in the caller's thread, or infinity if none did.
        self._kept_at = inf
        # The connections that were taken from worker threads, by their aliases.
        self._taken: dict[str, Any] = {}

    @contextmanager
    def in_use(self, *, is_worker_thread: bool) -> Iterator[None]:
        """Manage the current thread's connections around a block, as Django does around a request."""
        with ExitStack() as stack:
            for wrapper in self._taken.values():
                stack.enter_context(in_place(wrapper))
            self._close_old()
            self._kept_at = inf
            token = _is_managed.set(True)
            try:
                yield
            finally:
                _is_managed.reset(token)
                self._close_old()
                if is_worker_thread:
                    self._take_from_thread()
                elif any(map(_has_plain_session, _idle_connections())):
                    self._kept_at = monotonic()

    async def until_idle(self) -> None:
        """Wait in Trio's thread until connections that were kept in the caller's thread are no longer being used."""
        while True:
            await trio.sleep(_AGE_INTERVAL / 2)
            if monotonic() >= self._kept_at + _AGE_INTERVAL:
                return

    async def close_idle(self) -> None:
        """Apply `CONN_MAX_AGE` in the caller's thread."""
        self._kept_at = inf
        # Nobody waits for the outcome, and Django forgets a connection even if closing it fails.
        with suppress(Error):
            close_old_connections()

    def close_taken(self) -> None:
        for wrapper in self._taken.values():
            with suppress(Error):
                wrapper.close()

    def _close_old(self) -> None:
        is_due = monotonic() >= self._aged_at + _AGE_INTERVAL
        if is_due:
            self._aged_at = monotonic()
        for wrapper in _idle_connections():
            # A pool is the cheapest place to keep a connection.
            is_pooled = wrapper.settings_dict["OPTIONS"].get("pool")
            if is_due or is_pooled or not _has_plain_session(wrapper) or _is_broken(wrapper):
                _close_if_old(wrapper)

    def _take_from_thread(self) -> None:
        for wrapper in _idle_connections():
            if wrapper.alias not in self._taken:
                wrapper.inc_thread_sharing()
                self._taken[wrapper.alias] = wrapper
                del connections[wrapper.alias]


def close_old_connections() -> None:
    """Do what Django does after a request, except to a connection that the caller has in a transaction."""
    for wrapper in _idle_connections():
        _close_if_old(wrapper)


def _idle_connections() -> list[Any]:
    """Return the thread's connections that are open, and not in a transaction."""
    wrappers = connections.all(initialized_only=True)
    return [wrapper for wrapper in wrappers if wrapper.connection is not None and not wrapper.in_atomic_block]


def _is_broken(wrapper: Any) -> bool:
    if wrapper.get_autocommit() != wrapper.settings_dict["AUTOCOMMIT"]:
        return True
    return bool(wrapper.errors_occurred and not wrapper.is_usable())


@contextmanager
def in_place(wrapper: Any) -> Iterator[None]:
    """Make a connection the current thread's connection for its alias during the block."""
    own = connections[wrapper.alias]
    connections[wrapper.alias] = wrapper
    try:
        yield
    finally:
        connections[wrapper.alias] = own


class SearchPath:
    """A context manager that gives a connection another search path, without opening that connection."""

    def __init__(self, wrapper: Any, path: str) -> None:
        self._wrapper = wrapper
        self._path = path
        self._close = wrapper.close
        # The connection's own path, while it has the other one.
        self._previous: str | None = None

    def __enter__(self) -> None:
        if self._wrapper.connection is not None:
            self._swap_or_close(self._path)
        connection_created.connect(self._on_connected)
        # A connection that is closed may go back to a pool.
        self._wrapper.close = self._restore_and_close

    def __exit__(self, *_: object) -> None:
        del self._wrapper.close
        connection_created.disconnect(self._on_connected)
        self._restore()

    def _on_connected(self, connection: Any, **_: object) -> None:
        if connection is self._wrapper:
            self._swap(self._path)

    def _restore_and_close(self) -> None:
        self._restore()
        self._close()

    def _restore(self) -> None:
        if self._previous is not None:
            self._swap_or_close(self._previous)
            self._previous = None

    def _swap_or_close(self, path: str) -> None:
        try:
            self._swap(path)
        except Error:
            # The next statement opens a new connection. In a failed transaction, the rollback restores the path.
            if not self._wrapper.in_atomic_block:
                self._close()

    def _swap(self, path: str) -> None:
        self._previous = None
        # Django's own cursor could open a connection, and would show the statement to the program's wrappers.
        with self._wrapper.wrap_database_errors, self._wrapper.connection.cursor() as cursor:
            cursor.execute(_SWAP_PATH, [path])
            self._previous = cursor.fetchone()[0]
