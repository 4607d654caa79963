"""The driver of `DjangoCheckpoints`.

Django has a connection for each thread and alias. The store makes one more, and puts it in the place of the thread's
own for as long as that thread runs the handler, or begins or ends its transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.db import InterfaceError, connections, transaction  # pyright: ignore[reportMissingImports]

from trio_extreme.checkpoints.drivers import base
from trio_extreme.checkpoints.drivers.base import Status
from trio_extreme.checkpoints.drivers.framework import FrameworkConnection, Hook, require_api
from trio_extreme.checkpoints.drivers.jobs import Start, start_in_thread
from trio_extreme.checkpoints.sql.session import check_statement
from trio_extreme.checkpoints.sql.statements import Result
from trio_extreme.errors import InvalidArgument


class Database(base.Database):
    """The database of an alias."""

    has_framework = True
    source_of_address = "settings.DATABASES"

    def __init__(self, alias: str, timeout: float) -> None:
        super().__init__(timeout)
        if not isinstance(alias, str) or alias not in connections.settings:
            # Without the value, which may be a URL with a password.
            raise InvalidArgument(f"using must be an alias in settings.DATABASES: {' or '.join(connections.settings)}")
        self.alias = alias
        self.dialect = connections[alias].vendor

    def __repr__(self) -> str:
        return f"using={self.alias}"

    async def _prepare_login(self) -> tuple[Callable[[], Connection], Start]:
        require_api("trio_extreme.blocking", "DjangoCheckpoints")
        return self._connect, start_in_thread

    def _connect(self) -> Connection:
        wrapper = connections.create_connection(self.alias)
        # No lock or timeout may get into a pool. Without AUTOCOMMIT, `atomic` would not commit.
        options = {key: value for key, value in wrapper.settings_dict["OPTIONS"].items() if key != "pool"}
        wrapper.settings_dict = wrapper.settings_dict | {"OPTIONS": options, "AUTOCOMMIT": True}
        wrapper.inc_thread_sharing()
        try:
            # For the receivers of `connection_created`.
            with _in_place(wrapper):
                wrapper.ensure_connection()
            return Connection(self, wrapper)
        except BaseException:
            wrapper.close()
            raise


class Connection(FrameworkConnection):
    """A connection of Django that any thread may use."""

    def __init__(self, database: Database, wrapper: Any) -> None:
        super().__init__(database, wrapper.connection)
        self._wrapper = wrapper
        self._dbapi = wrapper.connection
        self._atomic: Any = None
        # After a rollback that fails, `atomic` would connect again, beyond the reach of `cut`.
        wrapper.connect = _refuse_to_connect
        wrapper.close_if_unusable_or_obsolete = _keep_open
        wrapper.execute_wrappers.append(self._watch_statement)

    @contextmanager
    def in_handlers(self) -> Iterator[None]:
        wrapper = self._wrapper
        # Handlers may close the thread's connections, as Celery does around a task. Ours holds the lock.
        wrapper.close = _keep_open
        try:
            with _in_place(wrapper), self.after_handlers():
                yield
        finally:
            del wrapper.close

    @contextmanager
    def after_handlers(self) -> Iterator[None]:
        _close_old_connections()
        try:
            yield
        finally:
            _close_old_connections()

    def open_db(self) -> object:
        return self._wrapper

    async def close_db(self) -> Hook | None:
        # Otherwise the commit would run them, and their errors would look like the database's.
        functions, self._wrapper.run_on_commit = self._wrapper.run_on_commit, []
        return partial(self._run_on_commit, functions) if functions else None

    async def _run_on_commit(self, functions: list[object]) -> None:
        self._wrapper.run_on_commit = functions
        self._wrapper.run_and_clear_commit_hooks()

    def execute(self, sql: str, *parameters: object) -> Result:
        self._refuse_if_lost()
        with self._wrapper.cursor() as cursor:
            cursor.execute(sql, parameters)
            return Result([] if cursor.description is None else list(map(tuple, cursor.fetchall())), cursor.rowcount)

    def begin(self) -> None:
        self._refuse_if_lost()
        atomic = transaction.atomic(self._wrapper.alias)
        with _in_place(self._wrapper):
            atomic.__enter__()
        self._atomic = atomic

    def commit(self) -> None:
        self._leave(None)

    def roll_back(self) -> None:
        self._leave(RuntimeError())
        # Django hides a rollback that fails, and closes the connection.
        self._refuse_if_lost()

    def status(self) -> Status:
        self._refuse_if_lost()
        if self._atomic is None:
            return Status.ENDED
        # `atomic` would roll back without a word.
        return Status.FAILED if self._wrapper.get_rollback() else super().status()

    def _is_in_transaction(self) -> bool:
        return self._atomic is not None

    def _is_closed(self) -> bool:
        is_replaced = self._wrapper.connection is not self.driver or self._wrapper.closed_in_transaction
        return bool(is_replaced or getattr(self.driver, "closed", False))

    def _close(self) -> None:
        try:
            self._wrapper.close()
        finally:
            # Django keeps a database in memory open.
            self.driver.close()

    def _leave(self, error: Exception | None) -> None:
        atomic, self._atomic, self._report = self._atomic, None, None
        if atomic is not None:
            with _in_place(self._wrapper):
                atomic.__exit__(None if error is None else type(error), error, None)

    def _watch_statement(self, execute: Callable[..., object], sql: str, *args: object) -> object:
        if self._report is None:
            return execute(sql, *args)
        check_statement(sql)
        try:
            return execute(sql, *args)
        except Exception as error:
            self._report(error)
            raise


def _keep_open() -> None:
    """Do nothing instead of closing the store's connection."""


def _close_old_connections() -> None:
    """Do what Django does before and after a request, except to a connection that the caller has in a transaction."""
    for each in connections.all(initialized_only=True):
        if not each.in_atomic_block:
            each.close_if_unusable_or_obsolete()


def _refuse_to_connect() -> None:
    raise InterfaceError("the listener's connection is lost")


@contextmanager
def _in_place(wrapper: Any) -> Iterator[None]:
    own = connections[wrapper.alias]
    connections[wrapper.alias] = wrapper
    try:
        yield
    finally:
        connections[wrapper.alias] = own
