"""What a catch-up subscription does if the leader confirms that it is past the end. `leaders_end.py` asks the leader.

Rule 1: a `start` that the program has chosen may lie in the future. The subscription waits for it.
Rule 2: a missing stream may only be soft-deleted, which some users cannot see. Its next event decides, because a
recreated stream continues its numbers, and a lost one starts at 0.
Rule 3: any other finding raises `CheckpointBeyondEnd`. With `on_ahead="wait"`, that is postponed until the log has
grown past the checkpoint, because the original server may return first.
Rule 4: a finding holds only for the server that it is about. The next server is checked like the first.
"""

from collections.abc import Sequence
from typing import Any, Literal

from trio_extreme.errors import CheckpointBeyondEnd
from trio_extreme.model.advice import AFTER_A_RESTORE
from trio_extreme.model.events import Event
from trio_extreme.model.notices import AheadOfServer
from trio_extreme.reading.catch_up_position import CatchUpPosition
from trio_extreme.reading.leaders_end import PastEnd
from trio_extreme.reading.subscription import logger


class PastEndPolicy:
    """Applies the rules for one subscription. `where` names its stream."""

    def __init__(self, where: str, on_ahead: Literal["wait", "raise"]) -> None:
        self._where = where
        self._on_ahead = on_ahead
        #: The checkpoint just before the `start` of rule 1.
        self.before_start: Any = None
        #: A finding that the next event decides. Until then, all events must pass through `admit`.
        self.pending: PastEnd | None = None
        self._server = 0

    def apply(self, finding: PastEnd, position: CatchUpPosition[Any, Any], server: int) -> AheadOfServer | None:
        """Raise `CheckpointBeyondEnd`, or return the notice for the consumer, if there is one."""
        notice = finding.notice
        if notice.ours == self.before_start:
            last = "it has no events" if notice.servers_last is None else f"its last event is {notice.servers_last}"
            msg = "the subscription to %s waits for its start, which is past the server's end; %s"
            logger.warning(msg, self._where, last)
            return notice
        self.pending = finding
        self._server = server
        if finding.may_be_deleted:
            position.next = 0
            return None
        if self._on_ahead == "raise":
            raise self._error(notice)
        logger.warning("%s. The subscription waits for a server that has the checkpoint", finding.error(self._where))
        return notice

    def holds_for(self, server: int) -> bool:
        """Return whether a finding about this server is pending."""
        return self.pending is not None and server == self._server

    def admit[E: Event](self, events: Sequence[E], server: int) -> Sequence[E]:
        """Return the new ones of the events that follow a pending finding, or raise `CheckpointBeyondEnd`."""
        assert self.pending is not None
        notice = self.pending.notice
        ours: Any = notice.ours
        new = [event for event in events if event.checkpoint > ours]
        is_recreated = self.pending.may_be_deleted and len(new) == len(events)
        if self.holds_for(server) and not is_recreated:
            raise self._error(notice)
        if new:
            self.pending = None
        return new

    def _error(self, notice: AheadOfServer) -> CheckpointBeyondEnd:
        error = CheckpointBeyondEnd(self._where, notice.ours, notice.servers_last)
        error.args = (f"{error}. {AFTER_A_RESTORE}",)
        return error
