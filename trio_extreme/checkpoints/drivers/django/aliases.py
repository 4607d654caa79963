"""The Django connections that handlers and their `on_commit` functions use beside the store's own.

Rule 1: a transaction is like a request. Before and after it, Django closes the connections that are broken or older
than `CONN_MAX_AGE`.
Rule 2: partitions run in whichever worker thread is free, and the store cannot return to that thread to close its
connections. So the store's connection takes them along, and closes them when it is closed.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from threading import get_ident
from typing import Any

from django.db import Error, connections  # pyright: ignore[reportMissingImports]
from django.db.backends.signals import connection_created  # pyright: ignore[reportMissingImports]

from trio_extreme.model.warning_codes import with_code

logger = logging.getLogger("trio_extreme.listeners")

_SWAP_PATH = """
    SELECT previous, set_config('search_path', %s, false)
    FROM (SELECT current_setting('search_path') AS previous OFFSET 0) AS before
"""


class OtherConnections:
    """The other connections of the handlers that run on one connection of the store."""

    def __init__(self) -> None:
        # The connections that were taken from worker threads, by their aliases.
        self._taken: dict[str, Any] = {}

    @contextmanager
    def in_use(self, *, is_worker_thread: bool) -> Iterator[None]:
        """Manage the current thread's connections around a block, as Django does around a request."""
        with ExitStack() as stack:
            for wrapper in self._taken.values():
                stack.enter_context(in_place(wrapper))
            # Django would close these, and so discard a transaction that the caller manages by hand.
            manual = [each for each in _idle_connections() if each.autocommit != each.settings_dict["AUTOCOMMIT"]]
            _close_old_connections(spared=manual)
            try:
                yield
            finally:
                _close_old_connections(spared=manual)
                if is_worker_thread:
                    self._take_from_thread()

    def close_taken(self) -> None:
        for wrapper in self._taken.values():
            with suppress(Error):
                wrapper.close()

    def _take_from_thread(self) -> None:
        for wrapper in _idle_connections():
            if wrapper.alias not in self._taken:
                wrapper.inc_thread_sharing()
                self._taken[wrapper.alias] = wrapper
                del connections[wrapper.alias]


def _close_old_connections(*, spared: list[Any]) -> None:
    """Do what Django does after a request, except to a connection that the caller has in a transaction."""
    for wrapper in _idle_connections():
        if wrapper not in spared:
            wrapper.close_if_unusable_or_obsolete()


def _idle_connections() -> list[Any]:
    """Return the thread's connections that are open, and not in a transaction."""
    wrappers = connections.all(initialized_only=True)
    return [wrapper for wrapper in wrappers if wrapper.connection is not None and not wrapper.in_atomic_block]


@contextmanager
def in_place(wrapper: Any) -> Iterator[None]:
    """Make a connection the current thread's connection for its alias during the block."""
    own = connections[wrapper.alias]
    connections[wrapper.alias] = wrapper
    try:
        yield
    finally:
        connections[wrapper.alias] = own


class KeptConnectionWatch:
    """Warns once if a store's handlers use the connection that the store's own has replaced in their thread."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._has_warned = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the thread's usual connection during the block. Enter it before that connection is replaced."""
        thread = get_ident()

        def note_statement(execute: Callable[..., object], *args: object) -> object:
            # A program can share its connection with other threads, whose statements are not the handler's.
            if not self._has_warned and get_ident() == thread:
                self._warn()
            return execute(*args)

        wrappers = connections[self._alias].execute_wrappers
        # At the front, because Django's `execute_wrapper` removes the last entry when its block ends.
        wrappers.insert(0, note_statement)
        try:
            yield
        finally:
            with suppress(ValueError):
                wrappers.remove(note_statement)

    def _warn(self) -> None:
        self._has_warned = True
        logger.warning(
            "a handler of DjangoCheckpoints(using=%(alias)r) uses a connection that was kept from before the "
            "listener's run. That connection is outside the listener's transaction, so its changes can be applied "
            "twice. Use the handler's db, or look up django.db.connections[%(alias)r] in each call",
            {"alias": self._alias},
            extra=with_code("django-kept-connection"),
        )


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
