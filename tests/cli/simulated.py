"""The command line under a mock clock, with nodes in memory instead of the network."""

from unittest.mock import patch

import trio
from trio.testing import MockClock

from tests.cli.shell import run

TCP = "eventstore://admin:changeit@127.0.0.1:1113"
GRPC = "esdb://admin:changeit@127.0.0.1:2113?tls=false"


async def _call_inline(function, *arguments, **_):
    """Stand in for a thread, during which the clock would jump."""
    await trio.lowlevel.checkpoint()
    return function(*arguments)


def _look_up(host, port, *_, **__):
    """Stand in for DNS. A node in memory ignores the host."""
    return [(2, 1, 6, "", (host, port))]


def simulate(scene, line, *more, seconds=3600, stdin=b""):
    """Run a command inside the block of `scene()`, which yields a function like `node.connect`.

    Return its result. If it is still running after `seconds`, it is cancelled, and its exit code is None.
    """
    run_trio, limit = trio.run, trio.CancelScope()

    async def run_in_scene(command):
        async with scene() as connect:
            with patch("trio.open_tcp_stream", connect), patch("socket.getaddrinfo", _look_up), limit:
                limit.deadline = trio.current_time() + seconds
                await command()

    def run_with_mock_clock(command):
        run_trio(run_in_scene, command, clock=MockClock(autojump_threshold=0))

    with patch("trio.run", run_with_mock_clock), patch("trio.to_thread.run_sync", _call_inline):
        result = run(line, *more, stdin=stdin)
    return result._replace(code=None) if limit.cancelled_caught else result
