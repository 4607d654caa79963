"""`python -m benchmarks.whole_service`: twenty read models in two replicas, compared with plain loops.

Each side has its own node and its own PostgreSQL, and the sides take turns. The run fails if a read model is wrong.
"""

import argparse
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from statistics import median

from benchmarks.postgres_relay import relaying
from benchmarks.whole_service import writes
from benchmarks.whole_service.services import LOOPS, SIDES, Service, running_node, url_of

_SETTLING_TIME = 2.0
"""Seconds after the last command that do not count as idle."""

type _Row = tuple[str, dict[str, float]]
"""A title, and the seconds of each side."""


@dataclass
class _Run:
    """The measurements. Each yields the rows that it has measured together."""

    sides: Sequence[str]
    rounds: int
    seconds: float

    def commands(self, services: dict[str, Service]) -> Iterator[_Row]:
        cost, _ = self._alternate(lambda side: services[side].send_commands("active", self.seconds))
        yield "a command, at ten a second, processor time of both replicas", cost

    def standby(self, services: dict[str, Service]) -> Iterator[_Row]:
        cost, wait = self._alternate(lambda side: services[side].send_commands("standby", self.seconds))
        yield "a command that is sent to the standby, processor time of both replicas", cost
        yield "from an append to `reached` on the standby, by the clock", wait

    def idle(self, services: dict[str, Service]) -> Iterator[_Row]:
        time.sleep(_SETTLING_TIME)  # The work of the last commands must not count.
        before = {side: service.processor_time() for side, service in services.items()}
        period = self.rounds * self.seconds
        time.sleep(period)  # The period that is measured.
        costs = {side: (service.processor_time() - before[side]) / period for side, service in services.items()}
        yield "an idle second, processor time of both replicas", costs

    def status(self, services: dict[str, Service]) -> Iterator[_Row]:
        sides = [side for side in self.sides if side != LOOPS]
        # A wait ends with a refresh of the status, so the next one lasts for a whole interval.
        ages = {side: max(services[side].wait_for_status() for _ in range(1 + self.rounds)) for side in sides}
        yield "the greatest age of a standby's status", ages

    def takeover(self, services: dict[str, Service]) -> Iterator[_Row]:
        (seconds,) = self._alternate(lambda side: [services[side].take_over()])
        yield "from a kill until the standby has updated all read models, by the clock", seconds

    def start(self, services: dict[str, Service]) -> Iterator[_Row]:
        first, again = self._alternate(lambda side: services[side].start_at_a_distance())
        yield "the first start, 5 ms from PostgreSQL, by the clock", first
        yield "a restart, 5 ms from PostgreSQL, by the clock", again

    def importing(self) -> Iterator[_Row]:
        # The command runs on Trio.
        sides = [side for side in self.sides if side != "asyncio"]
        with running_node() as port, relaying(port, 0.001) as (distant_port, _):
            clock, processor = self._alternate(partial(writes.import_streams, url=url_of(distant_port)), sides)
        yield "`import` of 1,000 streams of one event, 1 ms away, by the clock", clock
        yield "`import` of 1,000 streams of one event, 1 ms away, processor time", processor

    def appending(self) -> Iterator[_Row]:
        with running_node() as port:
            clock, processor = self._alternate(partial(writes.append_typed, url=url_of(port)), rounds=3 * self.rounds)
        yield "append 500 typed events, by the clock", clock
        yield "append 500 typed events, processor time", processor

    def _alternate(
        self, measure: Callable[[str], Sequence[float]], sides: Sequence[str] = (), rounds: int = 0
    ) -> list[dict[str, float]]:
        """Let the sides take turns. For each figure of `measure`, return the median of each side."""
        sides = sides or self.sides
        results = [{side: measure(side) for side in sides} for _ in range(rounds or self.rounds)]
        figures = range(len(results[0][sides[0]]))
        return [{side: median(each[side][figure] for each in results) for side in sides} for figure in figures]


_LAYOUTS = {
    "listeners": "twenty listeners",
    "combined": "`Handlers.all`",
    "versioned": "twenty versioned stores",
}
_ON_REPLICAS = {
    "listeners": [_Run.commands, _Run.standby, _Run.idle, _Run.status, _Run.takeover],
    "combined": [_Run.commands],
    "versioned": [_Run.commands, _Run.idle],
}
_STARTS = {"listeners": 2, "versioned": 1}
"""The most rounds of a start. Each takes seconds for each side."""
_WRITES = {"import": _Run.importing, "append": _Run.appending}
_PARTS = [
    *[f"{layout}.{measure.__name__}" for layout, measures in _ON_REPLICAS.items() for measure in measures],
    *[f"{layout}.start" for layout in _STARTS],
    *_WRITES,
]


def _measure_layout(run: _Run, layout: str, parts: list[str]) -> Iterator[_Row]:
    measures = [measure for measure in _ON_REPLICAS[layout] if f"{layout}.{measure.__name__}" in parts]
    if measures:
        with ExitStack() as stack:
            services = {side: Service(stack, side, layout) for side in run.sides}
            for service in services.values():
                service.start_replicas()
            for measure in measures:
                yield from measure(run, services)
            for service in services.values():
                service.check_read_models()
    if f"{layout}.start" in parts:
        with ExitStack() as stack:
            services = {side: Service(stack, side, layout) for side in run.sides}
            yield from replace(run, rounds=min(run.rounds, _STARTS[layout])).start(services)


def _print_row(layout: str, title: str, seconds: dict[str, float]) -> None:
    times = [f"{1000 * seconds[side]:,.1f}" if side in seconds else "" for side in SIDES]
    ratios = [f"{seconds[LOOPS] / seconds[side]:.2f}" if {side, LOOPS} <= seconds.keys() else "" for side in SIDES[1:]]
    print("|", " | ".join([layout, title, *times, *ratios]), "|", flush=True)


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.whole_service", description=__doc__)
    parser.add_argument("parts", nargs="*", choices=_PARTS, help="measure only these (default: all)")
    parser.add_argument("--api", choices=SIDES[1:], help="measure only this API and the plain loops")
    parser.add_argument("--rounds", type=int, default=7, help="the median of this many counts (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=1.6, help="of a round of commands (default %(default)s)")
    arguments = parser.parse_args()
    run = _Run([LOOPS, arguments.api] if arguments.api else SIDES, arguments.rounds, arguments.seconds)
    parts = arguments.parts or _PARTS
    headings = [f"{side}, ms" for side in SIDES] + [f"{side}, times as fast" for side in SIDES[1:]]
    print("| read models | work |", " | ".join(headings), "|")
    print("|---|---" + "|--:" * len(headings) + "|")
    for layout, name in _LAYOUTS.items():
        for row in _measure_layout(run, layout, parts):
            _print_row(name, *row)
    for part, measure in _WRITES.items():
        if part in parts:
            for row in measure(run):
                _print_row("none", *row)


if __name__ == "__main__":
    _main()
