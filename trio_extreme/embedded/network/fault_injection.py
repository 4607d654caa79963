"""Applies a node's `faults` to the frames that it sends.

Rule 1: without a fault, a connection only checks `stopped` when it reads and `busy` when it sends.
Rule 2: delayed frames keep their order. A late answer also holds back later frames with its correlation id, because no
server pushes an event before it has confirmed the subscription.
Rule 3: the answers to a client's background checks use up no rule, because a test cannot know when those are made.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Protocol, TypeAlias

import trio

from trio_extreme.embedded.network.scheduler import Scheduler
from trio_extreme.embedded.requests.clients import Client
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import BACKGROUND_MARK, Frame, FrameBuffer


class FaultyConnection(Protocol):
    """A connection or a single gRPC call, as faults see it."""

    client: Client
    #: True for a gRPC call. Faults on answers apply to the call, and faults on bytes to its connection.
    is_call: bool
    asked: Frame | None
    hanging_up: bool
    delayed_frames: int

    def queue(self, frame: bytes, /) -> None:
        """Send a frame after those that are queued."""

    def hang_up(self) -> None:
        """Stop answering, and close when the queue has been sent."""

    def cut(self) -> None:
        """Close at once."""


Treatment: TypeAlias = "Callable[[FaultyConnection, bytes], None]"
"""Replaces the sending of a frame. It may call `FaultInjector.send`."""
_PUSHED = (
    Command.STREAM_EVENT_APPEARED,
    Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED,
    Command.CHECKPOINT_REACHED,
)
AnswerTreatment: TypeAlias = "Callable[[FaultyConnection, Frame, bytes], None]"
"""Replaces the sending of an answer. It may call `FaultInjector.pass_on`."""


@dataclass
class Rule:
    """A treatment for the next `left` answers to requests with one of `commands`."""

    commands: Container[int]
    left: int
    treat: AnswerTreatment


class FaultInjector:
    """The active faults of a node, shared by all its connections."""

    def __init__(self, scheduler: Scheduler) -> None:
        #: True while the node is paused.
        self.stopped = False
        #: True if frames must go through `take`.
        self.busy = False
        #: Seconds by which each frame is delayed.
        self.delay = 0.0
        #: True while a stopping node denies streaming gRPC calls, and the scopes in which it cancels the open ones.
        self.has_signal = False
        self.streaming_calls: dict[trio.CancelScope, None] = {}
        self._scheduler = scheduler
        self._paused_tasks = trio.lowlevel.ParkingLot()
        self._rules: list[Rule] = []
        self._late: dict[tuple[FaultyConnection, bytes], list[bytes]] = {}
        self._treatments: dict[FaultyConnection | None, Treatment] = {}
        self._delayed: deque[tuple[float, FaultyConnection, bytes]] = deque()

    def resume(self) -> None:
        self.stopped = False
        self._paused_tasks.unpark_all()

    async def wait_unpaused(self) -> None:
        """Yield to other tasks, and wait while the node is paused."""
        await trio.lowlevel.checkpoint()
        while self.stopped:
            await self._paused_tasks.park()

    def add(self, rule: Rule) -> None:
        """Add a rule. Older rules take precedence."""
        self._rules.append(rule)
        self._update_busy()

    def treat_next(self, connections: Iterable[FaultyConnection | None], treat: Treatment) -> None:
        """Apply `treat` to the next frame of each of these connections. None stands for any one connection."""
        self._treatments.update(dict.fromkeys(connections, treat))
        self._update_busy()

    def set_delay(self, seconds: float) -> None:
        """Delay frames from now on. With 0, send the delayed ones at once."""
        self.delay = seconds
        self._send_due()
        self._update_busy()

    def clear(self) -> None:
        """Remove all treatments, and send late answers at once."""
        self._rules.clear()
        self._treatments.clear()
        for connection, correlation in list(self._late):
            self._release(connection, correlation)
        self._update_busy()

    def forget(self, connection: FaultyConnection) -> None:
        """Discard the state of a closed connection."""
        self._treatments.pop(connection, None)
        for key in [key for key in self._late if key[0] is connection]:
            del self._late[key]
        self._update_busy()

    def _update_busy(self) -> None:
        self.busy = bool(self._rules or self._late or self._treatments or self.delay)

    def take(self, connection: FaultyConnection, frame: bytes) -> None:
        """Apply the active faults to an outgoing frame."""
        # The default size limit is for incoming frames only.
        ((command, _, correlation, _),) = FrameBuffer(len(frame)).feed(frame)
        request = connection.asked
        is_in_background = correlation.endswith(BACKGROUND_MARK)
        if (connection, correlation) in self._late:
            self._late[connection, correlation].append(frame)
        elif request is None or correlation != request[2] or command in _PUSHED or is_in_background:
            self.pass_on(connection, frame)
        elif rule := next((rule for rule in self._rules if request[0] in rule.commands), None):
            rule.left -= 1
            if not rule.left:
                self._rules.remove(rule)
            rule.treat(connection, request, frame)
        else:
            self.pass_on(connection, frame)
        self._update_busy()

    def send_late(self, seconds: float, connection: FaultyConnection, request: Frame, answer: bytes) -> None:
        """Send an answer after `seconds`, while others overtake it."""
        _, _, correlation, _ = request
        self._late[connection, correlation] = [answer]
        self._scheduler.after(seconds, partial(self._release, connection, correlation))

    def is_late(self, client: Client, correlation: bytes) -> bool:
        """Return whether the answer to this request is being held back."""
        return any(connection.client is client and late == correlation for connection, late in self._late)

    def _release(self, connection: FaultyConnection, correlation: bytes) -> None:
        for frame in self._late.pop((connection, correlation), ()):
            self.pass_on(connection, frame)
        self._update_busy()

    def pass_on(self, connection: FaultyConnection, frame: bytes) -> None:
        """Send a frame, unless a treatment is waiting for it."""
        if connection.hanging_up:
            return
        if connection.is_call:
            connection.queue(frame)
            return
        treat = self._treatments.pop(connection, None) or self._treatments.pop(None, self.send)
        treat(connection, frame)

    def send(self, connection: FaultyConnection, frame: bytes) -> None:
        """Queue a frame after the current delay, if there is one."""
        if self.delay:
            self._delayed.append((trio.current_time() + self.delay, connection, frame))
            connection.delayed_frames += 1
            self._scheduler.after(self.delay, self._send_due)
        else:
            connection.queue(frame)

    def _send_due(self) -> None:
        """Queue the delayed frames that are due, or all of them if the delay has ended."""
        now = trio.current_time() if self.delay else float("inf")
        while self._delayed and self._delayed[0][0] <= now:
            _, connection, frame = self._delayed.popleft()
            connection.delayed_frames -= 1
            connection.queue(frame)
