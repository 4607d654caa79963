"""The task that measures the lag of an active listener."""

import trio

from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running


class WatchSteps(trio.abc.Instrument):
    """Counts how often those tasks run."""

    count = 0

    def before_task_step(self, task):
        self.count += task.name.endswith("_watch_lag")


async def test_steady_events_wake_one_watch_at_each_tick_and_an_idle_hour_none(conn):
    handlers = [Seen() for _ in range(20)]
    async with trio.open_nursery() as nursery:
        for seen in handlers:
            await nursery.start(listen(conn, seen).run)
        trio.lowlevel.add_instrument(steps := WatchSteps())
        for _ in range(20):
            await conn.append("people", new_events(1))
            await trio.sleep(1)  # Each listener is idle for a tick.
        assert [len(seen.checkpoints) for seen in handlers] == [20] * 20
        assert 0 < steps.count <= 20 / 0.8 + 2 * len(handlers)
        await trio.sleep(5)  # The watches leave their poll.
        steps.count = 0
        await trio.sleep(3600)  # The period that is measured.
        trio.lowlevel.remove_instrument(steps)
        assert steps.count == 0
        nursery.cancel_scope.cancel()


async def test_the_lag_is_counted_when_a_handler_hangs_after_steady_events(conn):
    seen = Seen(seconds=lambda event: 100 if event.number == 5 else 0)
    listener = listen(conn, seen)
    async with running(listener):
        for _ in range(6):
            await conn.append("people", new_events(1))
            await trio.sleep(0.5)  # The watch stays in its poll.
        await conn.append("people", new_events(3000))
        await trio.sleep(2)  # A whole tick passes without progress.
        assert listener.status.lag_events == 3001
