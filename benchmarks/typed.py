"""`python -m benchmarks.typed`: what the library adds to pydantic when it reads and writes typed events.

The two sides of a row take short turns, and each figure is the median of the rounds. Times are processor time.
"""

import argparse
from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from random import Random
from statistics import median
from time import process_time
from timeit import Timer
from typing import Any

from pydantic import TypeAdapter

from trio_extreme import NewEvent
from trio_extreme.testing import recorded

_TURN = 0.005
"""Seconds for which one side runs at a time."""


@dataclass
class _Paid:
    amount: Decimal
    at: datetime


@dataclass
class _Measured:
    price: Decimal
    samples: list[float]


@dataclass
class _Line:
    article: str
    count: int
    price: Decimal


@dataclass
class _Placed:
    lines: list[_Line]


@dataclass
class _Changed:
    changes: dict[str, Any]


_Sides = tuple[Callable[[], object], Callable[[], object]]


def _reading(cls: type, data: bytes) -> _Sides:
    return partial(recorded(cls.__name__, data).parse, cls), partial(TypeAdapter(cls).validate_json, data)


def _reading_with_defaults(count: int, **other: str) -> _Sides:
    """The other side is the library too, with a class that has no defaults and so no check of spellings."""
    names = [f"field_number_{index}" for index in range(count)]
    event = recorded("Placed", dict.fromkeys(names, "some value") | other)
    optional = make_dataclass("Placed", [(name, str, "") for name in names])
    required = make_dataclass("Placed", [(name, str) for name in names])
    return partial(event.parse, optional), partial(event.parse, required)


def _writing(body: object) -> _Sides:
    adapter: TypeAdapter[Any] = TypeAdapter(type(body))

    def unchecked() -> NewEvent:
        value = adapter.dump_python(body, mode="json", by_alias=True, round_trip=True, warnings="error")
        return NewEvent.json(type(body).__name__, value)

    return partial(NewEvent.of, body), unchecked


def _works() -> dict[str, _Sides]:
    random = Random(0)  # noqa: S311 - no secret
    paid = _Paid(Decimal("19.90"), datetime(2026, 1, 2, 3, 4, 5, 678000, UTC))
    measured = _Measured(Decimal("19.90"), [random.random() for _ in range(1000)])
    bare = NewEvent.of(measured).data.replace(b'"19.90"', b"19.90")
    return {
        "`parse`: a quoted `Decimal` and a time": _reading(_Paid, NewEvent.of(paid).data),
        "`parse`: a bare `Decimal` beside 1,000 floats": _reading(_Measured, bare),
        "`parse`: 20 fields with defaults, compared with none": _reading_with_defaults(20),
        "`parse`: the same with a key that no field reads": _reading_with_defaults(20, other="some value"),
        "`NewEvent.of`: a `Decimal` and a time": _writing(paid),
        "`NewEvent.of`: a `Decimal` beside 1,000 floats": _writing(measured),
        "`NewEvent.of`: 100 objects with three fields": _writing(_Placed([_Line("tea", 2, Decimal(3))] * 100)),
        "`NewEvent.of`: 1,000 values without a type": _writing(_Changed({str(key): key for key in range(1000)})),
    }


def _measure(sides: _Sides, rounds: int) -> list[tuple[float, ...]]:
    """Return the seconds of one call of each side, for each round."""
    timers = [Timer(side, timer=process_time) for side in sides]
    timers[0].timeit(10)
    calls = max(10, int(_TURN * 100 / max(timers[0].timeit(100), 1e-6)))
    return [tuple(timer.timeit(calls) / calls for timer in timers) for _ in range(rounds)]


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.typed", description=__doc__)
    parser.add_argument("--rounds", type=int, default=51, help="the median of this many counts (default %(default)s)")
    rounds = parser.parse_args().rounds
    print("| work | µs | without the library's work, µs | ratio |\n|---|--:|--:|--:|")
    for work, sides in _works().items():
        seconds = _measure(sides, rounds)
        ours, plain = (1e6 * median(side) for side in zip(*seconds, strict=True))
        print(f"| {work} | {ours:,.1f} | {plain:,.1f} | {median(a / b for a, b in seconds):.2f} |")


if __name__ == "__main__":
    _main()
