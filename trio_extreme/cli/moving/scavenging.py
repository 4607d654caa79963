"""Scavenges one node until all that was deleted before is gone from it.

Rule 1: from 22.10, a successful scavenge may only have worked up to an old scavenge point. It counts if it has appended
a new one. The third in a row always counts: the first finishes an interrupted point, and the second takes the last one.
Rule 2: servers up to 4.1 answer at the end. Later ones answer at the start with an id, and report the end in
`$scavenges-ID`. That report can be lost, so we also ask the node whether the scavenge still runs.
Rule 3: if an operator stops our scavenge, or the one that we wait for, no other scavenge follows it.
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from math import inf
from typing import Any, NamedTuple

import trio

from trio_extreme.cli.moving.scavenge_status import NO_POINT, Pages, Reports
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.client.connection import Connection
from trio_extreme.errors import AccessDenied, ConnectFailed, OperationTimedOut, OutcomeUnknown
from trio_extreme.model.backoff import backoff
from trio_extreme.model.values import ScavengeResult, ScavengeStatus, is_integer
from trio_extreme.net.waits import waiting_for

NODE_TIMEOUT = 600.0
"""Seconds for which a node may leave us without an answer, or stay behind its leader."""
_RUNS = 3
_ANSWERS_AT_START = (5, 0)
_HAS_POINTS = (22, 10)
"""The first versions that do."""
_FIRST_POLL = 0.02
_LONGEST_POLL = 2.0
_POLLS_PER_REQUEST = 30
"""Polls after which a node without the page of its running scavenge is asked for another one."""
_LATE_REPORT = 40.0
"""Seconds to wait for the report of a scavenge that has ended. A follower tries to write it for half a minute."""
_UNANSWERED = 3
"""Requests that may get no answer and start nothing."""
_AGAIN = "the same command again"
_OVERFLOW = "eventNumber should be non negative"
_OVERFLOW_CAUSE = (
    "Servers from 26.0.3 fail like this after an append without events to a hard-deleted stream, which trio-extreme"
    " 0.3.0 and other clients can send. Every later scavenge of this database fails too, also after a restart"
)
_OVERFLOW_HINT = (
    "the server's support. A scavenge with the server's option UnsafeIgnoreHardDelete succeeds, but it removes all"
    " tombstones, so hard-deleted streams can be written again"
)


class Scavenged(NamedTuple):
    """The id of a node's last scavenge and the bytes that all have saved, each None if the server does not say."""

    scavenge_id: str | None
    space_saved: int | None
    #: True if the server is known to have scavenge points. Others leave the newest part of their log alone.
    has_points: bool


class ScavengeStopped(CommandFailed):
    """An operator has stopped a scavenge. With `has_successor`, we started another before we learned that."""

    def __init__(self, id: str, node: str, *, has_successor: bool = False) -> None:
        super().__init__(f"scavenge {id} on {node} was stopped", _AGAIN)
        self.has_successor = has_successor


class _Before(NamedTuple):
    """The node's log just before a request: `Reports.history` and `Reports.last_point`."""

    history: dict[str, bool]
    point: int | None


async def scavenge_node(
    conn: Connection,
    node: str,
    notice: Callable[[str], object],
    pages: Pages | None = None,
    *,
    is_alone: bool = True,
    patience: float = NODE_TIMEOUT,
) -> Scavenged:
    """Scavenge as often as needed. Raises `CommandFailed` if a scavenge fails, is stopped, or has an unknown outcome.

    `node` is its name for messages, and `is_alone` says that it belongs to no cluster.
    """
    version = None if pages is None else await pages.version()
    scavenger = _Scavenger(conn, node, notice, pages, version, is_alone=is_alone, patience=patience)
    return await scavenger.repeat()


class _Scavenger:
    def __init__(
        self,
        conn: Connection,
        node: str,
        notice: Callable[[str], object],
        pages: Pages | None,
        version: tuple[int, ...] | None,
        *,
        is_alone: bool,
        patience: float,
    ) -> None:
        self._conn = conn
        self._node = node
        self._notice = notice
        self._reports = Reports(conn, node, patience)
        # None if the version is unknown.
        self._has_points = None if version is None else version >= _HAS_POINTS
        self._pages = pages if self._has_points else None
        self._answer_timeout = patience if version is not None and version >= _ANSWERS_AT_START else inf
        self._is_alone = is_alone
        self._done: list[ScavengeResult] = []
        # The running scavenge that the node has named. It is our own if the answer to our request was lost.
        self._awaited: str | None = None
        self._has_started_extra = False

    async def repeat(self) -> Scavenged:
        befores = []
        while True:
            befores.append(await self._run())
            point = await self._reports.last_point()
            if len(self._done) == _RUNS or await self._is_enough(befores[-1], point):
                break
            why = (
                "the user may not read the scavenge points"
                if point is None
                else "the last scavenge may have used an old scavenge point"
            )
            self._notice(f"{self._node}: scavenging again, to be sure: {why}")
        saved = [one.space_saved for one in self._done if one.space_saved is not None]
        has_points = bool(self._has_points) if point is None else point != befores[0].point
        return Scavenged(self._done[-1].scavenge_id, sum(saved) if saved else None, has_points)

    async def _is_enough(self, before: _Before, point: int | None) -> bool:
        """Return whether the last scavenge has appended a scavenge point, or its server has none."""
        await trio.lowlevel.checkpoint()
        if point is None or before.point is None:
            return self._has_points is False or self._done[-1].scavenge_id is None
        if point in (NO_POINT, before.point):
            return point == NO_POINT
        # No report names its point. The new one is ours unless another scavenge has run meanwhile, on any node.
        others = {one for one in await self._reports.history() if not before.history.get(one)}
        return others <= {one.scavenge_id for one in self._done}

    # One scavenge

    async def _run(self) -> _Before:
        """Run a scavenge from its start to its end, and return the state of the log before it.

        One that is running already does not count, because it may have passed events that were hidden since.
        """
        node = self._node
        unanswered = 0
        is_told = False
        while True:
            history: dict[str, bool] = {}
            # Up to 4.1, members of $ops may scavenge, but not read this.
            with suppress(AccessDenied):
                history = await self._reports.history()
            before = _Before(history, await self._reports.last_point())
            if self._awaited and await self._was_stopped(self._awaited):
                raise ScavengeStopped(self._awaited, node)
            answer = await self._request(history)
            if answer is None:
                unanswered += 1
                if unanswered == _UNANSWERED:
                    msg = f"{node} does not answer the request to scavenge"
                    raise CommandFailed(msg, "the same command with an esdb:// URL, or check the server's log")
            elif answer.status is ScavengeStatus.IN_PROGRESS:
                self._awaited = answer.scavenge_id
                if not is_told:
                    self._notice(f"{node}: another scavenge is running; this one starts after it")
                    is_told = True
                await trio.sleep(_LONGEST_POLL)
            else:
                is_finished = answer.status is ScavengeStatus.FINISHED
                self._done.append(answer if is_finished else await self._follow(answer.scavenge_id))
                return before

    async def _was_stopped(self, id: str) -> bool:
        if report := await self._reports.end_of(id):
            return report.get("result") == "Stopped"
        return self._pages is not None and await self._pages.result_of(id) == "Stopped"

    async def _ask(self) -> ScavengeResult:
        with trio.move_on_after(self._answer_timeout):
            return await self._conn.scavenge()
        raise CommandFailed(f"{self._node} has not answered for {self._answer_timeout:g} s", _AGAIN)

    async def _request(self, earlier: dict[str, bool]) -> ScavengeResult | None:
        """Ask for a scavenge. Return None if there is no answer, and no sign that it has started."""
        try:
            return await self._ask()
        except OutcomeUnknown as error:
            is_ignored = isinstance(error.__cause__, OperationTimedOut)
        # After a lost connection, the report may still be on its way.
        await trio.sleep(_LONGEST_POLL / 4)
        try:
            new = [one for one in await self._reports.history() if one not in earlier]
        except AccessDenied:
            # Over TCP, silence is how servers from 22.10 refuse a user.
            if is_ignored:
                raise
            return None
        # In a cluster it may be that of another node: nodes do not report the address at which we reach them.
        return ScavengeResult(ScavengeStatus.STARTED, scavenge_id=new[0]) if self._is_alone and len(new) == 1 else None

    async def _follow(self, id: str | None) -> ScavengeResult:
        """Wait for the end of a scavenge, and return it if it is a success."""
        if id is None:
            raise CommandFailed(f"{self._node} has started a scavenge without an id, so its end cannot be awaited")
        self._notice(f"{self._node}: scavenge {id} has started")
        name = f"scavenge {id} on {self._node}"
        try:
            report = await self._wait_while_running(id) or await self._wait_for_late_report(id)
        except ConnectFailed as error:
            raise CommandFailed(f"the outcome of {name} is unknown: {error}", _AGAIN) from error
        if report is None:
            msg = f"the outcome of {name} is unknown: it seems to have ended, but the node has no report of that"
            raise CommandFailed(msg, f"{_AGAIN} when the node follows its leader")
        result, reason, saved = (report.get(key) for key in ("result", "error", "spaceSaved"))
        if _OVERFLOW in str(reason):
            raise CommandFailed(f"{name} has failed: {str(reason).rstrip('.')}. {_OVERFLOW_CAUSE}", _OVERFLOW_HINT)
        if result == "Stopped":
            raise ScavengeStopped(id, self._node, has_successor=self._has_started_extra)
        if result != "Success":
            raise CommandFailed(f"{name} has failed: {reason or result or 'it gives no reason'}", _AGAIN)
        saved = saved if is_integer(saved, -(2**63), 2**63) else None
        return ScavengeResult(ScavengeStatus.FINISHED, space_saved=saved, scavenge_id=id)

    async def _wait_while_running(self, id: str) -> dict[str, Any] | None:
        """Return the report of a scavenge's end, or None as soon as it has ended without one."""
        pauses = backoff(_FIRST_POLL, _LONGEST_POLL)
        blind_polls = count(1)
        while (report := await self._reports.end_of(id)) is None:
            current = None if self._pages is None else await self._pages.current()
            if current is None and next(blind_polls) % _POLLS_PER_REQUEST == 0:
                current = await self._find_running(id)
            if current not in (None, id):
                return None
            await trio.sleep(next(pauses))
        return report

    async def _find_running(self, ours: str) -> str:
        """Return the id of the running scavenge, which a node names when it refuses another; or "" for none."""
        with suppress(OutcomeUnknown):
            answer = await self._ask()
            if answer.status is ScavengeStatus.IN_PROGRESS:
                return answer.scavenge_id or ours
            self._has_started_extra = True
            self._notice(
                f"{self._node}: checking whether scavenge {ours} is still running has started another scavenge"
            )
        return ""  # noqa: ASYNC910 - it has asked

    async def _wait_for_late_report(self, id: str) -> dict[str, Any] | None:
        """Return the report of a scavenge that has ended, or else what the node remembers of it."""
        result = None if self._pages is None else await self._pages.result_of(id)
        pauses = backoff(_FIRST_POLL, _LONGEST_POLL)
        with waiting_for(f"the report of scavenge {id}, which has ended on {self._node}"):
            end = trio.current_time() + _LATE_REPORT
            while (report := await self._reports.end_of(id)) is None and trio.current_time() < end:  # noqa: ASYNC110
                await trio.sleep(next(pauses))
        if report is not None or result is None:
            return report
        # A node without any report of ours is behind its leader. It may lack deletes, and points that rule 1 counts on.
        return None if result == "Success" and not await self._reports.of(id) else {"result": result}
