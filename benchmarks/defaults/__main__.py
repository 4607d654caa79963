"""`python -m benchmarks.defaults`: how many times as fast as kurrentdbclient the library is, with default arguments.

The two sides run alternately, after a round that does not count. Processor time is that of the client's process, with
all its threads.
"""

import argparse
from collections.abc import Callable
from functools import partial
from statistics import median

from benchmarks.defaults import features, groups, processes, small_calls
from benchmarks.defaults.servers import Servers, running_servers
from benchmarks.defaults.sides import APIS, Cost, Row, Side


def _compare(measure: Callable[..., Cost], rounds: int) -> tuple[str, str]:
    """Return the cells for the ratios by the clock and by processor time."""
    costs: dict[bool, list[Cost]] = {True: [], False: []}
    for turn in range(rounds + 1):
        for is_ours in (True, False) if turn % 2 else (False, True):
            costs[is_ours].append(measure(is_ours=is_ours))
    pairs = list(zip(costs[True], costs[False], strict=True))[1:]
    clock = [theirs.clock / ours.clock for ours, theirs in pairs]
    processor = [theirs.processor / ours.processor for ours, theirs in pairs]
    return f"{median(clock):.2f} ({min(clock):.2f} to {max(clock):.2f})", f"{median(processor):.2f}"


def _measure(servers: Servers, row: Row, api: str, *, is_ours: bool) -> Cost:
    return Side(servers, api, is_ours).measure(row)


def _print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _print_apis(servers: Servers, rows: list[Row], rounds: int) -> None:
    _print_row("work", *APIS, *[f"{api}, by processor time" for api in APIS])
    print("|---" + "|--:" * 2 * len(APIS) + "|")
    for row in rows:
        cells = [
            _compare(partial(_measure, servers, row, api), rounds) if api in row.apis else ("", "") for api in APIS
        ]
        clock, processor = zip(*cells, strict=True)
        _print_row(row.title, *clock, *processor)
    print()


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.defaults", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="of each side; groups get a third (default %(default)s)")
    parser.add_argument("--only", default="", metavar="TEXT", help="only the rows whose title contains this")
    arguments = parser.parse_args()
    rounds = arguments.rounds
    with running_servers() as servers:
        # A round of a group takes seconds.
        for table, count in (groups.ROWS, max(1, rounds // 3)), (small_calls.ROWS, rounds), (features.ROWS, rounds):
            _print_apis(servers, [row for row in table if arguments.only in row.title], count)
        _print_row("process", "by the clock", "by processor time")
        print("|---|--:|--:|")
        for title, measure in processes.ROWS.items():
            if arguments.only in title:
                _print_row(title, *_compare(partial(measure, servers), rounds))


if __name__ == "__main__":
    _main()
