"""Scavenging: removing deleted and expired events from the log (docs/protocol.md, 3.11).

Event numbers and positions do not change. The last event of each stream is kept, because it holds the stream's last
number. Unlike the node, real servers leave the newest part of their log alone.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from uuid import UUID

from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS, has_role
from trio_extreme.embedded.requests.clients import Request
from trio_extreme.embedded.requests.scavenge_history import Report, ScavengeHistory, completed, started
from trio_extreme.embedded.storage.log import position_after
from trio_extreme.embedded.storage.reading import first_visible, oldest_visible
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.store import Store
from trio_extreme.wire import schema

_Report = schema.ScavengeDatabaseCompleted
_Finished = schema.ScavengeDatabaseCompleted.ScavengeResult
_Started = schema.ScavengeDatabaseResponse.ScavengeResult
_PAGE = 1000
"""Events to examine in one step."""
_PAUSE = 0.001
"""Seconds between two steps."""
_RETRY = 0.1
"""Seconds until a report is tried again that could not be written."""
_RESTARTED = "the node was restarted"
_OVERFLOW = "eventNumber should be non negative. (Parameter 'eventNumber')"
"""The error at an empty append to a hard-deleted stream: the number after that of a tombstone is negative."""


class Scavenge:
    """One pass over the log, which removes all events hidden by `$tb`, `$maxCount`, `$maxAge` or a hard delete."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._position, self._end = LogPosition(0, 0), store.log.end
        self._hidden: list[Record] = []
        self.started = store.now()
        self.bytes_saved = 0
        #: True if it fails before it removes anything.
        self.is_broken = bool(store.appends_past_tombstones())

    def step(self) -> bool:
        """Examine the next page, and return True if it was the last."""
        storage = self._store.storage
        # In the order of the log, because events that were written together are next to each other in the file.
        records = storage.forward(self._position, _PAGE, with_data=False) if self._position.commit < self._end else ()
        limits = {stream: self._limits(stream) for stream in {record.stream for record in records}}
        for record in records:
            last, lowest, oldest = limits[record.stream]
            if record.number != last and (record.number < lowest or record.written < oldest):
                self._hidden.append(record)
                self.bytes_saved += record.end - record.position
        is_done = len(records) < _PAGE
        if self._hidden and (is_done or len(self._hidden) >= storage.removes_at_once):
            storage.remove(self._hidden)
            self._hidden = []
        if not is_done:
            self._position = position_after(records[-1])
        return is_done

    def _limits(self, stream: str) -> tuple[int, int, int]:
        """Return a stream's last event number, and the lowest number and the oldest date that are visible."""
        last = self._store.storage.last_number(stream)
        if self._store.last_number(stream) == WIDE_TOMBSTONE:
            return last, WIDE_TOMBSTONE, 0
        metadata = self._store.metadata(stream)
        return last, first_visible(metadata, last), oldest_visible(self._store, metadata)


class Scavenging:
    """Runs one scavenge at a time. Unless `run_in_steps` was called, it finishes at once."""

    def __init__(self, store: Store, history: ScavengeHistory) -> None:
        self._store = store
        self.history = history
        #: Returns the history in the log that takes writes: in a cluster the master's, or None if there is none.
        self.find_history: Callable[[], ScavengeHistory | None] = lambda: history
        #: Returns the HTTP endpoint by which reports name this node.
        self.endpoint: Callable[[], str] = str
        self._reports: deque[Report] = deque()
        self._running: Scavenge | None = None
        #: The id of the last scavenge that was started.
        self.id = ""
        self.run_in_steps(lambda _, call: call(), lambda: False)

    def run_in_steps(self, after: Callable[[float, Callable[[], None]], None], is_busy: Callable[[], bool]) -> None:
        """Schedule steps with `after`, so that the node answers in between. Nothing is removed while it `is_busy`."""
        self._after, self._is_busy = after, is_busy

    def stop(self) -> None:
        """End the running scavenge, as an operator does."""
        self._report(self._end("Stopped"))

    def interrupt(self) -> None:
        """Abandon the running scavenge, like a killed server. That is reported once the node is back."""
        if self.is_running:
            self._report(self._end("Failed", _RESTARTED), delay=_PAUSE)

    def report_unfinished(self) -> None:
        """Report the end of a scavenge that was running when the node's file was last open."""
        if unfinished := self.history.unfinished():
            self._report(completed(unfinished, "Failed", error=_RESTARTED), delay=_PAUSE)

    @property
    def is_running(self) -> bool:
        return self._running is not None

    def begin(self, request: Request | None = None) -> bool:
        """Start a scavenge, or return False if one is running. It answers `request` when it ends."""
        if self.is_running:
            return False
        self.id = str(UUID(bytes=self._store.new_id()))
        self._running = Scavenge(self._store)
        self._report(started(self.id))
        self._continue(self._running, request)
        return True

    def scavenge(self, request: Request) -> None:
        """Handle ScavengeDatabase. Servers up to 4.1 answer when they finish, later ones when they start."""
        version, identity = self._store.version, request.identity
        is_allowed = has_role(identity, (ADMINS, OPERATORS))
        if not is_allowed and not version.refuses_scavenges:
            return
        if version.reports_end_of_scavenge:
            refusal = partial(_Report, total_time_ms=1, total_space_saved=0)
            if not is_allowed:
                request.complete(refusal(result=_Finished.Failed, error="Access denied."))
            elif not self.begin(request):
                request.complete(refusal(result=_Finished.InProgress, error="Scavenge already in progress."))
            return
        reply = schema.ScavengeDatabaseResponse(result=_Started.Unauthorized)
        if is_allowed:
            reply.result = _Started.Started if self.begin() else _Started.InProgress
            reply.scavengeId = self.id
        if version.answers_scavenges:
            request.complete(reply)

    def _continue(self, scavenge: Scavenge, request: Request | None) -> None:
        """Do the next step and schedule the one after it, unless the scavenge was stopped."""
        if scavenge is not self._running:
            return
        if scavenge.is_broken:
            self._report(self._end("Errored", _OVERFLOW))
            return
        if self._store.storage.is_removing or self._is_busy() or not scavenge.step():
            self._after(_PAUSE, partial(self._continue, scavenge, request))
            return
        self._report(self._end("Success"))
        if request is not None:
            reply = _Report(result=_Finished.Success, total_space_saved=scavenge.bytes_saved)
            reply.total_time_ms = max((self._store.now() - scavenge.started) // 1000, 1)
            request.complete(reply)

    def _end(self, result: str, error: str | None = None) -> Report:
        scavenge, self._running = self._running, None
        assert scavenge is not None
        time = self._store.now() - scavenge.started
        return completed(self.id, result, error=error, microseconds=time, saved=scavenge.bytes_saved)

    def _report(self, report: Report, delay: float = 0) -> None:
        self._reports.append(report)
        if len(self._reports) > 1:
            return
        if delay:
            self._after(delay, self._write_reports)
        else:
            self._write_reports()

    def _write_reports(self) -> None:
        history = None if self._is_busy() else self.find_history()
        if history is None:
            self._after(_RETRY, self._write_reports)
            return
        while self._reports:
            history.write(self._reports.popleft(), self.endpoint())
