"""Notices that a running listener skips events because its server was restored or reset, and keeps that in the status.

Each `Runner` has one `RestoreWatch`, which sees what its subscriptions deliver before any handler does.

Rule 1: a checkpoint that a subscription does not check itself is checked once for each server, before any later event.
Rule 2: if the log grows past a checkpoint that was past its end, events were skipped. If the original server returns
instead, none were. After a reconnect, only the time of the event at the checkpoint tells these apart.
Rule 3: skipped events stay in the status until the stored checkpoint goes back, or the listener is started again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

import trio

from trio_extreme.engine.background import background_check
from trio_extreme.errors import CheckpointError, ServerError
from trio_extreme.listeners.progress import is_before
from trio_extreme.listeners.sources.other_logs import REMEDY, OtherLogCheck, furthest_of, needs_read, read_last_covered
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.notices import AheadOfServer, Notice, Reconnected
from trio_extreme.model.values import Position
from trio_extreme.operations.reading import is_unreadable_position
from trio_extreme.reading.leaders_end import PastEnd

logger = logging.getLogger("trio_extreme.listeners")

_POLL_INTERVAL = 1.0

_AHEAD = "skips new events, because its checkpoint is past the server's end"
_MISSING = "needs the permission read_metadata to tell whether its stream was soft-deleted or lost"
_OVERTAKEN = "has skipped events, because its checkpoint was past the server's end"
_OF_OTHER_LOG = "has skipped events, because its checkpoint belonged to another log"
_TO_STOP = "To stop instead, pass on_ahead='raise'"


class _Ahead(NamedTuple):
    """A checkpoint that was past the end of a server at some time."""

    checkpoint: Any
    end: Any
    server: int
    time: datetime
    may_be_deleted: bool


class RestoreWatch:
    """Watches one listener. `stored` returns the last known checkpoints in its store, one for each partition."""

    def __init__(
        self, source: Source, who: str, note_error: Callable[[Exception], None], stored: Callable[[], Sequence[Any]]
    ) -> None:
        self._source = source
        self._who = who
        self._note_error = note_error
        self._stored = stored
        self._checking = trio.Lock()
        self._has_problem = trio.lowlevel.ParkingLot()
        # True after a subscription has started or reconnected, so that the server may be a new one.
        self._is_due = False
        self.clear()

    def clear(self) -> None:
        """Forget all findings, at the start of a run and after a rebuild."""
        self._ahead: _Ahead | None = None
        self._skipped: str | None = None
        # The lowest stored checkpoint at the time of the last finding.
        self._floor: Any = None
        self._check: OtherLogCheck | None = None
        # With an index, the checkpoint of the last received event. The stored one can trail it.
        self._received: Any = None

    @property
    def is_ahead(self) -> bool:
        """True while the checkpoint is past the server's end, so that the lag is unknown."""
        return self._ahead is not None

    @property
    def problem(self) -> str | None:
        """The finding, for the status. Any thread may read it."""
        if (ahead := self._ahead) is None:
            return self._skipped
        return _MISSING if ahead.may_be_deleted else _AHEAD

    @property
    def has_checked(self) -> bool:
        """True if rule 1 is fulfilled for the current server."""
        check = self._check
        return check is not None and check.server == self._source.server and check.is_complete

    def note_subscribed(self, after: Any) -> None:
        self._clear_if_rebuilt()
        if (ahead := self._ahead) is not None:
            furthest = furthest_of(self._source, [after, *self._stored()])
            if furthest is None or not is_before(ahead.end, furthest):
                # Only the previous subscription had come so far, so this one delivers the new events.
                self._ahead = None
        if not self.has_checked:
            # A rebuild may have replaced the checkpoint.
            self._check = None
        self._received = after
        self._is_due = True

    def needs_check(self, items: Sequence[Any]) -> bool:
        """Note some events or a notice. Return whether `check` must see them before they are handled."""
        first = items[0]
        if type(first) is AheadOfServer:
            self._note_ahead(PastEnd(first, self._source.may_be_deleted))
        elif type(first) is Reconnected:
            # The check waits for the next item, which may be `AheadOfServer`.
            self._is_due = True
        elif self._is_due or self._ahead is not None:
            return True
        elif self._source.may_use_index:
            self._note_received(items)
        return False

    async def check(self, items: Sequence[Any]) -> None:
        """Apply rules 1 and 2. It waits for the server, and raises `CheckpointError` with `on_ahead="raise"`."""
        async with self._checking:
            await self._follow_up(is_subscribed=True)
            if self._is_due and self.problem is None:
                await self._check_server()
            self._is_due = self.problem is None and not self.has_checked
            if self._source.may_use_index:
                self._note_received(items)

    async def watch(self) -> None:
        """Keep a finding up to date, for ever. A listener that is filtered, paused or on standby receives nothing."""
        while True:
            if self.problem is None:
                await self._has_problem.park()
            await trio.sleep(_POLL_INTERVAL)
            self._clear_if_rebuilt()
            if self._source.has_server:
                await self._follow_up(is_subscribed=False)

    def _note_received(self, items: Sequence[Any]) -> None:
        if not isinstance(last := items[-1], Notice):
            self._received = last.checkpoint

    # --- rule 1

    async def _check_server(self) -> None:
        while True:
            check = self._check
            if check is None or check.server != self._source.server:
                check = self._begin_check()
            finding = await check.find()
            # A rebuild may have cleared the checkpoint meanwhile, and a reconnect may have changed the server.
            if check is self._check and check.server == self._source.server:
                break
        if isinstance(finding, PastEnd):
            self._check = None
            self._report_partition_ahead(finding)
        elif finding is not None:
            self._report_other_log(finding)

    def _begin_check(self) -> OtherLogCheck:
        source = self._source
        stored = self._stored()
        furthest = furthest_of(source, [self._received, *stored])
        # If all partitions have the same checkpoint, the subscription compares it with the end.
        self._check = OtherLogCheck(
            source, self._who, furthest, compares_end=len(set(stored)) > 1, reads_log=needs_read(source, stored)
        )
        return self._check

    def _report_partition_ahead(self, ahead: PastEnd) -> None:
        error = ahead.error(self._who)
        if self._source.raises_if_ahead:
            raise error
        logger.warning("%s. Some partitions will skip new events. %s. %s", error, REMEDY, _TO_STOP)
        self._note_ahead(ahead)

    def _report_other_log(self, error: CheckpointError) -> None:
        if self._source.raises_if_ahead:
            # Otherwise `catch_up` would count the checkpoint as checked.
            self._check = None
            raise error
        logger.warning("%s. %s", error, _TO_STOP)
        self._skipped = _OF_OTHER_LOG
        self._note_finding(error)

    # --- rule 2

    def _note_ahead(self, ahead: PastEnd) -> None:
        notice = ahead.notice
        server = self._source.server
        self._ahead = _Ahead(notice.ours, notice.servers_last, server, datetime.now(UTC), ahead.may_be_deleted)
        self._note_finding(ahead.error(self._who))

    async def _follow_up(self, *, is_subscribed: bool) -> None:
        """Find out whether the checkpoint is still past the end. After an error, `watch` tries again."""
        if (ahead := self._ahead) is None:
            return
        with background_check("a checkpoint past the end"):
            has_skipped = await self._has_skipped(ahead, is_subscribed=is_subscribed)
            if has_skipped is not None and self._ahead is ahead:
                if has_skipped and self._skipped is None:
                    self._report_overtaken(ahead)
                self._ahead = None

    async def _is_still_ahead(self, ahead: _Ahead) -> bool:
        source = self._source
        if isinstance(ahead.checkpoint, Position) and source.server != ahead.server:
            # On the original server, the checkpoint can lie after the last event.
            return not await source.has_reached(ahead.checkpoint)
        return is_before(await source.read_end(), ahead.checkpoint)

    async def _has_skipped(self, ahead: _Ahead, *, is_subscribed: bool) -> bool | None:
        """Return whether new events have filled the log up to the checkpoint, or None if that is still open."""
        source = self._source
        if await self._is_still_ahead(ahead):
            return None
        if ahead.checkpoint == source.rebuilt:
            return False
        try:
            event = await read_last_covered(source, ahead.checkpoint)
        except ServerError as error:
            if is_unreadable_position(error):
                return True
            raise
        # A recreated stream continues after its deleted events. A log can also grow by records that are no events.
        is_harmless = ahead.may_be_deleted if event is None else not is_before(ahead.end, event.checkpoint)
        if is_harmless:
            return False
        if event is not None and (event.link or event).created >= ahead.time:
            return True
        is_same_server = source.server == ahead.server
        # Behind a proxy, a read can reach another server before the connection notices that.
        return None if is_same_server and not is_subscribed else is_same_server

    def _report_overtaken(self, ahead: _Ahead) -> None:
        since = "" if ahead.end is None else f" after {ahead.end}"
        error = CheckpointError(
            f"{self._who} has skipped the new events{since} up to its checkpoint {ahead.checkpoint}, which was past "
            f"the server's end. {REMEDY}"
        )
        logger.error("%s", error)
        self._skipped = _OVERTAKEN
        self._note_finding(error)

    # --- rule 3

    def _note_finding(self, error: CheckpointError) -> None:
        self._floor = min(self._stored(), default=None)
        self._note_error(error)
        self._has_problem.unpark()

    def _clear_if_rebuilt(self) -> None:
        if self.problem is None:
            return
        lowest = min(self._stored(), default=None)
        if self._floor in (None, self._source.rebuilt):
            # No rebuild goes back further than that, so a later checkpoint has to show it.
            self._floor = lowest
        elif is_before(lowest, self._floor):
            self.clear()
