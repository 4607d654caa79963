"""Pages of the log, and where the next page begins (docs/internals/protocol.md, 3.6)."""

from collections.abc import Sequence
from typing import NamedTuple

from trio_extreme.embedded.storage.records import LogPosition, Record
from trio_extreme.embedded.storage.storage import Batch, Storage
from trio_extreme.errors import TrioExtremeError

EPOCH_SIZE = 168
"""The size of the record that each new master writes, and with which a log begins. It is no event."""


class LogReadError(TrioExtremeError):
    """A read has failed. The server replies with this text."""


class LogPage(NamedTuple):
    """A page of the log: the events, and where the next page begins."""

    records: Sequence[Record]
    next: LogPosition


class Log:
    """The log in a storage. If it is new, its first record is written."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        #: The positions at which the log itself and each new master of this run begin.
        self.epochs = [0]
        #: The events that were scavenged in this run, in the order of the log. Secondary indexes keep their entries.
        self.scavenged: list[Record] = []
        if not storage.end:
            batch = Batch(storage)
            batch.mark(EPOCH_SIZE)
            storage.add(batch)

    @property
    def end(self) -> int:
        return self._storage.end

    @property
    def last(self) -> int:
        return self._storage.last

    def forward(self, start: LogPosition, count: int) -> LogPage:
        """Return the events from a position on, inclusive. After the end there are none, and that is no error."""
        if start.commit > self.end:
            return LogPage([], start)
        self._check(start.commit)
        records = self._storage.forward(start, count)
        return LogPage(records, position_after(records[-1]) if records else start)

    def backward(self, start: LogPosition, count: int) -> LogPage:
        """Return the events before a position, descending. An event is before it if it ends there or earlier."""
        if start.commit > self.end:
            raise LogReadError(f"Requested position {start.commit} is greater than writer checkpoint {self.end}.")
        self._check(start.commit)
        records = self._storage.backward(start, count)
        return LogPage(records, position_before(records[-1]) if records else start)

    def keep_entries(self, records: Sequence[Record]) -> None:
        """Add events that a scavenge removes to `scavenged`, without their data."""
        self.scavenged += [record._replace(id=b"", field=b"") for record in records]
        self.scavenged.sort(key=position_of)

    def _check(self, position: int) -> None:
        """Refuse a position where no record begins, as servers do. The next one will begin at the end."""
        if position != self.end and not self._storage.begins(position):
            raise LogReadError(f"Log record at actual pos {position} has an impossible length: no record begins there.")


def position_of(record: Record) -> LogPosition:
    return LogPosition(record.commit, record.position)


def position_after(record: Record) -> LogPosition:
    """Return where the next page begins after this event."""
    if record.commit == record.position:
        # Servers use 0 here. The pair still sorts before everything at that commit position.
        return LogPosition(record.end, 0)
    return LogPosition(record.commit, record.end)


def position_before(record: Record) -> LogPosition:
    """Return where the next page begins before this event, when reading backwards.

    These positions are at the end of a record. For an event of a transaction, that is the end of its commit.
    """
    if record.commit == record.position:
        return LogPosition(record.position, record.position)
    return LogPosition(record.commit_end, record.position)
