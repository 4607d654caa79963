"""An idle loop leaves Trio's thread asleep, and a busy one gives way to it."""

import asyncio

import pytest

from tests.faces.test_busy_loop import compute
from tests.faces.using import AIO, cancel, in_face, until
from trio_extreme import aio
from trio_extreme.faces import pacing
from trio_extreme.faces.thread import TrioThread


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
