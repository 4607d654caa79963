"""Checks the transactions of a listener that may have been renamed, until it has passed the suspected checkpoint.

`listeners/diagnostics/renames.py` arms the check. Such a listener must not write to a table that had rows when it
began, because those rows may be its own work. Its first call, the *probe*, must write to some table, because any other
effect may be a duplicate. A row beside the checkpoint has the `Record`, so that a restart does not end the check. That
row is stored data: format 1. All functions block.

Rule 1: the tables are listed before the checkpoint is looked for. Rows that another replica has written in between
therefore come with its checkpoint, and with its record.
Rule 2: the list only shrinks. The listener has written to none of its tables, so one that is empty was emptied.
Rule 3: a probe locks the record before the call, and commits its result. All partitions and replicas make one call.
Rule 4: an empty text counts as no record, because the role may lack the permission to delete a row.
"""

import json
from collections.abc import Callable
from enum import StrEnum
from typing import Any, NamedTuple

from trio_extreme.checkpoints.row_names import FIRST_PASS
from trio_extreme.checkpoints.sql.dead_letters import DEAD_LETTERS
from trio_extreme.checkpoints.sql.session import Move, Session
from trio_extreme.checkpoints.sql.table_use import OWN_PREFIX
from trio_extreme.errors import CheckpointError

_FORMAT = 1


class Probe(StrEnum):
    """The result of a listener's first call."""

    PENDING = "pending"
    #: It has written to a table, or the program has declared the listener as new.
    PASSED = "passed"
    FAILED = "failed"


class Record(NamedTuple):
    """The stored state of an unfinished check."""

    tables: frozenset[str]
    probe: Probe

    @classmethod
    def parse(cls, text: str | None) -> Record | None:
        if not text:
            return None
        try:
            stored = json.loads(text)
            if stored["format"] == _FORMAT:
                return cls(frozenset(stored["tables"]), Probe(stored["probe"]))
        except ValueError, TypeError, KeyError:
            pass
        raise CheckpointError(
            f"the row NAME{FIRST_PASS} of a listener is damaged, or from a newer release: {text[:80]!r}. Upgrade "
            "trio_extreme, or delete the row if the listener was not renamed"
        )

    def __str__(self) -> str:
        return json.dumps({"format": _FORMAT, "probe": self.probe, "tables": sorted(self.tables)})


def load_record(session: Session) -> Record | None:
    return Record.parse(session._select(session.name + FIRST_PASS))


def lock_record(session: Session) -> Record | None:
    """Load the record in the session's transaction, and keep others from changing it."""
    session._execute_own(session._format(session.statements.lock), (session.name + FIRST_PASS,))
    return load_record(session)


def end_record(session: Session) -> None:
    """End the check of the session's listener, if it has one."""
    row = session.name + FIRST_PASS
    if session._select(row) is None:
        return
    if session._can_delete():
        session._execute_own(session._format("DELETE FROM {table} WHERE name = %s"), (row,))
    else:
        session._execute_own(session._format(session.statements.overwrite), ("", row))


def begin_record(session: Session, filled: frozenset[str], *, is_declared: bool) -> Record | None:
    """Store and return the record in a transaction. None if another replica has begun, and needs no check."""
    record = lock_record(session)
    if not session._select(session.name):
        record = Record(filled, Probe.PENDING)
    if record is not None:
        record = Record(record.tables & filled, Probe.PASSED if is_declared else record.probe)
        _store(session, record)
    return record


def _store(session: Session, record: Record) -> None:
    session._replace(session.name + FIRST_PASS, str(record))


def _has_users_table(tables: set[str]) -> bool:
    return any(not table.rpartition(".")[2].startswith(OWN_PREFIX) for table in tables)


class FirstPass:
    """The check of one listener. The sessions of its partitions share it, from several threads.

    `parse` reads the text of a checkpoint. `refuse` returns the error for some tables, or for a probe if there is none.
    With `may_be_tenant`, a call that uses no table at all is no probe, because tenants pass over each other's events.
    """

    def __init__(
        self,
        record: Record,
        limit: Any,
        parse: Callable[[str], Any],
        refuse: Callable[[list[str]], CheckpointError],
        *,
        may_be_tenant: bool,
    ) -> None:
        #: The events up to this checkpoint may have been handled under another name.
        self.limit = limit
        self.probe = record.probe
        self.refuse = refuse
        self._tables = record.tables
        self._parse = parse
        self._may_be_tenant = may_be_tenant

    def covers(self, move: Move) -> bool:
        """Return whether a transaction that is no probe has to be checked."""
        return bool(self._tables) and (move.old is None or self._parse(move.old) < self.limit)

    def begin_probe(self, session: Session) -> None:
        """Make the open transaction the probe, unless another has been. Call this before the handler."""
        record = lock_record(session)
        if self.probe is Probe.PENDING:
            self.probe = Probe.PASSED if record is None else record.probe
        if self.probe is Probe.FAILED:
            raise self.refuse([])
        if self.probe is Probe.PENDING:
            session._watch_writes(is_on=True)
            session.is_probe = True

    def check(self, session: Session) -> None:
        """Raise `CheckpointError` if the open transaction must not be committed, and store the result of a probe."""
        written = session._list_written()
        if (refusal := self.find_refusal(written)) is not None:
            if load_record(session) is not None:
                raise refusal
            # Another process has rebuilt the read model.
            self._tables = frozenset()
        if not session.is_probe:
            return
        is_dead_letter = any(table.endswith(DEAD_LETTERS) for table in written)
        if _has_users_table(written):
            # `probe` changes when the next transaction finds this committed.
            _store(session, Record(self._tables, Probe.PASSED))
        elif not is_dead_letter and (not self._may_be_tenant or _has_users_table(session._list_read())):
            self.probe = Probe.FAILED
            _store(session, Record(self._tables, Probe.FAILED))

    def find_refusal(self, written: set[str]) -> CheckpointError | None:
        tables = sorted(self._tables.intersection(written))
        return self.refuse(tables) if tables else None
