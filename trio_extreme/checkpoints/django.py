"""Checkpoints in a database of Django, which is imported when a store is created."""

from __future__ import annotations

from typing import Any

from trio_extreme.checkpoints.loans import Loan
from trio_extreme.checkpoints.postgres_store import PostgresStore, check_options
from trio_extreme.model.extras import is_installed

__all__ = ["DjangoCheckpoints"]


class DjangoCheckpoints(PostgresStore[Any]):
    """A store for the handlers of a `blocking.Listener` that write through Django. Each event counts exactly once.

    The handler is `handle(event, db)`, and runs in `transaction.atomic(using)`. Models find that transaction by
    themselves; `db` is Django's connection, for raw SQL. Functions given to `transaction.on_commit` run in a worker
    thread, and their errors end the listener.

    Each listener has one connection of its own, with the settings of the alias, and never from its pool. On PostgreSQL
    it has the table, the lock and the promises of `PostgresCheckpoints`, and `schema` and `timeout` mean the same. On
    other databases there is no lock.
    """

    _transaction_class = Loan

    def __init__(self, using: str = "default", *, schema: str | None = None, timeout: float = 10.0) -> None:
        try:
            from trio_extreme.checkpoints.django_connection import Database  # noqa: PLC0415 - it is optional
        except ImportError as error:
            if is_installed("django"):
                raise
            raise ImportError("DjangoCheckpoints needs the package Django: pip install django") from error
        check_options(schema, timeout)
        super().__init__(Database(using, timeout), schema)
