"""The simulation from the command line.

python -m tests.simulation --seeds 1000 --jobs 2    a thousand seeds on both cores
python -m tests.simulation --seed 1234              one of them: what is wrong with it, and the frames around that
python -m tests.simulation --seed 1234 --trace      all that happened in it
python -m tests.simulation --bug NAME --seeds 1000  whether a planted bug is found, and how often
python -m tests.simulation --pin --jobs 2           find new seeds for seeds.py, and write them there
"""

import argparse
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from itertools import count, islice, takewhile

from tests.simulation.bugs import BUGS, KINDS
from tests.simulation.day import command
from tests.simulation.kinds import find_problems, run_day
from tests.simulation.pinning import pin


def main(arguments: list[str] | None = None) -> int:
    """Run what the command line asks for. Return 1 if a seed failed."""
    options = _parser().parse_args(arguments)
    if options.pin:
        return not pin(options.jobs)
    kind = options.kind or KINDS.get(options.bug, "")
    if options.seed is not None:
        day = run_day(options.seed, kind, options.bug)
        print(*day.report(options.bug, whole=options.trace), sep="\n")
        return bool(day.problems)
    if options.minutes is None:
        seeds = islice(count(options.first), options.seeds)
    else:
        end, enough = time.monotonic() + options.minutes * 60, options.first + options.at_least
        seeds = takewhile(lambda seed: seed < enough or time.monotonic() < end, count(options.first))
    return run_days(seeds, kind, options.bug, options.jobs)


def run_days(seeds: Iterator[int], kind: str, bug: str, jobs: int) -> bool:
    """Print each failed seed at once, and a summary at the end. Return whether any failed."""
    began, done, failures, running = time.monotonic(), 0, Counter[str](), set()
    happened = Counter[str]()
    with ProcessPoolExecutor(jobs) as pool:
        # Seeds are taken only as the processes need them, so that a time limit can end them.
        while running := running | {
            pool.submit(find_problems, seed, kind, bug) for seed in islice(seeds, 2 * jobs - len(running))
        }:
            finished, running = wait(running, return_when=FIRST_COMPLETED)
            for seed, problems, counts in (future.result() for future in finished):
                done += 1
                happened += counts
                if problems:
                    print(f"{command(seed, kind, bug)}\n    {problems[0]}", flush=True)
                    failures[re.sub(r"\d", "#", problems[0].strip().splitlines()[-1])[:160]] += 1
                if sys.stderr.isatty() or done % 500 == 0:
                    print(f"{done} seeds, {failures.total()} failed", end="\r", file=sys.stderr, flush=True)
    for problem, times in failures.most_common():
        print(f"{times:6} × {problem}")
    if happened:
        print(", ".join(f"{name}: {times}" for name, times in sorted(happened.items())))
    seconds = time.monotonic() - began
    print(f"{done} seeds in {seconds:.0f} s ({done / seconds:.1f} a second), {failures.total()} failed")
    return bool(failures)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, help="run this one alone")
    parser.add_argument("--trace", action="store_true", help="with --seed: show all that happened")
    parser.add_argument("--seeds", type=int, default=150, help="how many to run (150)")
    parser.add_argument("--first", type=int, default=0, help="the first of them (0)")
    parser.add_argument("--minutes", type=float, help="run seeds for this long instead …")
    parser.add_argument("--at-least", type=int, default=0, help="… and until there are this many")
    kinds = parser.add_mutually_exclusive_group()
    for kind, words in (
        ("persist", "days on which the node keeps its log in a file"),
        ("grpc", "days over gRPC"),
        ("cluster", "days of a cluster"),
        ("decide", "days of commands for accounts, through cuts and elections, over both protocols"),
        ("deploy", "days of a service with dead letters, through bad deploys and graceful stops"),
        ("elect", "short days of elections, over both protocols"),
        ("gaps", "days of a read model whose handlers and filters change in place"),
        ("ids", "days of a group whose events share ids and have mixed sizes, through deploys"),
        ("listen", "days of listeners"),
        ("outbox", "days of an outbox in two replicas, through deploys, crashes and lost connections"),
        ("restore", "days of listeners whose server is restored from an older backup"),
        ("proxy", "days behind a proxy, whose server restarts, freezes, is upgraded or is restored"),
        ("recreate", "days on which soft-deleted streams are recreated, over both protocols"),
        ("stall", "days on which the handlers and stores of listeners hang or fail for minutes"),
    ):
        kinds.add_argument(f"--{kind}", dest="kind", action="store_const", const=kind, default="", help=words)
    parser.add_argument("--jobs", type=int, default=1, help="processes (1)")
    parser.add_argument("--pin", action="store_true", help="find seeds for all planted bugs, and write them down")
    parser.add_argument("--bug", default="", choices=["", *BUGS], metavar="NAME", help=f"one of {', '.join(BUGS)}")
    return parser


if __name__ == "__main__":
    sys.exit(main())
