"""The interface of a storage, which holds a node's records, and the storage in memory.

A storage does not know what records mean. `store`, `reading` and `log` decide which events are hidden, for example.

Streams. Event numbers ascend, and there may be gaps where events were removed. A tombstone is an event of the log and
has the last number of its stream, but it is not one of the stream's events.

The log. Events are in the order of their position, which is (commit, prepare). `forward` and `backward` return a
bounded piece. To read more, continue after the last event.

Marks are the positions of records that are no events: the epoch, an empty append, the parts of an explicit transaction,
and removed events. The marks of a transaction carry its id and data, so that it can be committed after a restart.

Adding. Every read sees a batch at once. After a crash, a storage on a disk has all of a batch or nothing of it, and no
batch without the earlier ones.

Arguments are not checked, and nothing here waits.
"""

from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.errors import TrioExtremeError


class StorageError(TrioExtremeError):
    """A node's file cannot be used: another node uses it, it is damaged or of another program, or the disk is full.

    The text names the file, the reason and the remedy.
    """

    def __init__(self, text: str, path: str) -> None:
        super().__init__(text)
        #: The full path of the file.
        self.path = path


def file_error(path: Path, problem: str) -> StorageError:
    return StorageError(f"{path} {problem}", str(path))


class Mark(NamedTuple):
    """The position of a record that is no event. Parts of an explicit transaction also have its id and their data."""

    position: int
    transaction: int = 0
    data: bytes = b""


class Storage(ABC):
    """Records by stream and by position. The module's docstring says what it guarantees."""

    #: The position of the next record, and of the last one that was committed.
    end = last = 0
    #: The number of records to pass to `remove` at a time.
    removes_at_once: int
    #: True while removed records wait for the next commit. Then do not remove more.
    is_removing = False

    @abstractmethod
    def last_number(self, stream: str) -> int:
        """Return the highest event number: -1 if there never was an event, WIDE_TOMBSTONE after a tombstone."""

    @abstractmethod
    def last_event(self, stream: str) -> Record | None:
        """Return the event with the highest number, except a tombstone."""

    @abstractmethod
    def events(self, stream: str, first: int, last: int) -> Sequence[Record]:
        """Return the events with numbers from `first` to `last`, both included, ascending."""

    def event(self, stream: str, number: int) -> Record | None:
        found = self.events(stream, number, number)
        return found[0] if found else None

    @abstractmethod
    def streams(self, prefix: str) -> Iterator[str]:
        """Yield the names of the streams that begin with `prefix`. A stream created meanwhile may come twice or not."""

    @abstractmethod
    def begins(self, position: int) -> bool:
        """Return whether a record begins at this position. It need not be an event."""

    @abstractmethod
    def forward(self, position: LogPosition, count: int, *, with_data: bool = True) -> Sequence[Record]:
        """Return the first `count` events at this position or later. Unless `with_data`, `field` may be empty."""

    @abstractmethod
    def backward(self, position: LogPosition, count: int) -> Sequence[Record]:
        """Return the last `count` events that end at this position or earlier, descending."""

    @abstractmethod
    def transaction(self, id: int) -> Sequence[Mark]:
        """Return the marks of a transaction, ascending."""

    @abstractmethod
    def add(self, batch: Batch) -> None:
        """Add a batch at the end. It has to be created after the last one was added."""

    @abstractmethod
    def remove(self, records: Iterable[Record]) -> None:
        """Remove events, tombstones included, and leave a mark for each.

        They may be visible until that is on the disk. Do not remove the last event of a stream, unless a tombstone
        follows it: its number is the stream's last one.
        """

    def crash(self) -> None:  # noqa: B027 - only a storage on a disk overrides it
        """Lose what a killed process would lose. In memory, that is nothing."""


class Batch:
    """Changes that are added together: create `Batch(storage)`, write to it, then call `storage.add(batch)`."""

    def __init__(self, storage: Storage) -> None:
        self.records: list[Record] = []
        #: The same events by stream.
        self.streams: dict[str, list[Record]] = {}
        self.marks: list[Mark] = []
        #: The storage's `end` and `last` after this batch.
        self.end = storage.end
        self.last = storage.last
        self._storage = storage

    def write(self, *records: Record) -> None:
        """Add events of one stream from `end` on. Those of an explicit transaction are where it wrote them."""
        self.records += records
        self.streams.setdefault(records[0].stream, []).extend(records)
        self.last = records[-1].commit
        self.end = max(self.end, records[-1].commit_end)

    def mark(self, size: int, transaction: int = 0, data: bytes = b"", *, commits: bool = True) -> int:
        """Add a record that is no event, and return its position. Without `commits`, it does not change `last`."""
        position = self.end
        self.marks.append(Mark(position, transaction, data))
        self.end += size
        if commits:
            self.last = position
        return position

    def last_event(self, stream: str) -> Record | None:
        """Return the stream's last event, including those of this batch."""
        records = self.streams.get(stream)
        return records[-1] if records else self._storage.last_event(stream)


_number = attrgetter("number")
_commit = attrgetter("commit")
_position: Callable[[Record], tuple[int, int]] = attrgetter("commit", "position")
_end_position: Callable[[Record], tuple[int, int]] = attrgetter("commit_end", "end")


class MemoryStorage(Storage):
    """A storage that ends with its process."""

    # Each call copies the whole log.
    removes_at_once = 50_000

    def __init__(self) -> None:
        # A tombstone is the last event in its stream's list.
        self._streams: dict[str, list[Record]] = {}
        self._log: list[Record] = []
        self._marks: set[int] = set()
        self._transactions: dict[int, list[Mark]] = {}

    def last_number(self, stream: str) -> int:
        records = self._streams.get(stream)
        return records[-1].number if records else -1

    def last_event(self, stream: str) -> Record | None:
        for record in reversed(self._streams.get(stream, ())):
            if record.number != WIDE_TOMBSTONE:
                return record
        return None

    def events(self, stream: str, first: int, last: int) -> Sequence[Record]:
        records = self._streams.get(stream, ())
        begin = bisect_left(records, first, key=_number)
        return records[begin : bisect_right(records, min(last, WIDE_TOMBSTONE - 1), begin, key=_number)]

    def streams(self, prefix: str) -> Iterator[str]:
        return iter([stream for stream in self._streams if stream.startswith(prefix)])

    def begins(self, position: int) -> bool:
        index = bisect_left(self._log, position, key=_commit)
        return position in self._marks or (index < len(self._log) and self._log[index].commit == position)

    def forward(self, position: LogPosition, count: int, *, with_data: bool = True) -> Sequence[Record]:  # noqa: ARG002 - data in memory costs nothing
        index = bisect_left(self._log, tuple(position), key=_position)
        return self._log[index : index + max(count, 0)]

    def backward(self, position: LogPosition, count: int) -> Sequence[Record]:
        index = bisect_right(self._log, tuple(position), key=_end_position)
        return self._log[max(index - max(count, 0), 0) : index][::-1]

    def transaction(self, id: int) -> Sequence[Mark]:
        return self._transactions.get(id, ())

    def add(self, batch: Batch) -> None:
        self._log += batch.records
        for stream, records in batch.streams.items():
            self._streams.setdefault(stream, []).extend(records)
        for mark in batch.marks:
            self._marks.add(mark.position)
            if mark.transaction:
                self._transactions.setdefault(mark.transaction, []).append(mark)
        self.end, self.last = batch.end, batch.last

    def remove(self, records: Iterable[Record]) -> None:
        removed = {_position(record): record for record in records}
        self._marks.update(record.position for record in removed.values())
        self._log = [record for record in self._log if _position(record) not in removed]
        for stream in {record.stream for record in removed.values()}:
            self._streams[stream] = [record for record in self._streams[stream] if _position(record) not in removed]
