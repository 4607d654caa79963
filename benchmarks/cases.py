"""The measured works: each by the bare loop and by the library."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeAlias

from benchmarks import bare, floor, library

Run: TypeAlias = Callable[[int, int], Awaitable[float]]
"""Takes the peer's port and a number of events or appends, and returns the seconds for them."""

EVENTS = 100_000


@dataclass(frozen=True)
class Way:
    """One way to do a work."""

    name: str
    run: Run


@dataclass(frozen=True)
class Work:
    """A number of events or appends, by the bare loop and by the library's interfaces."""

    name: str
    count: int
    baseline: Run
    ways: tuple[Way, ...]


WORKS = (
    Work(
        "live events",
        EVENTS,
        bare.live,
        (
            Way("batches()", library.live_batches),
            Way("async for", library.live_events),
            Way("caught up, batches()", library.caught_up_batches),
            Way("caught up, async for", library.caught_up_events),
        ),
    ),
    Work(
        "events of a group",
        EVENTS,
        bare.acked,
        (
            Way("batches(), ack(batch)", library.acked_batches),
            Way("async for, ack(event)", library.acked_events),
            Way("(floor)", floor.acked),
        ),
    ),
    Work(
        "pages",
        EVENTS,
        bare.pages,
        (
            Way(".pages()", library.pages),
            Way("async for", library.page_events),
            Way("catching up, batches()", library.catch_up_batches),
            Way("catching up, async for", library.catch_up_events),
        ),
    ),
    Work(
        "a listener (to async for)",
        EVENTS,
        library.followed,
        (
            Way("stored each 1000", library.listened),
            Way("stored each", library.listened_each),
            Way("batch=500", library.listened_batches),
        ),
    ),
    Work(
        "pipelined appends",
        20_000,
        bare.append_pipelined,
        (Way("100 tasks", library.append_pipelined), Way("(floor)", floor.append_pipelined)),
    ),
    Work(
        "appends in turn",
        4_000,
        bare.append_in_turn,
        (
            Way("append", library.append_in_turn),
            Way("(floor)", floor.append_in_turn),
            Way("(bare blocking socket)", bare.append_blocking),
        ),
    ),
)
