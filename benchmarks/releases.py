"""`python -m benchmarks.releases`: the processor time of bulk work, in this checkout and in the previous release.

It shows what new checks cost. Each side has a process of its own, and the two run alternately against one node, after
a round that does not count. It needs git's history and PostgreSQL.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from psycopg.conninfo import make_conninfo

from benchmarks.bulk_works import EVENTS, STREAM, WORKS, Places, new_events
from benchmarks.publish import ROOT
from benchmarks.read_models import running_node
from tests.released.programs import extract, previous_release
from tests.support.postgres import query, running_postgres
from trio_extreme import blocking


@contextmanager
def _running_side(checkout: Path, url: str, dsn: str) -> Iterator[Callable[[str], float]]:
    """Yield a function that measures a work with the package of this checkout."""
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "benchmarks.bulk_works", *Places(url, dsn, folder)]
        # The current folder comes first on the path, so it provides the package.
        environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""}
        pipe = subprocess.PIPE
        with subprocess.Popen(command, cwd=checkout, env=environment, stdin=pipe, stdout=pipe, text=True) as process:
            assert process.stdout is not None
            answers = process.stdout
            assert Path(json.loads(answers.readline())).is_relative_to(checkout)

            def measure(title: str) -> float:
                print(title, file=process.stdin, flush=True)
                return float(answers.readline())

            yield measure


def _print_table(release: str, sides: list[Callable[[str], float]], titles: list[str], rounds: int) -> None:
    print(f"| work | µs per event | in {release} | ratio |\n|---|--:|--:|--:|")
    for title in titles:
        seconds: dict[Callable[[str], float], list[float]] = {side: [] for side in sides}
        for turn in range(rounds + 1):
            for side in reversed(sides) if turn % 2 else sides:
                seconds[side].append(side(title))
        new, old = (each[1:] for each in seconds.values())
        ratios = [this / that for this, that in zip(new, old, strict=True)]
        spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"| {title} | {1e6 * median(new):.1f} | {1e6 * median(old):.1f} | {spread} |", flush=True)


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.releases", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9, help="of each side (default %(default)s)")
    parser.add_argument("--only", default="", metavar="TEXT", help="only the rows whose title contains this")
    arguments = parser.parse_args()
    release = previous_release()
    with running_node() as url, running_postgres() as server, TemporaryDirectory() as released:
        extract(release, ["trio_extreme"], released)
        with blocking.open_connection(url) as conn:
            for _ in range(EVENTS // 500):
                conn.append(STREAM, new_events(500))
        # The previous release may be unable to read the checkpoints of this checkout.
        query(server.dsn, "CREATE DATABASE released")
        with (
            _running_side(ROOT, url, server.dsn) as new,
            _running_side(Path(released).resolve(), url, make_conninfo(server.dsn, dbname="released")) as old,
        ):
            _print_table(release, [new, old], [each for each in WORKS if arguments.only in each], arguments.rounds)


if __name__ == "__main__":
    _main()
