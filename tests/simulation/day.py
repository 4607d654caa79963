"""Run a simulated day of any kind, and report its outcome."""

import traceback
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator
from functools import partial
from random import Random
from unittest.mock import patch

import trio
from trio.testing import MockClock

from tests.simulation.determinism import Livelock, random_source, run_deterministically
from tests.simulation.scavenges import watching_tombstones
from tests.simulation.trace import Trace, log_into
from tests.support.service_user import ADMIN, SERVICE, grant_permissions
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.embedded import Node
from trio_extreme.engine.engine import Engine

_BEFORE, _AFTER = 300, 30
"""Lines of the trace shown before the first problem and after it."""
_WIDTH = 240

LOGINS = (ADMIN.login, SERVICE.login, SERVICE.login, SERVICE.login)
"""Most days run as a service's own user. An admin then creates groups, sets metadata and deletes."""


def wall_clock() -> float:
    return 1_700_000_000 + trio.current_time()


def command(seed: int, kind: str, bug: str) -> str:
    """Return the command that repeats a day."""
    options = (f" --{kind}" if kind else "") + (f" --bug {bug}" if bug else "")
    return f"python -m tests.simulation --seed {seed}{options}"


class Day(ABC):
    """One run, which depends only on its seed. `kind` is the command-line option for such days."""

    #: Simulated seconds after which it counts as hanging.
    timeout = 300.0

    def __init__(self, seed: int, kind: str) -> None:
        self.seed = seed
        self.kind = kind
        self.trace = Trace()
        self.problems = self.trace.problems
        self.clock = MockClock()
        #: Tests use these to check that enough happened.
        self.counts: Counter[str] = Counter()

    @abstractmethod
    async def play(self) -> None:
        """Run the workloads and faults, and record problems in the trace."""

    def random_source(self, name: str, *, of: str = "") -> Random:
        return random_source(self.seed, name, of=of)

    def draw_login(self) -> str:
        return self.random_source("login").choice(LOGINS)

    async def provision(self, node: Node, login: str) -> None:
        """Grant the service's user its permissions on a single node or a master, unless the day runs as admin."""
        self.trace.note("plan", f"as {login}")
        if login == SERVICE.login:
            random = self.random_source("provisioning")
            engine = Engine(node.settings, node.connect, transport_for(node.settings), random, wall_clock)
            with patch("trio_extreme.model.events._new_id", partial(random.randbytes, 16)):
                async with open_engine(engine) as conn:
                    await grant_permissions(conn)

    def run(self) -> Day:
        """Play the day. A hang or an exception is recorded as a problem."""

        async def main() -> None:
            with trio.move_on_after(self.timeout) as scope:
                livelock = Livelock(scope)
                trio.lowlevel.add_instrument(livelock)
                await self.play()
            if scope.cancelled_caught:
                self.trace.problem("livelock: tasks run, but no time passes" if livelock.found else "it hangs")

        with log_into(self.trace), watching_tombstones(self.trace):
            try:
                run_deterministically(self.seed, self.clock, main)
            except Exception:  # noqa: BLE001 - it is reported with its seed
                self.problems.append(f"the run ended with\n{traceback.format_exc()}")
        return self

    def report(self, bug: str = "", *, whole: bool = False) -> Iterator[str]:
        """Yield the trace around the first problem (or all of it), the problems, and a summary."""
        trace = self.trace
        middle = len(trace) if trace.first_problem_at is None else trace.first_problem_at
        start, end = (0, len(trace)) if whole else (max(0, middle - _BEFORE), middle + _AFTER)
        if whole or self.problems:
            yield from (line[:_WIDTH] for line in trace.lines(start, end))
        yield from (f"PROBLEM: {problem}" for problem in self.problems)
        found = f"{len(self.problems)} problems" if self.problems else "nothing is wrong"
        again = command(self.seed, self.kind, bug)
        yield f"seed {self.seed}: {found}; {len(trace)} entries, {trace.digest()[:16]}; {again}"
