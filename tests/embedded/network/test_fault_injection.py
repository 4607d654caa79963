"""Edge cases of `FaultInjector`, with fake connections."""

from dataclasses import dataclass, field

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from trio_extreme.embedded.network.fault_injection import FaultInjector
from trio_extreme.embedded.network.scheduler import Scheduler
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import Frame, encode_frame

ONE, TWO = bytes([1] * 16), bytes([2] * 16)
PONG = encode_frame(Command.PONG, ONE, b"pong")
OTHER = encode_frame(Command.PONG, TWO, b"other")


@dataclass(eq=False)
class Taker:
    """A connection that only records its queued frames."""

    asked: Frame | None = None
    hanging_up: bool = False
    on_its_way: int = 0
    is_call: bool = False
    queued: list[bytes] = field(default_factory=list)

    def queue(self, frame):
        self.queued.append(frame)


def new_taker(asked=None):
    taker = Taker(asked)
    return taker, taker.queued


@pytest.fixture
def injector(autojump_clock, nursery):
    scheduler = Scheduler()
    nursery.start_soon(scheduler.run)
    return FaultInjector(scheduler)


async def test_a_task_that_is_woken_up_into_the_next_stop_waits_on(injector, nursery):
    injector.stopped = True
    nursery.start_soon(injector.go_on)
    await wait_all_tasks_blocked()
    injector.resume()
    injector.stopped = True
    await wait_all_tasks_blocked()
    assert len(nursery.child_tasks) == 1
    injector.resume()


async def test_a_shorter_delay_overtakes_nothing(injector):
    connection, queued = new_taker()
    injector.set_delay(3)
    injector.take(connection, PONG)
    injector.set_delay(1)
    injector.take(connection, OTHER)
    await trio.sleep(2)
    assert queued == []
    await trio.sleep(1.1)
    assert queued == [PONG, OTHER]


async def test_a_longer_delay_holds_up_nothing_that_is_on_its_way(injector):
    connection, queued = new_taker()
    injector.set_delay(1)
    injector.take(connection, PONG)
    injector.set_delay(3)
    injector.take(connection, OTHER)
    await trio.sleep(1.1)
    assert queued == [PONG]
    await trio.sleep(2)
    assert queued == [PONG, OTHER]
