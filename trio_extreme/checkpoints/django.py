"""Checkpoints in a database of Django, which is imported when a store is created."""

from __future__ import annotations

from typing import Any

from trio_extreme.checkpoints.drivers.framework import FrameworkTransaction
from trio_extreme.checkpoints.sql.driver_store import DriverStore

__all__ = ["DjangoCheckpoints"]


class DjangoCheckpoints(DriverStore[Any]):
    """A store for the handlers of a `blocking.Listener` that write through Django. Each event counts exactly once.

    The handler is `handle(event, db)`, and runs in `transaction.atomic(using)`. Models find that transaction by
    themselves; `db` is Django's connection, for raw SQL. The thread's other connections are closed as between
    requests. Functions given to `transaction.on_commit` run after the commit, with the thread's own connection. If one
    raises, those of the other events still run, and then the listener ends with `CheckpointError`.

    Each listener has one connection of its own, with the settings of the alias, and never from its pool. On PostgreSQL
    it has the table, the lock and the promises of `PostgresCheckpoints`, and `schema`, `timeout` and `pool_size` mean
    the same. On other databases there is no lock.
    """

    _transaction_class = FrameworkTransaction
    _driver = "django"
    _if_missing = "DjangoCheckpoints needs the package Django: pip install django"

    def __init__(
        self,
        using: str = "default",
        *,
        schema: str | None = None,
        timeout: float = 10.0,
        pool_size: int | None = None,
    ) -> None:
        super().__init__(using, schema, timeout, pool_size)
