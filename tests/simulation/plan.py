"""The plan of a seed: the server version, the clients' settings, and the rate of faults."""

from collections.abc import Sequence
from typing import NamedTuple, TypeVar

from tests.simulation.determinism import random_source
from trio_extreme import Settings
from trio_extreme.embedded.versions import VERSIONS
from trio_extreme.wire.commands import Command

T = TypeVar("T")

_MIB = 1024 * 1024
_GRPC_VERSIONS = ("22.10", "23.10", "26.1", "26.1")


class Plan(NamedTuple):
    """Times are in seconds."""

    version: str
    #: One for each client.
    settings: tuple[Settings, ...]
    #: When the last fault is over.
    calm_at: float
    #: Faults of the node a second, and how long the longest lasts.
    fault_rate: float
    longest_fault: float
    #: How often a second the whole program stands still for a while.
    stall_rate: float
    #: The node often carries out this command without answering, and then restarts.
    crash_on: Command | None
    #: Scavenges a second, and how often a second the next joins of groups are answered late.
    scavenge_rate: float
    late_join_rate: float


def make_plan(seed: int) -> Plan:
    """The plan of a seed. Each part of it is drawn from a source of its own."""

    def draw(name: str, choices: Sequence[T]) -> T:
        return random_source(seed, name, of="plan").choice(choices)

    return Plan(
        version=draw("version", list(VERSIONS)),
        settings=tuple(_settings(seed, number) for number in range(draw("clients", (1, 1, 2)))),
        calm_at=draw("calm", (5.0, 12.0, 25.0)),
        fault_rate=draw("fault rate", (0.0, 0.1, 0.3, 0.6)),
        longest_fault=draw("longest fault", (1.0, 5.0)),
        stall_rate=draw("stall rate", (0.0, 0.0, 0.05)),
        crash_on=draw("ambush", (None, Command.WRITE_EVENTS, Command.TRANSACTION_COMMIT)),
        scavenge_rate=draw("scavenge rate", (0.0, 0.0, 0.3, 1.0)),
        late_join_rate=draw("late join rate", (0.0, 0.5)),
    )


def over_grpc(seed: int) -> Plan:
    """The plan of the same day with clients that speak gRPC."""
    plan, version = make_plan(seed), random_source(seed, "gRPC version", of="plan").choice(_GRPC_VERSIONS)
    settings = tuple(one.replace(grpc=True, port=2113) for one in plan.settings)
    if plan.scavenge_rate and random_source(seed, "large buffers", of="plan").random() < 0.6:
        # A subscription whose buffer overflows reads the events again, and so hides that the server has dropped one.
        settings = tuple(one.replace(buffer_events=1000, buffer_bytes=8 * _MIB) for one in settings)
    return plan._replace(version=version, settings=settings)


_SETTINGS: dict[str, Sequence[object]] = {
    "connect_timeout": (0.5, 1.5, 3.0),
    "identify_timeout": (0.5, 2.0),
    "reconnect_delay": (0.01, 0.1, 0.5),
    "max_reconnect_delay": (0.5, 2.0, 5.0),
    "heartbeat_interval": (0.5, 1.0, 2.0, 6.0),
    "heartbeat_timeout": (0.5, 1.0, 3.0),
    "attempt_timeout": (1.0, 3.0, 7.0),
    "operation_timeout": (5.0, 10.0, 30.0),
    "max_in_flight": (1, 3, 10, 5000),
    "max_queued_bytes": (1, 10_000, 64 * _MIB),
    "buffer_events": (1, 3, 20, 1000),
    "buffer_bytes": (1, 5000, 8 * _MIB, 8 * _MIB),
    "page_size": (1, 2, 10, 500),
}
"""Short timeouts and small limits make rare situations frequent."""


def _settings(seed: int, number: int) -> Settings:
    drawn = {
        name: random_source(seed, name, of=f"settings {number}").choice(choices) for name, choices in _SETTINGS.items()
    }
    return Settings(
        host="node",
        tls=False,
        username="admin",
        password="changeit",
        connection_name="simulation",
        first_attempts=None,
        **drawn,  # type: ignore[arg-type]
    )
