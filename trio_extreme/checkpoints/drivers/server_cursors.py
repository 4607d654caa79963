"""Keeps a server-side cursor of psycopg from harming the transactions that follow its own.

The traceback of a failed handler can keep a generator alive, such as that of Django's `QuerySet.iterator`. The garbage
collector closes its cursor later. psycopg would then send `CLOSE`, which fails another event's transaction, or wait for
a lock that the same thread holds. PostgreSQL has dropped the cursor with its transaction, unless it is `WITH HOLD`. So
only the Python object has to be closed.

Each `Connection` has a `ServerCursors`, and must increment `transaction` before it commits or rolls back.
"""

from typing import Any


class ServerCursors:
    """Guards the server-side cursors of one connection. The cursors of other drivers need no guard."""

    def __init__(self, driver: Any) -> None:
        #: The number of transactions that have ended.
        self.transaction = 0
        factory = getattr(driver, "server_cursor_factory", None)
        self.is_needed = isinstance(factory, type)
        if self.is_needed:
            # Here, because the garbage collector may close a cursor when imports have stopped working.
            import psycopg  # noqa: PLC0415 - optional

            plain: Any = psycopg.AsyncCursor if isinstance(driver, psycopg.AsyncConnection) else psycopg.Cursor
            # A client-side cursor is closed without a statement or a lock.
            self._close_object = plain.close
            driver.server_cursor_factory = self._guard_class(factory)

    def guard_proxy(self, proxy: Any) -> Any:
        """Guard and return Django's proxy of a cursor, which does not come from the connection's factory."""
        cursor = proxy.cursor
        created_in = self.transaction

        def close() -> None:
            if self._is_dropped(cursor, created_in):
                self._close_object(cursor)
            else:
                cursor.close()

        proxy.close = close
        return proxy

    def _guard_class(self, factory: Any) -> type:
        cursors = self

        class ServerCursor(factory):  # type: ignore[misc]  # The program may have set a class of its own.
            def __init__(self, *args: Any, **options: Any) -> None:
                super().__init__(*args, **options)
                self._created_in = cursors.transaction

            def close(self) -> Any:
                # With an async connection, both results are awaitable.
                return cursors._close_object(self) if cursors._is_dropped(self, self._created_in) else super().close()

        return ServerCursor

    def _is_dropped(self, cursor: Any, created_in: int) -> bool:
        return created_in != self.transaction and not cursor.withhold
