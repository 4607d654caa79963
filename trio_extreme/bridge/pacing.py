"""Gives Trio's thread its turns beside a busy asyncio loop.

A busy loop drops Python's lock for microseconds at each `select`, and has it back before another thread wakes. That
restarts the other thread's timer, so it would never run, and the server would miss its heartbeats. So a timer blocks
such a loop now and then, until Trio has done its work. An idle loop leaves the thread asleep.

A turn costs two changes of threads, even if Trio has nothing to do. So turns become rarer while they are not needed, as
during a batch that a handler works through on the loop.
"""

import asyncio
import time
from contextvars import Context
from weakref import WeakValueDictionary

from trio_extreme.bridge.clock import now
from trio_extreme.bridge.thread import TrioThread
from trio_extreme.reading.readers import TURN

_SHORTEST_REST = 0.001
_REST_AT_A_CALL = 0.1
_LONGEST_REST = 0.5
"""Seconds between two looks at the loop. The longest is below the second that servers allow for a heartbeat."""

_BUSY_STEP = 0.0005
_LONGEST_BUSY_REST = 0.01
"""Seconds that each turn that leaves Trio idle adds to the rest of a busy loop, and the limit of that."""

_BUSY = 0.25
_AWAKE = 0.02
"""The shares of the time that a loop computes from which it is busy, and may be busy on an overloaded machine."""

_pacers: WeakValueDictionary[tuple[TrioThread, int], _Pacer] = WeakValueDictionary()
"""By thread and id of the loop. Only the loop's timer keeps a pacer alive."""


def pace(thread: TrioThread, loop: asyncio.AbstractEventLoop) -> None:
    """Watch a loop as long as the thread runs. Call it on that loop, at each call and after each callback."""
    pacer = _pacers.get((thread, id(loop)))
    if pacer is None:
        _pacers[thread, id(loop)] = _Pacer(thread, loop)
        return
    pacer.idle_turns = 0
    if pacer.rest > pacer.rest_at_a_call:
        pacer.timer.cancel()
        pacer.plan(pacer.rest_at_a_call)


class _Pacer:
    def __init__(self, thread: TrioThread, loop: asyncio.AbstractEventLoop) -> None:
        self._thread = thread
        self._loop = loop
        #: The turns in a row that left Trio idle, since the loop last gave it work.
        self.idle_turns = 0
        self.rest_at_a_call = _REST_AT_A_CALL
        self.plan(_SHORTEST_REST)

    def plan(self, rest: float) -> None:
        self.rest = rest
        self.timer = self._loop.call_later(rest, self._look, now(), time.thread_time(), context=Context())

    def _look(self, began: float, computed: float) -> None:
        if not self._thread.has_work:
            del _pacers[self._thread, id(self._loop)]
            return
        elapsed = now() - began
        computed = time.thread_time() - computed
        is_busy = computed > _BUSY * elapsed
        if is_busy or (self.rest >= _REST_AT_A_CALL and computed > _AWAKE * elapsed):
            self._give_way()
        if is_busy:
            self.rest_at_a_call = _SHORTEST_REST
            self.plan(max(_SHORTEST_REST, min(self.idle_turns * _BUSY_STEP, _LONGEST_BUSY_REST)))
        else:
            self.rest_at_a_call = _REST_AT_A_CALL
            self.plan(min(2 * self.rest, _REST_AT_A_CALL if computed > _AWAKE * elapsed else _LONGEST_REST))

    def _give_way(self) -> None:
        began = now()
        self._thread.give_way(TURN)
        # Only a turn that was used up has left work undone.
        self.idle_turns = self.idle_turns + 1 if now() - began < TURN else 0
