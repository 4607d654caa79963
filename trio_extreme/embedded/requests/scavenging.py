"""Scavenging: removing deleted and expired events from the log (docs/protocol.md, 3.11).

Event numbers and positions do not change. The last event of each stream is kept, because it holds the stream's last
number. Unlike the node, real servers leave the newest part of their log alone.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import NamedTuple
from uuid import UUID

from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS
from trio_extreme.embedded.requests.clients import Request
from trio_extreme.embedded.storage.log import position_after
from trio_extreme.embedded.storage.reading import first_visible, oldest_visible
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.store import Store
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_Finished = schema.ScavengeDatabaseCompleted.ScavengeResult
_Started = schema.ScavengeDatabaseResponse.ScavengeResult
_PAGE = 1000
"""Events to examine in one step."""
_PAUSE = 0.001
"""Seconds between two steps."""


class Scavenging:
    """Runs one scavenge at a time. Unless `run_in_steps` was called, it finishes at once."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._after: Callable[[float, Callable[[], None]], None] | None = None
        self._is_busy: Callable[[], bool] = lambda: False
        self._steps: Generator[int, None, int] | None = None
        #: The id of the last scavenge that was started.
        self.id = ""
        self._saved = 0
        self._started = 0
        # The request to answer when it has finished.
        self._request: Request | None = None

    def run_in_steps(self, after: Callable[[float, Callable[[], None]], None], is_busy: Callable[[], bool]) -> None:
        """Schedule steps with `after`, so that the node answers in between. Nothing is removed while it `is_busy`."""
        self._after, self._is_busy = after, is_busy

    def stop(self) -> None:
        """Abandon the running scavenge, like a killed server."""
        self._steps = self._request = None

    @property
    def is_running(self) -> bool:
        """True while a scavenge is running."""
        return self._steps is not None

    def begin(self) -> bool:
        """Start a scavenge unless one is running, and return whether it was started."""
        if self.is_running:
            return False
        self.id = str(UUID(bytes=self._store.new_id()))
        self._start(None)
        return True

    def scavenge(self, request: Request) -> None:
        """Handle ScavengeDatabase. Servers up to 4.1 answer when they finish, later ones when they start."""
        identity = request.identity
        is_allowed = identity is not None and not identity.roles.isdisjoint((ADMINS, OPERATORS))
        if not is_allowed and not self._store.version.refuses_scavenges:
            return
        if self._store.version.reports_end_of_scavenge:
            if not is_allowed:
                self._report(request, _Finished.Failed, "Access denied.")
            elif self.is_running:
                self._report(request, _Finished.InProgress, "Scavenge already in progress.")
            else:
                self._start(request)
            return
        reply = schema.ScavengeDatabaseResponse(result=_Started.Unauthorized)
        if is_allowed:
            reply.result = _Started.Started if self.begin() else _Started.InProgress
            reply.scavengeId = self.id
        if self._store.version.answers_scavenges:
            request.reply(Command.SCAVENGE_DATABASE_COMPLETED, reply)

    def _report(self, request: Request, result: _Finished, error: str = "", milliseconds: int = 1) -> None:
        reply = schema.ScavengeDatabaseCompleted(result=result, total_time_ms=milliseconds, total_space_saved=0)
        if error:
            reply.error = error
        else:
            reply.total_space_saved = self._saved
        request.reply(Command.SCAVENGE_DATABASE_COMPLETED, reply)

    def _start(self, request: Request | None) -> None:
        self._steps, self._request = scavenge_in_steps(self._store), request
        self._saved, self._started = 0, self._store.now()
        self._continue(self._steps)

    def _continue(self, steps: Generator[int, None, int]) -> None:
        """Do the next step and arrange for the one after it, unless the scavenge was stopped."""
        while steps is self._steps:
            is_busy = self._after is not None and (self._store.storage.is_removing or self._is_busy())
            try:
                self._saved += 0 if is_busy else next(steps)
            except StopIteration as finished:
                self._saved += finished.value
                request, self._request, self._steps = self._request, None, None
                if request is not None:
                    milliseconds = max((self._store.now() - self._started) // 1000, 1)
                    self._report(request, _Finished.Success, milliseconds=milliseconds)
                return
            if self._after is not None:
                self._after(_PAUSE, lambda: self._continue(steps))
                return


def scavenge_in_steps(store: Store) -> Generator[int, None, int]:
    """Remove all events hidden by `$tb`, `$maxCount`, `$maxAge` or a hard delete, in short steps.

    Yields the bytes freed by each step. Those of the last step are returned instead, so that no pause follows it.
    """
    storage = store.storage
    position, end = LogPosition(0, 0), storage.end
    hidden: list[Record] = []
    saved = 0
    # In the order of the log, because events that were written together are next to each other in the file.
    while position.commit < end and (records := storage.outlines(position, _PAGE)):
        found = _hidden(store, records)
        hidden += found
        if len(hidden) >= storage.removes_at_once:
            storage.remove(hidden)
            hidden = []
        position = position_after(records[-1])
        saved = sum(record.end - record.position for record in found)
        if len(records) == _PAGE:
            yield saved
            saved = 0
    if hidden:
        storage.remove(hidden)
    return saved


class _Limits(NamedTuple):
    """A stream keeps its `last` event, and all that are neither below `lowest` nor older than `oldest`."""

    last: int
    lowest: int
    oldest: int


def _hidden(store: Store, records: Sequence[Record]) -> list[Record]:
    """Return the records that are deleted or expired."""
    limits: dict[str, _Limits] = {}
    hidden = []
    for record in records:
        stream, number = record.stream, record.number
        limit = limits.get(stream)
        if limit is None:
            last = store.storage.last_number(stream)
            if store.last_number(stream) == WIDE_TOMBSTONE:
                limit = _Limits(last, WIDE_TOMBSTONE, 0)
            else:
                metadata = store.metadata(stream)
                limit = _Limits(last, first_visible(metadata, last), oldest_visible(store, metadata))
            limits[stream] = limit
        if number != limit.last and (number < limit.lowest or record.written < limit.oldest):
            hidden.append(record)
    return hidden
