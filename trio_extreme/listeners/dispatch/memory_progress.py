"""The progress of a listener that stores each checkpoint in a `MemoryCheckpoints`.

The text of a checkpoint, with the event's id, costs more than a short handler. This store dies with the process, so
only `load` can tell when a text was made. During a list of events, the text is therefore made when `load` asks for it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf

from trio_extreme.checkpoints.memory import MemoryCheckpoints
from trio_extreme.listeners.progress import Progress
from trio_extreme.reading.event_refs import EventRef


def is_plain_memory(store: object) -> bool:
    """Return whether no code of the user's expects a call of `store` for each event."""
    return type(store) is MemoryCheckpoints and "store" not in vars(store)


class MemoryProgress(Progress):
    """For a listener without `concurrency`, `checkpoint_events` and `checkpoint_seconds`."""

    _checkpoints: MemoryCheckpoints

    @contextmanager
    def delivering(self) -> Iterator[None]:
        with super().delivering(), self._checkpoints._following(self.name, self._newest_text):
            self.max_unstored = inf
            try:
                yield
            finally:
                self.max_unstored = 1
                if self._last_event is not None:
                    self.stored = self.checkpoint
                    self._stored_event_ref = self.event_ref

    def _newest_text(self) -> str | None:
        """Return the text for the last handled event of the list, if there is one. Any thread may call this."""
        if (event := self._last_event) is None:
            return None
        return self._to_text(event.checkpoint, EventRef(event.checkpoint, event.id_bytes, self.origin))
