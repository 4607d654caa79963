"""Listeners in tests: handlers that record their events, and listeners that run in the background."""

from contextlib import asynccontextmanager

import trio

from tests.support.server import is_real, unique
from trio_extreme import STOP, Listener, MemoryCheckpoints


class Seen:
    """A handler that records event numbers or positions."""

    def __init__(self, *, seconds=lambda event: 0, stop_at=None):
        self.checkpoints = []
        self._seconds = seconds
        self._moved = trio.lowlevel.ParkingLot()
        self.stop_at = stop_at
        #: Errors by checkpoint. Each call for that event raises the next one.
        self.errors = {}

    async def __call__(self, event, *_):
        errors = self.errors.get(event.checkpoint)
        if errors:
            raise errors.pop(0)
        await trio.sleep(self._seconds(event))
        if event.checkpoint == self.stop_at:
            return STOP
        self.checkpoints.append(event.checkpoint)
        self._moved.unpark_all()
        return None

    async def wait_for(self, count):
        """Return all events, once there are this many."""
        with trio.fail_after(100):  # noqa: ASYNC912 - it waits if there are too few
            while len(self.checkpoints) < count:
                await self._moved.park()
        return self.checkpoints


@asynccontextmanager
async def running(listener):
    """Run a listener during the block."""
    async with trio.open_nursery() as nursery:
        with trio.fail_after(1000):  # noqa: ASYNC100 - the test waits
            await nursery.start(listener.run)
            yield nursery
        nursery.cancel_scope.cancel()


class Countdown:
    """A `task_status` that sets a deadline. Joining a group can take a real server a second, which must not count."""

    def __init__(self, scope, seconds):
        self._scope = scope
        self._seconds = seconds

    def started(self, _=None):
        self._scope.deadline = trio.current_time() + self._seconds


async def run_for(listener, seconds=10):
    with trio.move_on_after(min(seconds, 10) if is_real() else seconds) as scope:
        if is_real():
            await listener.run(task_status=Countdown(scope, min(seconds, 10)))
        else:
            await listener.run()


def listen(conn, handle, stream="people", **options):
    """Return a listener, by default with checkpoints in memory."""
    options.setdefault("checkpoints", MemoryCheckpoints())
    return Listener(conn, unique(stream), handle, **options)


def logged(caplog, level):
    return [text for *origin, text in caplog.record_tuples if origin == ["trio_extreme.listeners", level]]
