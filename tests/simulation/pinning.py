"""Find seeds for the planted bugs again: `python -m tests.simulation --pin`.

A change of the simulation, or of the library's random choices, changes the days of all seeds. This looks for the
smallest seeds that find each planted bug and are good without it, and for some that cover all kinds of faults. They are
written into `seeds`.
"""

import json
import re
from concurrent.futures import ProcessPoolExecutor
from itertools import repeat
from pathlib import Path

from tests.simulation.bugs import BUGS, KINDS, planted
from tests.simulation.simulation import simulate
from tests.simulation.situations import BY_KIND, situations_of

_ENOUGH = 2000
"""Seeds that are tried. A bug that none of them finds is one that the simulation does not see."""
_DAYS = 100
"""The covering days are chosen from this many seeds."""
_SEEDS = Path(__file__).with_name("seeds.py")


def pin(jobs: int) -> bool:
    """Search the seeds, and write them into seeds.py if all were found. Return whether they were."""
    with ProcessPoolExecutor(jobs) as pool:
        found = {}
        for bug, seed in zip(BUGS, pool.map(find_seed, BUGS), strict=True):
            found[bug] = seed
            print(f"{seed!s:>6} {bug}", flush=True)
        covering = {kind: cover(kind, list(pool.map(situations_of, range(_DAYS), repeat(kind)))) for kind in BY_KIND}
    if None in (*found.values(), *covering.values()):
        return False
    table = "".join(f'    "{bug}": {seed},\n' for bug, seed in found.items())
    text = re.sub(r"FOUND_BY = \{[^}]*", f"FOUND_BY = {{\n{table}", _SEEDS.read_text("utf-8"))
    _SEEDS.write_text(re.sub(r"COVERING_DAYS = .*", f"COVERING_DAYS = {json.dumps(covering)}", text))
    return True


def cover(kind: str, seen: list[set[str]]) -> list[int] | None:
    """Return a few seeds that have all situations of this kind of day together. `seen` has those of each seed."""
    missing, days = set(BY_KIND[kind]), []
    while missing & (best := max(seen, key=lambda situations: len(situations & missing))):
        days.append(seen.index(best))
        missing -= best
    if missing:
        print(f"no day has {', '.join(sorted(missing))}")
        return None
    return sorted(days)


def find_seed(bug: str) -> int | None:
    """Return the smallest seed that finds this bug, and nothing without it."""
    for seed in range(_ENOUGH):
        with planted(bug):
            problems = simulate(seed, KINDS[bug]).problems
        if problems and not simulate(seed, KINDS[bug]).problems:
            return seed
    return None
