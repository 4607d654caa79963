"""Lets two calls of a handler overlap, for `disturbances.py`. With a store, locks decide how they interleave."""

from contextlib import nullcontext
from copy import copy

import trio

from trio_extreme.checkpoints.drivers.session import DriverSession
from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.model.events import Event
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.testing.listener_check.player import BeforeCommit, Player

_IS_BLOCKED = "SELECT 1 FROM pg_locks WHERE NOT granted AND pid = %s"
_POLL_INTERVAL = 0.005
_OVERLAP_TIME = 2.0
"""Seconds after which the check continues anyway, as a call may wait for a lock outside the database."""


class _Call:
    def __init__(self, player: Player, event: Event, session: Session | None, *, is_overlap: bool) -> None:
        self.event = event
        #: None until the call has ended.
        self.is_done: bool | None = None
        self._player = player
        self._session = session
        self._is_overlap = is_overlap

    async def run(self, before_commit: BeforeCommit | None = None) -> None:
        event = copy(self.event)
        self.is_done = await self._player.try_handle(event, before_commit, self._session, is_overlap=self._is_overlap)

    async def until_ended_or_blocked(self) -> None:
        observer = self._player.model.session
        deadline = trio.current_time() + _OVERLAP_TIME
        while observer is not None and self.is_done is None and trio.current_time() < deadline:
            assert isinstance(self._session, DriverSession)
            await trio.sleep(_POLL_INTERVAL)
            if await observer.query(_IS_BLOCKED, self._session.connection.pid):
                break


async def handle_staggered(player: Player, *pair: Event) -> list[Event]:
    """Begin the second event just before the first commits. Return the events that are done."""
    first, second = await _prepare(player, pair)

    async def let_second_run(_: object) -> None:
        nursery.start_soon(second.run)
        await second.until_ended_or_blocked()

    async with open_plain_nursery() as nursery:
        await first.run(let_second_run)
    return [call.event for call in (first, second) if call.is_done]


async def handle_at_once(player: Player, *events: Event) -> list[Event]:
    """Begin the events together, and hold each call at its first change of an existing row. Return those that are done.

    A call that begins after the other has written can wait for it by accident, as ON CONFLICT DO NOTHING does.
    """
    calls = await _prepare(player, events)
    locks = nullcontext() if player.subject.store is None else player.model.locking_rows()
    async with open_plain_nursery() as nursery, locks:
        for call in calls:
            nursery.start_soon(call.run)
        for call in calls:
            await call.until_ended_or_blocked()
    return [call.event for call in calls if call.is_done]


async def _prepare(player: Player, events: tuple[Event, ...]) -> list[_Call]:
    sessions = (player.session, await player.get_second_session())
    pairs = zip(events, sessions, strict=False)
    return [_Call(player, event, session, is_overlap=len(events) > 1) for event, session in pairs]
