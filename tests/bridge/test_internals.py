"""Each test takes away something of Python that `auto_ack` relies on. Events may then come again, but none is lost."""

import asyncio
import dis
import runpy
import signal
import sys
from contextlib import suppress

import pytest

from tests.bridge.consuming import ALL_FIVE, consume, ctrl_c, interrupt, settings
from tests.bridge.using import AIO, in_face, opened, rest_of_group
from trio_extreme import START, PersistentSettings, aio, blocking
from trio_extreme.bridge import auto_ack, classes

__all__ = ["ctrl_c", "settings"]

pytestmark = pytest.mark.slow


class SealedTask(asyncio.Task):
    def __setattr__(self, name, value):
        if name == "cancel":
            raise AttributeError(name)
        super().__setattr__(name, value)


@in_face
async def test_with_a_task_whose_cancel_cannot_be_replaced_only_a_for_loop_acks(settings):
    async def work():
        async with aio.open_connection(settings) as conn, consume(conn, auto_ack=True) as events:
            async for event in events:
                if event.number == 2:
                    break

    await SealedTask(work())
    assert rest_of_group(settings) == ([2, 3, 4], [])


@in_face
async def test_a_task_gets_its_own_cancel_back(settings):
    task, calls = asyncio.current_task(), []

    def foreign(msg=None):
        calls.append(msg)
        return type(task).cancel(task, msg)

    async with aio.open_connection(settings) as conn:
        for before in (task.cancel, foreign):
            if before is foreign:
                task.cancel = foreign
            async with consume(conn, auto_ack=True) as events:
                await anext(events)
                assert task.cancel != before
                with suppress(TimeoutError):
                    async with asyncio.timeout(None) as timeout:
                        await interrupt(timeout)
            assert task.cancel == before
    del task.cancel
    assert (calls, rest_of_group(settings)) == ([None], (ALL_FIVE, []))


@in_face
async def test_the_end_of_an_inner_block_does_not_look_like_an_interruption(face, settings, ctrl_c):
    async with opened(face, settings) as conn:
        await face.do(conn.create_persistent("people", "other", PersistentSettings(start_from=START)))
        async with face.block(consume(conn, auto_ack=True)) as events:
            await face.next(events)
            async with face.block(conn.subscribe_persistent("people", "other", auto_ack=True)) as others:
                await face.next(others)
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])


@pytest.mark.parametrize("during_the_work", [False, True])
def test_a_later_handler_of_sigint_does_not_hide_ctrl_c(settings, ctrl_c, during_the_work):
    def install():
        signal.signal(signal.SIGINT, signal.default_int_handler)

    with (
        blocking.open_connection(settings) as conn,
        consume(conn, auto_ack=True) as events,
        suppress(KeyboardInterrupt),
    ):
        install()
        for _ in events:
            if during_the_work:
                install()
            ctrl_c()
    assert rest_of_group(settings) == (ALL_FIVE, [])


def rename_opcodes(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(dis, "opmap", {f"NEW_{name}": code for name, code in dis.opmap.items()})
        imported_again = runpy.run_path(auto_ack.__file__)
    monkeypatch.setattr(auto_ack, "_LOOP_STEPS", imported_again["_LOOP_STEPS"])


def hide_frames(monkeypatch):
    monkeypatch.setattr(classes, "sys", type(sys)("sys"))


@pytest.mark.parametrize("take_away", [rename_opcodes, hide_frames])
@in_face
async def test_without_frames_or_opcodes_interrupted_work_is_retried(face, settings, monkeypatch, take_away):
    async def work(event):
        if event.number == 1:
            with suppress(TimeoutError):
                async with face.fail_after(0):
                    await face.do(conn.ping())
        return event.number == 2

    take_away(monkeypatch)
    async with opened(face, settings) as conn, face.block(consume(conn, auto_ack=True)) as events:
        if face is AIO:
            async for event in events:
                if await work(event):
                    break
        else:
            for event in events:
                if await work(event):
                    break
    assert rest_of_group(settings) == ([1, 3, 4], [])
