"""Measurements of the library and the bare loop: `python -m benchmarks.sides.ours bare,events live 1113 100000 256`.

The ways take turns for `LEAST_SECONDS` each, on average. A machine's speed changes from second to second, so only
short turns affect all ways alike. The last argument is ignored: the imported modules read the event size from the
environment.
"""

import gc
import json
import sys
from typing import TYPE_CHECKING, Any

import trio

from benchmarks import bare, floor, library
from benchmarks.memory import peak_memory, settle_memory

if TYPE_CHECKING:
    from benchmarks.cases import Run

LEAST_SECONDS = 2.0

WAYS: dict[str, dict[str, Run]] = {
    "bare": {
        "pages": bare.pages,
        "catch_up": bare.pages,
        "live": bare.live,
        "in_turn": bare.append_in_turn,
        "pipelined": bare.append_pipelined,
        "batches": bare.append_batches,
        "group": bare.acked,
        "many": bare.live_to_many,
    },
    "floor": {"in_turn": floor.append_in_turn, "pipelined": floor.append_pipelined, "group": floor.acked},
    "lists": {
        "pages": library.pages,
        "catch_up": library.catch_up_batches,
        "live": library.live_batches,
        "group": library.acked_batches,
    },
    "events": {
        "pages": library.page_events,
        "catch_up": library.catch_up_events,
        "live": library.live_events,
        "in_turn": library.append_in_turn,
        "pipelined": library.append_pipelined,
        "batches": library.append_batches,
        "group": library.acked_events,
        "many": library.live_to_many,
        "b1": library.b1,
        "b2": library.b2,
        "b3": library.b3,
    },
}


def _take_turns(ways: list[str], work: str, port: int, events: int) -> dict[str, dict[str, float]]:
    """Return the seconds that each way took, and its number of events."""
    seconds = dict.fromkeys(ways, 0.0)
    turns = 0
    while sum(seconds.values()) < LEAST_SECONDS * len(ways):
        turns += 1
        for way in ways:
            gc.collect()
            seconds[way] += trio.run(WAYS[way][work], port, events)
    return {way: {"seconds": seconds[way], "count": turns * events} for way in ways}


def _main() -> None:
    ways, work, port, events, _ = sys.argv[1:]
    settle_memory()
    results: dict[str, dict[str, Any]]
    if work == "pings":
        results = {ways: {"pings": trio.run(library.ping_under_load, int(port), int(events))}}
    else:
        results = _take_turns(ways.split(","), work, int(port), int(events))
    print(json.dumps({"sides": results, "memory": peak_memory()}))


if __name__ == "__main__":
    _main()
