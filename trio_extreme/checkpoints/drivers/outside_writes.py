"""Warns if the handlers of a new version write to a table that all versions share. Sessions call it before a commit.

A transaction holds a lock on each table that it has written to, even through a trigger or a view. Reading `pg_locks` is
expensive, so only a listener's first transactions are checked.
"""

import logging
import threading

from trio_extreme.checkpoints.drivers.base import Connection
from trio_extreme.model.warning_codes import with_code

logger = logging.getLogger("trio_extreme.listeners")

_CHECKED_TRANSACTIONS = 100

# A partition or an inheriting table counts as its parent. An extension can have tables for its own bookkeeping.
_WRITTEN_OUTSIDE = """
    SELECT concat(CAST(relnamespace AS regnamespace), '.', quote_ident(relname))
    FROM pg_locks JOIN pg_class ON oid = coalesce(pg_partition_root(relation), relation)
    WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock' AND relkind IN ('r', 'p', 'f') AND relpersistence <> 't'
        AND relnamespace NOT IN (to_regnamespace(%s), to_regnamespace('pg_catalog'))
        AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = pg_class.oid)
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = pg_class.tableoid AND objid = relation AND deptype = 'e')
"""


class OutsideWrites:
    """The checks of one listener. The sessions of its partitions share them, from several threads."""

    def __init__(self) -> None:
        self.checks_left = 0
        self._reported: set[str] = set()
        self._lock = threading.Lock()

    def start(self) -> None:
        """Ask for the next transactions to be checked."""
        self.checks_left = _CHECKED_TRANSACTIONS

    def check(self, connection: Connection, schema: str, listener: str) -> None:
        """Report the tables outside the schema to which the open transaction has written, each once. It blocks."""
        written = {table for (table,) in connection.fetch(_WRITTEN_OUTSIDE, schema)}
        with self._lock:
            self.checks_left -= 1
            unreported = written - self._reported
            self._reported |= unreported
        if unreported:
            logger.warning(
                "listener %r of the version %s writes to %s, outside the version. Each version applies all events "
                "there again. Unless those writes are idempotent, move the table into the version, or write to it "
                "from a listener whose store has no version",
                *(listener, schema, ", ".join(sorted(unreported))),
                extra=with_code("write-outside-version"),
            )
