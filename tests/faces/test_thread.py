"""Trio's thread is woken through its spare task or through its token. Neither way may lose or mix up anything."""

import threading
from contextvars import ContextVar, copy_context
from functools import partial
from queue import SimpleQueue

import pytest
import trio

from tests.faces.using import PATIENCE
from trio_extreme.faces.thread import TrioThread

variable = ContextVar("variable", default="unset")


def start(thread, function):
    """Have a task started in the current context, and return an event for its end."""
    ended = threading.Event()
    thread.post(partial(thread.spawn, function, copy_context(), ended.set))
    return ended


def run(thread, function):
    assert start(thread, function).wait(PATIENCE)


@pytest.fixture
def thread():
    """A thread that stays, as for an open connection, and has a spare task."""
    thread, closing = TrioThread(), trio.Event()
    ended = start(thread, closing.wait)
    run(thread, trio.lowlevel.checkpoint)
    yield thread
    thread.post(closing.set)
    assert ended.wait(PATIENCE)
    thread.join_if_ending()
    assert not thread.is_running


def test_calls_in_turn_share_a_task_but_no_context(thread):
    tasks, seen = set(), []

    async def look():
        tasks.add(trio.lowlevel.current_task())
        seen.append(variable.get())
        await trio.lowlevel.checkpoint()
        seen.append(variable.get())
        variable.set("left behind")

    first = copy_context()
    first.run(variable.set, "first")
    first.run(run, thread, look)
    run(thread, look)
    assert seen == ["first", "first", "unset", "unset"]
    assert len(tasks) == 1


def test_a_call_that_lasts_leaves_the_place_of_the_spare_task_to_another(thread):
    done, tasks = trio.Event(), []

    async def note():
        tasks.append(trio.lowlevel.current_task())

    ended = start(thread, done.wait)
    for _ in range(3):
        run(thread, note)
    thread.post(done.set)
    assert ended.wait(PATIENCE)
    assert tasks[1] is tasks[2]


def test_more_posts_than_a_socket_holds_are_called_in_order(thread):
    held, released, called = threading.Event(), threading.Event(), SimpleQueue()
    tokens = []

    def hold():
        held.set()
        released.wait(PATIENCE)

    async def find_token():
        tokens.append(trio.lowlevel.current_trio_token())

    run(thread, find_token)
    # Through the token, so that the spare task goes on waiting.
    tokens[0].run_sync_soon(hold)
    assert held.wait(PATIENCE)
    for number in range(10_000):
        thread.post(partial(called.put, number))
    released.set()
    assert [called.get(timeout=PATIENCE) for _ in range(10_000)] == list(range(10_000))
