"""A node's copy of the cluster's log.

Rule 1: a replica receives what the master writes, and shows it as soon as a majority has it. The master shows it at
once, but its replies wait for the majority (`MajorityCommitter`).
Rule 2: nothing that a majority has is ever removed. A node that is no longer the master removes everything else.
"""

from bisect import bisect_left
from collections.abc import Callable
from typing import NamedTuple

from trio_extreme.embedded.storage.storage import Batch, MemoryStorage


class Entry(NamedTuple):
    """One batch, and the number of the master's epoch in which it was written."""

    epoch: int
    batch: Batch


class LogCopy(MemoryStorage):
    """The journal is the whole copy, as a real node has it on its disk. The storage has the part that is shown."""

    def __init__(self) -> None:
        super().__init__()
        self.journal: list[Entry] = []
        #: The epoch of the batches that this node writes.
        self.epoch = 0
        #: The number of batches of the journal that are shown.
        self.shown = 0
        #: Called after this node itself has written.
        self.on_write: Callable[[], None] = lambda: None

    def add(self, batch: Batch) -> None:
        """See `Storage`. The batch is shown at once."""
        self.journal.append(Entry(self.epoch, batch))
        self.show()
        self.on_write()

    @property
    def progress(self) -> tuple[int, int]:
        """The node with the highest one has every confirmed batch. Others may have more that were not confirmed."""
        return self.journal[-1].epoch, len(self.journal)

    def show(self) -> Batch:
        """Show the next batch, and return it."""
        batch = self.journal[self.shown].batch
        super().add(batch)
        self.shown += 1
        return batch

    def hide(self, count: int) -> None:
        """Show only the first `count` batches, at least one."""
        gone = [entry.batch for entry in self.journal[count : self.shown]]
        if not gone:
            return
        self.remove(record for batch in gone for record in batch.records)
        for mark in (mark for batch in gone for mark in batch.marks if mark.transaction):
            self._transactions[mark.transaction].remove(mark)
        self.shown = count
        last = self.journal[count - 1].batch
        self.end, self.last = last.end, last.last
        self._marks = {position for position in self._marks if position < self.end}

    def cut(self, count: int) -> bool:
        """Remove all but the first `count` batches, at least one. Return whether there were more."""
        self.hide(count)
        is_more = len(self.journal) > count
        del self.journal[count:]
        return is_more

    def common(self, other: LogCopy) -> int:
        """Return how many batches both begin with. Both have the same objects of the same master."""
        indexes = range(min(len(self.journal), len(other.journal)))
        return bisect_left(indexes, 1, key=lambda index: self.journal[index] is not other.journal[index])
