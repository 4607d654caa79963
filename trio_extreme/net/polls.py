"""Periodic work that costs a hundred listeners as much as one.

Timers end at *ticks*, the multiples of their interval, so that they wake the thread together. Tasks that wait for the
same kind of news share a poll: at each tick, one of them asks for all, and only those that have news are woken.

Rule 1: a poll has no task of its own, so nothing outlives the waits.
Rule 2: the members take turns, and pass the turn on before they ask. A request that hangs therefore holds up only its
own task.
Rule 3: news never cancels a request, because cancelling a statement can cost its connection.
Rule 4: a failed request raises its error in the member that made it. The others wake up, and find out for themselves.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

import trio

TICK = 0.8
"""Seconds between two polls for a status, which is then at most a second old."""

SHORT_TICK = TICK / 4
"""Seconds between two polls for a lock."""

_ROUNDING = 1e-6


def tick_before(time: float, interval: float = TICK) -> float:
    """Return the last tick at or before a time."""
    return (time + _ROUNDING) // interval * interval


async def next_tick(interval: float = TICK) -> None:
    await trio.sleep_until(tick_before(trio.current_time(), interval) + interval)


@dataclass(eq=False)
class Member:
    """A task that waits in a poll."""

    news: trio.Event = field(default_factory=trio.Event, init=False)
    waiting: trio.CancelScope = field(default_factory=trio.CancelScope, init=False)

    @property
    def can_ask(self) -> bool:
        """False while its request would have to wait for other work."""
        return True


class _Poll[M: Member]:
    def __init__(self, interval: float) -> None:
        self.members: list[M] = []
        self._interval = interval
        self._due = tick_before(trio.current_time(), interval) + interval
        # Only the wait of the first member has a deadline, so a tick wakes one task.
        self._queue: deque[M] = deque()

    async def until_turn(self, own: M) -> None:
        """Wait until this member has to ask, or has news."""
        while True:
            own.waiting = trio.CancelScope(deadline=inf if self._queue else self._due)
            self._queue.append(own)
            try:
                with own.waiting:
                    await own.news.wait()
                if own.news.is_set():
                    return
                if own.can_ask or not any(member.can_ask for member in self._queue):
                    self._due = tick_before(trio.current_time(), self._interval) + self._interval
                    return
            finally:
                self._leave_queue(own)

    def _leave_queue(self, own: M) -> None:
        was_first = self._queue[0] is own
        self._queue.remove(own)
        if was_first and self._queue:
            self._queue[0].waiting.deadline = self._due


_polls = trio.lowlevel.RunVar[dict[Hashable, _Poll[Any]]]("polls")


async def poll_together[M: Member](
    topic: Hashable, interval: float, own: M, ask: Callable[[list[M]], Awaitable[Iterable[M]]]
) -> None:
    """Wait until `own` has news. `ask` gets all members that wait for the topic, and returns those that have news."""
    if not (polls := _polls.get({})):
        _polls.set(polls)
    key = topic, interval
    poll: _Poll[M] = polls.get(key) or polls.setdefault(key, _Poll(interval))
    poll.members.append(own)
    try:
        await poll.until_turn(own)
        while not own.news.is_set():
            await _ask_for_all(poll.members.copy(), ask)
            if not own.news.is_set():
                await poll.until_turn(own)
    finally:
        poll.members.remove(own)
        if not poll.members:
            del polls[key]


async def _ask_for_all[M: Member](members: list[M], ask: Callable[[list[M]], Awaitable[Iterable[M]]]) -> None:
    try:
        with_news = await ask(members)
    except Exception:  # Rule 4 applies to every error.
        for member in members:
            member.news.set()
        raise
    for member in with_news:
        member.news.set()


@dataclass(eq=False)
class _Sleeper(Member):
    may_sleep: Callable[[], bool]


async def sleep_while(may_sleep: Callable[[], bool], interval: float = TICK) -> None:
    """Sleep until the first tick at which the function returns False. One task calls the functions of all sleepers."""
    await poll_together(_Sleeper, interval, _Sleeper(may_sleep), _find_those_to_wake)


async def _find_those_to_wake(sleepers: list[_Sleeper]) -> list[_Sleeper]:
    return [sleeper for sleeper in sleepers if not sleeper.may_sleep()]  # noqa: ASYNC910 - the poll waits
