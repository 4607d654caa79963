"""An idle loop leaves Trio's thread asleep, and a busy one gives way to it."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from tests.support.bridge_apis import AIO, cancel, compute, in_face, until
from trio_extreme import aio
from trio_extreme.bridge import pacing
from trio_extreme.bridge.thread import TrioThread


@pytest.mark.slow
@in_face
async def test_an_idle_loop_wakes_twice_a_second_and_leaves_trios_thread_asleep(settings, monkeypatch):
    calls = []

    def counting(function):
        return lambda *args: calls.append(function.__name__) or function(*args)

    monkeypatch.setattr(pacing._Pacer, "_look", counting(pacing._Pacer._look))
    monkeypatch.setattr(TrioThread, "post", counting(TrioThread.post))
    async with aio.open_connection(settings):
        await asyncio.sleep(0.6)
        calls.clear()
        await asyncio.sleep(1)
        assert calls in (["_look"] * count for count in (1, 2, 3))


@in_face
async def test_a_busy_loop_gives_way_while_no_call_waits(settings, monkeypatch):
    """test_busy_loop.py shows the effect, but only where the processors are not busy too."""
    turns = []
    async with aio.open_connection(settings):
        monkeypatch.setattr(TrioThread, "give_way", lambda _, seconds: turns.append(seconds))
        busy = asyncio.create_task(compute())
        await until(AIO, lambda: len(turns) >= 3)
        await cancel(busy)


class BusyLoop:
    """Stands for a loop that computes all the time, for its clock, and for Trio's thread."""

    has_work = True

    def __init__(self, monkeypatch):
        self.time = self.turn = 0.0
        monkeypatch.setattr(pacing, "now", lambda: self.time)
        monkeypatch.setattr(pacing, "time", SimpleNamespace(thread_time=lambda: self.time))
        pacing.pace(self, self)

    def call_later(self, rest, function, *args, context):
        self.rest, self._look = rest, partial(function, *args)
        return SimpleNamespace(cancel=lambda: None)

    def give_way(self, seconds):
        self.time += min(self.turn, 1.01 * seconds)

    def rests(self, count):
        """Return the milliseconds before each of the next turns."""
        rests = []
        for _ in range(count):
            rests.append(round(self.rest * 1000, 1))
            self.time += self.rest
            self._look()
        return rests


def test_turns_become_rarer_until_a_call_or_until_trio_uses_one_up(monkeypatch):
    loop = BusyLoop(monkeypatch)
    assert loop.rests(5) == [1, 1, 1, 1.5, 2]
    assert max(loop.rests(100)) == 10
    pacing.pace(loop, loop)
    assert loop.rests(5) == [1, 1, 1, 1.5, 2]
    loop.turn = 1
    assert loop.rests(5) == [2.5, 1, 1, 1, 1]
