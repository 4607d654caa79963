"""The network's faults, drawn from the seed: a storm, then calm.

`network` asks this module, and carries out the faults.
"""

from collections.abc import Callable, Iterator
from copy import copy
from random import Random
from typing import Literal, NamedTuple, Self

import trio

Fault = Literal["close", "reset", "silence", "silence there", "silence back", "stall", "stall there"]
"""A connection ends, goes silent without ending, or stalls for a while."""

ConnectResult = Literal["accept", "refuse", "ignore", "late"]

_FAULTS: dict[Fault, int] = {
    "close": 30,
    "reset": 30,
    "silence": 10,
    "silence there": 8,
    "silence back": 8,
    "stall": 10,
    "stall there": 10,
}
_CONNECT_RESULTS: dict[ConnectResult, int] = {"accept": 80, "refuse": 10, "ignore": 4, "late": 6}

_CAPACITIES = (256 * 1024, 16 * 1024, 2048, 2048)
"""Bytes that one direction holds before its writer has to wait."""

_LATENCIES = (0.0, 0.0, 0.001, 0.02, 0.1, 0.3)
"""Seconds on the way, at most."""


class PlannedFault(NamedTuple):
    """The fault of one connection: after some seconds, or after some bytes in one direction, often inside a frame."""

    fault: Fault
    seconds: float | None = None
    #: Bytes to the node or from it. The other one is None.
    bytes_there: int | None = None
    bytes_back: int | None = None


class NetworkFaults:
    """Draws faults until `calm_at`, and none afterwards.

    `random_source` returns the random source for a name.
    """

    def __init__(self, random_source: Callable[[str], Random], calm_at: float) -> None:
        self._random_source = random_source
        self._random = random = random_source("the day")
        self.calm_at = calm_at
        # The probabilities that a connection has a fault, and that a chunk is split.
        self._roughness = random.choice((0.0, 0.3, 0.6, 0.9, 0.9))
        self.tearing = random.choice((0.0, 0.1, 0.5))

    def over(self, name: str) -> Self:
        """The faults of one attempt to connect and its connection, independent of the others."""
        here = copy(self)
        here._random = self._random_source(name)
        return here

    @property
    def is_calm(self) -> bool:
        return trio.current_time() >= self.calm_at

    def connect_result(self) -> ConnectResult:
        """Return the fault of an attempt to connect."""
        if self.is_calm or self._random.random() >= self._roughness:
            return "accept"
        return self._draw(_CONNECT_RESULTS)

    def planned_fault(self) -> PlannedFault | None:
        """Return the fault of a connection that is opened before the calm."""
        if self.is_calm or self._random.random() >= self._roughness:
            return None
        fault = self._draw(_FAULTS)
        if self._random.random() < 0.4:
            return PlannedFault(fault, seconds=self._random.expovariate(1 / 3))
        # Half of the faults hit the first frames, however many follow.
        count = round(2 ** self._random.uniform(0, 15))
        return (
            PlannedFault(fault, bytes_there=count)
            if self._random.random() < 0.5
            else PlannedFault(fault, bytes_back=count)
        )

    def capacity(self) -> int:
        """Bytes that one direction of a new connection holds."""
        return self._random.choice(_CAPACITIES)

    def latency(self) -> float:
        """Seconds at most that each piece takes on a new connection."""
        return self._random.choice(_LATENCIES)

    def delay(self, latency: float) -> float:
        """Seconds that this piece takes."""
        return 0.0 if self.is_calm or not latency else self._random.uniform(0, latency)

    def pieces(self, chunk: bytes) -> Iterator[bytes]:
        """Yield the chunk, whole or split at random offsets."""
        while len(chunk) > 1 and not self.is_calm and self._random.random() < self.tearing:
            at = self._random.randrange(1, len(chunk))
            yield chunk[:at]
            chunk = chunk[at:]
        yield chunk

    def stall_end(self) -> float:
        """When a stall that begins now is over; no later than the storm."""
        return min(self.calm_at, trio.current_time() + self._random.expovariate(1 / 2))

    def _draw(self, weights: dict[Fault, int] | dict[ConnectResult, int]) -> Fault | ConnectResult:
        return self._random.choices(list(weights), list(weights.values()))[0]
