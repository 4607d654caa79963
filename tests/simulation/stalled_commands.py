"""The check that no command stands still without a word: after two minutes without progress, the log has named it."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import trio

from tests.simulation.trace import Trace

STALLED = 120.0
"""Seconds without progress after which a warning must have been logged."""


@dataclass
class _Queue:
    pending: int = 0
    #: When it last made progress, and how many warnings there were then.
    since: float = 0.0
    warnings: int = 0


class StallCheck:
    """Follows the calls of the customers, by replica and stream. A call that ends is progress, even with an error."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self._queues: dict[tuple[str, str], _Queue] = {}
        #: How often a queue was found to stand still, with a warning.
        self.reported = 0

    @contextmanager
    def pending(self, replica: str, stream: str) -> Iterator[None]:
        queue = self._queues.setdefault((replica, stream), _Queue())
        if not queue.pending:
            self._note_progress(queue)
        queue.pending += 1
        try:
            yield
        except Exception:
            self._note_progress(queue)
            raise
        else:
            self._note_progress(queue)
        finally:
            queue.pending -= 1

    def _note_progress(self, queue: _Queue) -> None:
        queue.since, queue.warnings = trio.current_time(), len(self._trace.warnings)

    async def run(self) -> None:
        while True:
            await trio.sleep(5)
            for (replica, stream), queue in self._queues.items():
                if queue.pending and trio.current_time() - queue.since >= STALLED:
                    if any(f"stream {stream!r}" in warning for warning in self._trace.warnings[queue.warnings :]):
                        self.reported += 1
                    else:
                        self._trace.problem(f"{stream} stands still in replica {replica} without a word")
