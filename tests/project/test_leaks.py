import socket

import pytest
import trio

from tests.support.leaks import FILE_DESCRIPTORS, run_watched


def test_a_task_that_is_left_is_found():
    async def leave_a_task():
        trio.lowlevel.spawn_system_task(trio.sleep_forever, name="trio_extreme.engine.session.forgotten")

    with pytest.raises(AssertionError, match="forgotten"):
        run_watched(leave_a_task)


def test_a_socket_that_is_left_is_found():
    left = []

    async def leave_a_socket():
        left.append(socket.socket())

    if FILE_DESCRIPTORS.exists():
        with pytest.raises(AssertionError, match="socket"):
            run_watched(leave_a_socket)
        left[0].close()
