"""Keeps track of the statements that `sql/postgres/long_queues.py` has prepared in one session.

psycopg does not know them, but drops them together with its own: it sends DEALLOCATE ALL after a rollback or a DROP.
That is welcome, because they may be stale then.

Rule 1: whoever gives psycopg a statement calls `note` first. Whoever lets it do anything else calls `doubt`.
Rule 2: while the names are in doubt, none is used. Only the server's own list ends the doubt.
Rule 3: psycopg sends DEALLOCATE ALL only if it has a prepared statement itself. So it prepares the query for that list.
Rule 4: what `setup` has prepared must stay. In such a session psycopg prepares nothing, and `refresh` drops our names.
Rule 5: rule 3 also drops what a handler has prepared. So short queues use no names until psycopg would have its own.
"""

import re
from collections import Counter
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

type Shape = tuple[bytes, tuple[int, ...]]
"""The text of a statement, and the types of its parameters."""

# A pipeline rejects a text with several statements. Other kinds of statements make psycopg drop its prepared
# statements when their result arrives, which is too late for those that follow in the same pipeline.
_OF_ROWS = re.compile(r"(\s|--[^\n]*+)*+(insert|update|delete|merge|select|with)\b[^;]*+[;\s]*+", re.IGNORECASE)

_LIST_NAMES = "SELECT name FROM pg_catalog.pg_prepared_statements"

# Only a rollback or a DROP makes every version of psycopg forget its own names.
_DROP_ALL = "SAVEPOINT trio_extreme_names; ROLLBACK TO trio_extreme_names; RELEASE trio_extreme_names; DEALLOCATE ALL"

_STATEMENTS_PER_REFRESH = 256
"""So many statements share the round trip of one `refresh`, however often a handler causes doubt."""

_MOST_COUNTED = 1000


def fits_pipeline(sql: object) -> bool:
    """Return whether this is the text of a single statement that only reads or changes rows."""
    return isinstance(sql, str) and bool(_OF_ROWS.fullmatch(sql)) and psycopg.Pipeline.is_supported()


def send_pending_deallocation(driver: psycopg.Connection[Any]) -> None:
    """Make psycopg send the DEALLOCATE ALL that it may owe. In a pipeline, this needs no round trip.

    After a DROP in a pipeline, psycopg sends it only behind its next statement. If psycopg prepares that statement, it
    goes on using a name that the server has dropped.
    """
    psycopg.Cursor(driver).executemany("", [])


class PreparedStatements:
    """The names of one session. Only the current user of the connection may call the methods."""

    def __init__(self, driver: psycopg.Connection[Any]) -> None:
        self._driver = driver
        #: Ordered from the oldest to the newest.
        self.names: dict[Shape, bytes] = {}
        self.is_in_doubt = True
        # By the hash of the shape, because a text can be long.
        self._uses: Counter[int] = Counter()
        self._serial = 0
        self._statements_until_refresh = 0
        self._transactions = 0
        # The connection's `prepare_threshold`, if rule 4 has turned it off.
        self._saved_threshold: int | None = None

    @property
    def threshold(self) -> int | None:
        """How often a statement runs before it is prepared, or None if the program has turned that off."""
        if self._driver.prepared_max == 0:
            return None
        return self._driver.prepare_threshold if self._saved_threshold is None else self._saved_threshold

    def drop_all(self) -> None:
        """Leave the session and psycopg without any prepared statement, if a transaction is open. This blocks."""
        self.note_rollback()
        if self._driver.info.transaction_status == TransactionStatus.INTRANS:
            psycopg.Cursor(self._driver).execute(_DROP_ALL, prepare=False)

    def has_any_from_sql(self) -> bool:
        """Return whether the session has a statement that PREPARE has made. This blocks."""
        return psycopg.Cursor(self._driver).execute(f"{_LIST_NAMES} WHERE from_sql", prepare=False).rowcount > 0

    def keep_those_from_sql(self) -> None:
        """Apply rule 4. psycopg must have prepared nothing since `drop_all`."""
        self._saved_threshold = self.threshold
        self._driver.prepare_threshold = None

    def note(self, sql: object) -> None:
        """Note that psycopg is about to run a statement."""
        if not self.is_in_doubt and not fits_pipeline(sql):
            self.is_in_doubt = True

    def doubt(self) -> None:
        """Note that the session may lose its prepared statements."""
        self.is_in_doubt = True

    def note_rollback(self) -> None:
        """Like `doubt`, but `refresh` is due at once, because rollbacks are rare."""
        self.doubt()
        self._statements_until_refresh = 0
        self._transactions = 0

    def count_statements(self, count: int) -> None:
        """Note that so many statements could use a name."""
        self._statements_until_refresh -= count

    def count_transaction(self) -> None:
        self._transactions += 1

    @property
    def is_past_threshold(self) -> bool:
        """Whether psycopg would have prepared the move of the checkpoint since the last rollback."""
        # The first transaction may insert the checkpoint, which is another statement than its update.
        return self._transactions > 1 + (self.threshold or 0)

    @property
    def is_refresh_due(self) -> bool:
        return self.is_in_doubt and self._statements_until_refresh <= 0

    def refresh(self) -> None:
        """Forget the names that the session has lost, or that may be stale. This blocks."""
        driver = self._driver
        cursor = driver.cursor(row_factory=tuple_row)
        with driver.pipeline():
            send_pending_deallocation(driver)
            cursor.execute(_LIST_NAMES, prepare=True)
        # The raw result, because a program may have its own loader for text.
        result = cursor.pgresult
        assert result is not None
        left = {result.get_value(row, 0) for row in range(result.ntuples)}
        self.names = {shape: name for shape, name in self.names.items() if name in left}
        if self._saved_threshold is not None and self.names:
            cursor.execute(b";".join(b"DEALLOCATE " + name for name in self.names.values()))
            self.names = {}
        self.is_in_doubt = False
        self._statements_until_refresh = _STATEMENTS_PER_REFRESH

    def count_use(self, shape: Shape) -> int:
        """Count a statement that has no name, and return how often it has been used."""
        if len(self._uses) > _MOST_COUNTED:
            self._uses.clear()
        self._uses[hash(shape)] += 1
        return self._uses[hash(shape)]

    def add(self, shape: Shape) -> bytes:
        """Return a new name, under which the caller must prepare the statement."""
        del self._uses[hash(shape)]
        self._serial += 1
        self.names[shape] = b"_trio_extreme_%d" % self._serial
        return self.names[shape]

    def remove_oldest(self) -> bytes:
        """Forget a name and return it. The caller must deallocate it."""
        return self.names.pop(next(iter(self.names)))
