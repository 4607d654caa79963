"""Ctrl-C at moments that the sweep does not reach: while the server is slow, and while the library's code runs."""

import signal
import sys
from functools import partial
from itertools import count

import pytest
import trio

from tests.sessions.actions import GROUP
from tests.sessions.steps import GRPC, TCP
from tests.sessions.sweep import eventually, press_ctrl_c, run_in_main_task
from tests.support.helpers import new_events
from trio_extreme import (
    Credentials,
    GroupListener,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    open_admin,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node
from trio_extreme.testing import browse

pytestmark = pytest.mark.slow


def test_a_second_ctrl_c_ends_the_wait_for_the_last_frames(version):
    async def press_twice():
        for _ in range(2):
            await trio.sleep(0.2)
            press_ctrl_c()

    async def upload(node, nursery):
        # This is more than the buffers of the sockets hold.
        events = [NewEvent("Part", bytes(1_000_000)) for _ in range(14)]
        async with open_connection(node.settings.replace(close_timeout=9)) as conn:
            await conn.append("uploads", NewEvent("Started"))
            node.faults.pause()
            nursery.start_soon(press_twice)
            await conn.append("uploads", events)

    async def program():
        async with open_node(version=version) as node, trio.open_nursery() as nursery:
            with pytest.raises(KeyboardInterrupt):
                await upload(node, nursery)
            nursery.cancel_scope.cancel()

    run_in_main_task(program, is_real_time=True)


class Press:
    """A profiler that sends one Ctrl-C after a built-in call of the library's, where Python runs signal handlers.

    Trio then raises `KeyboardInterrupt` at once, in any task, unless the code is protected.
    """

    def __init__(self, number, is_target):
        self.number = number
        #: The name of the task that was running.
        self.task = None
        self._is_target = is_target
        self._calls = count(1)

    def __call__(self, frame, event, argument):
        if event == "c_return" and frame.f_globals["__name__"].startswith("trio_extreme."):
            task = trio.lowlevel.current_task().name
            if self._is_target(task) and next(self._calls) == self.number:
                self.task = task
                signal.raise_signal(signal.SIGINT)


def sweep_calls(program, is_target, stride):
    """Interrupt a program at one call after another. The program installs the profiler that it gets."""

    async def trial(press):
        try:
            await program(press)
            await trio.lowlevel.checkpoint()
        except KeyboardInterrupt:
            return
        finally:
            sys.setprofile(None)
        assert press.task is None, "Ctrl-C was swallowed"

    for number in count(1, stride):
        press = Press(number, is_target)
        run_in_main_task(partial(trial, press))
        if press.task is None:
            assert number > 1, "the program was never interrupted"
            return


async def handle(event):
    await trio.lowlevel.checkpoint()


def test_ctrl_c_between_the_waits_of_a_cleanup_leaves_no_task():
    async def program(press):
        async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect):
            sys.setprofile(press)

    sweep_calls(program, lambda task: True, 1)


async def serve(version, press, *, is_usable=False):
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.create_persistent("people", "group", GROUP)
        listener = Listener(conn, "people", handle, checkpoints=MemoryCheckpoints())
        sys.setprofile(press)
        try:
            async with run_listeners(listener, GroupListener(conn, "people", "group", handle)):
                await conn.append("people", new_events(2))
                await listener.catch_up()
                # Periodic tasks get their turn.
                await trio.sleep(2)
        finally:
            sys.setprofile(None)
            if is_usable:
                with trio.fail_after(1, shield=True):
                    await conn.ping()


BUSY_TASKS = (
    "TcpSession._read",
    "TcpSession._write",
    "Channel._serve",
    "ClientConnection._write",
    "GrpcSession._carry_out",
    "BackgroundStep._work",
)


@pytest.mark.parametrize("stride", [41, pytest.param(7, marks=pytest.mark.long)])
def test_ctrl_c_in_a_busy_task_leaves_the_connection_open_for_the_last_acks(version, stride):
    sweep_calls(partial(serve, version, is_usable=True), lambda task: task.endswith(BUSY_TASKS), stride)


@pytest.mark.parametrize("name", ["Session._watch", "publishing._sample"])
def test_ctrl_c_in_a_periodic_task_ends_the_listeners(name):
    sweep_calls(partial(serve, TCP), lambda task: task.endswith(name), 5)


@pytest.mark.parametrize("version", [TCP, GRPC])
def test_ctrl_c_while_a_request_is_submitted_arrives_as_such(version):
    async def program(press):
        async with (
            open_node(port=None, version=version) as node,
            open_connection(node.settings, connect=node.connect) as conn,
        ):
            sys.setprofile(press)
            await conn.append("people", NewEvent("t"))
            sys.setprofile(None)

    sweep_calls(program, lambda task: task.startswith("tests."), 5)


@pytest.mark.parametrize("version", [GRPC])
async def test_ctrl_c_can_interrupt_get_credentials_in_the_task_of_a_reader(node):
    passwords = ["changeit", "renewed"]
    protections = []

    async def get_credentials():
        protections.append(trio.lowlevel.currently_ki_protected())
        return Credentials("admin", passwords.pop(0))

    settings = node.settings.replace(username="", password="", get_credentials=get_credentials)
    async with open_connection(settings, connect=node.connect) as conn:
        await conn.append("people", NewEvent("t"))
        async with open_admin(node.settings, connect=node.connect) as admin:
            await admin.reset_password("admin", "renewed")
        async with conn.read_stream("people") as events:
            # After a cancelled wait, a task of the connection reads the page.
            node.faults.pause(1)
            with trio.move_on_after(0.5):
                await anext(events)
            await anext(events)
    assert protections == [False, False]


def test_ctrl_c_ends_browse_without_a_group(capsys):
    async def press_when_serving():
        await eventually(lambda: capsys.readouterr().out)
        press_ctrl_c()

    async def program():
        async with open_node(port=None) as node, trio.open_nursery() as nursery:
            nursery.start_soon(press_when_serving)
            with pytest.raises(KeyboardInterrupt):
                await browse(node)

    run_in_main_task(program, is_real_time=True)


def test_ctrl_c_in_a_grpc_task_of_the_node_arrives_without_a_group():
    async def program(press):
        async with (
            open_node(port=None, version=GRPC) as node,
            open_connection(node.settings, connect=node.connect) as conn,
        ):
            sys.setprofile(press)
            await conn.ping()
            sys.setprofile(None)

    sweep_calls(program, lambda task: task.startswith("trio_extreme.embedded.grpc"), 11)
