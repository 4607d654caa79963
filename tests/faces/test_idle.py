"""An idle connection costs nearly nothing."""

import asyncio

import pytest

from tests.faces.using import in_face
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
