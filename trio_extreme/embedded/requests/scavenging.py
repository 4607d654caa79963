"""The scavenges of one node: starting and ending them, their points, and their reports.

See docs/internals/protocol.md, 3.11.

From 22.10, a scavenge works up to a scavenge point. If the node was interrupted at one, it finishes that. Otherwise it
takes the last one, unless it has finished that before. Only then does it append a new one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from uuid import UUID

import trio

from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS, has_role
from trio_extreme.embedded.requests.clients import Request
from trio_extreme.embedded.requests.scavenge_history import POINTS, Report, ScavengeHistory, completed, started
from trio_extreme.embedded.requests.scavenge_pass import Scavenge
from trio_extreme.embedded.storage.store import Store
from trio_extreme.wire import schema

_Report = schema.ScavengeDatabaseCompleted
_Finished = schema.ScavengeDatabaseCompleted.ScavengeResult
_Started = schema.ScavengeDatabaseResponse.ScavengeResult
_PAUSE = 0.001
"""Seconds between two steps."""
_POLL = 0.1
"""Seconds between two looks at a paused node, a missing master, or a point that has not arrived."""
_RIGHTS_DELAY = 0.05
"""Seconds after the start of a scavenge until operators may read its reports."""
_REPEATS, _REPEAT_DELAY = 5, 5.0
"""How often a report is sent again while there is no master, and the seconds before each time. Then it is dropped."""
_POINT_POLLS = 300
"""How often a node looks for the point that it has appended."""
_RESTARTED = "the node was restarted"
_OVERFLOW = "eventNumber should be non negative. (Parameter 'eventNumber')"
"""The error at an empty append to a hard-deleted stream: the number after that of a tombstone is negative."""


@dataclass(eq=False)
class _Run:
    """A running scavenge. `started` is in microseconds since 1970, and `request` is answered at the end."""

    started: int
    request: Request | None
    #: None until it has its point.
    scavenge: Scavenge | None = None
    #: When it obeys the first request to stop, on Trio's clock.
    stops_at: float = inf


class Scavenging:
    """Runs one scavenge at a time. Unless `run_in_steps` was called, it finishes at once."""

    def __init__(self, store: Store, history: ScavengeHistory) -> None:
        self._store = store
        self.history = history
        #: Returns the history in the log that takes writes: in a cluster the master's, or None if there is none.
        self.find_history: Callable[[], ScavengeHistory | None] = lambda: history
        #: Returns whether the record at a position will stay in the log: in a cluster, a majority has to have it.
        self.is_confirmed: Callable[[int], bool] = lambda _: True
        #: Returns the HTTP endpoint by which reports name this node.
        self.endpoint: Callable[[], str] = str
        self._running: _Run | None = None
        # The numbers of the last scavenge point that it has begun to work on, and of the last that it has finished.
        self._begun = self._finished = -1
        #: The id and the result of the last scavenge since the node has started.
        self.id, self.result = "", "Unknown"
        self.run_in_steps(lambda _, call: call(), lambda: False)

    def run_in_steps(self, after: Callable[[float, Callable[[], None]], None], is_busy: Callable[[], bool]) -> None:
        """Schedule steps with `after`, so that the node answers in between. Nothing is removed while it `is_busy`."""
        self._after, self._is_busy = after, is_busy

    def stop(self) -> None:
        """End the running scavenge, as an operator does."""
        self._report(self._end("Stopped"))

    async def stop_by_id(self, id: str) -> str | None:
        """Stop the scavenge that a client names, and return its id once it has ended. None if it is not running."""
        await trio.lowlevel.checkpoint()
        version = self._store.version
        run = self._running
        running_id = self.id
        if run is None or not (id == running_id or (id == "current" and version.stops_current_scavenge)):
            return None
        run.stops_at = min(run.stops_at, trio.current_time() + version.stops_scavenges_after)
        try:
            await trio.sleep_until(run.stops_at)
        finally:
            # The scavenge also stops if the client has left.
            if (remaining := run.stops_at - trio.current_time()) > 0:
                self._after(remaining, partial(self._stop_run, run))
            else:
                self._stop_run(run)
        if version.loses_answer_to_stop:
            await trio.sleep_forever()
        return running_id

    def _stop_run(self, run: _Run) -> None:
        if run is self._running:
            self.stop()

    def interrupt(self) -> None:
        """Abandon the running scavenge, like a killed server. That is reported once the node is back."""
        if self.is_running:
            self._after(_PAUSE, partial(self._report_when_back, self._end("Failed", _RESTARTED)))
        self.id, self.result = "", "Unknown"

    def recall(self) -> None:
        """Learn from the node's file how its last scavenge ended, and report one that was still running."""
        if self.history.has_succeeded():
            self._begun = self._finished = self._last_point()
        elif unfinished := self.history.unfinished():
            self._after(_PAUSE, partial(self._report_when_back, completed(unfinished, "Failed", error=_RESTARTED)))

    @property
    def is_running(self) -> bool:
        return self._running is not None

    def begin(self, request: Request | None = None) -> bool:
        """Start a scavenge, or return False if one is running. It answers `request` when it ends."""
        if self.is_running:
            return False
        self.id, self.result = str(UUID(bytes=self._store.new_id())), "InProgress"
        self._running = run = _Run(self._store.now(), request)
        write_rights = partial(self._send, partial(ScavengeHistory.write_rights, id=self.id))
        if self._store.version.reports_end_of_scavenge:
            write_rights()
        else:
            self._after(_RIGHTS_DELAY, write_rights)
        self._report(started(self.id))
        if self._store.version.has_scavenge_points:
            self._choose_point(run)
        else:
            run.scavenge = Scavenge(self._store)
            self._continue(run)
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
        request.complete(reply)

    # Scavenge points

    def _last_point(self) -> int:
        point = self._store.storage.last_event(POINTS)
        return -1 if point is None else point.number

    def _choose_point(self, run: _Run) -> None:
        last = self._last_point()
        if self._begun > self._finished:
            self._wait_for_point(run, self._begun)
        elif last > self._finished:
            self._wait_for_point(run, last)
        elif (history := self.find_history()) is None:
            self._fail("Timed out while trying to write a scavenge point")
        elif history.add_point(last):
            self._wait_for_point(run, last + 1)
        else:
            self._fail("Failed to add new scavenge point: WrongExpectedVersion")

    def _wait_for_point(self, run: _Run, number: int, polls: int = _POINT_POLLS) -> None:
        """Start the work as soon as this node's log has the point for good."""
        if run is not self._running:
            return
        point = self._store.storage.event(POINTS, number)
        if point is not None and self.is_confirmed(point.commit):
            self._begun = number
            if any(position < point.commit for position in self._store.appends_past_tombstones()):
                self._fail(_OVERFLOW)
            else:
                run.scavenge = Scavenge(self._store, point)
                self._continue(run)
        elif polls:
            self._after(_POLL, partial(self._wait_for_point, run, number, polls - 1))
        else:
            self._fail(f"Unable to read back new scavenge point {number}")

    # The work

    def _continue(self, run: _Run) -> None:
        """Do the next step and schedule the one after it, unless the scavenge was stopped."""
        if run is not self._running:
            return
        assert run.scavenge is not None
        if self._store.storage.is_removing or self._is_busy() or not run.scavenge.step():
            self._after(_PAUSE, partial(self._continue, run))
            return
        self._finished = self._begun
        self._report(self._end("Success"))
        if run.request is not None:
            reply = _Report(result=_Finished.Success, total_space_saved=run.scavenge.bytes_saved)
            reply.total_time_ms = max((self._store.now() - run.started) // 1000, 1)
            run.request.complete(reply)

    def _fail(self, error: str) -> None:
        self._report(self._end("Errored", error))

    def _end(self, result: str, error: str | None = None) -> Report:
        run, self._running, self.result = self._running, None, result
        assert run is not None
        saved = 0 if run.scavenge is None else run.scavenge.bytes_saved
        return completed(self.id, result, error=error, microseconds=self._store.now() - run.started, saved=saved)

    # Reports

    def _report(self, report: Report) -> None:
        self._send(lambda history: history.write(report, self.endpoint()))

    def _report_when_back(self, report: Report) -> None:
        if self.find_history() is None:
            self._after(_POLL, partial(self._report_when_back, report))
        else:
            self._report(report)

    def _send(self, write: Callable[[ScavengeHistory], None], repeats: int = _REPEATS) -> None:
        """Call `write` with the history of the master, or give up if there is no master for long."""
        if self._is_busy():
            self._after(_POLL, partial(self._send, write, repeats))
        elif (history := self.find_history()) is not None:
            write(history)
        elif repeats:
            self._after(_REPEAT_DELAY, partial(self._send, write, repeats - 1))
