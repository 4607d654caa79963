"""The faults of the sweep, and the choice of a seeded sample."""

import itertools
import random
import re
from collections import defaultdict
from typing import NamedTuple

TIMEOUT = 2
LIMIT = 8
BEFORE = 12
AFTER = 4
"""The numbers of events that are appended before and after the fault."""

WORKLOADS = [
    *("defer", "execute", "run", "copy", "batch", "partitions", "shared", "version", "dead_letters", "rebuild"),
    *("patch", "lock_timeout", "sqlalchemy", "asyncpg", "django"),
]
# up, down: only towards, or only from, the server. half: inside a message. reset: only the client sees an end.
SILENCES = ["both", "up", "down", "half", "reset"]
# With "all", the replica's later logins are silent too, unless it has to rescue itself.
SCOPES = ["one", "all"]
RESCUERS = ["self", "standby", "newcomer"]
PHASES = ["start", "work"]


class Step(NamedTuple):
    """The moment before a message."""

    phase: str
    #: ">BE" is the client's Execute after a Bind. "<Z" is the server's ReadyForQuery.
    message: str
    statement: str
    previous_statement: str
    #: 2 for the second connection that gets here.
    connection: int


class Scenario(NamedTuple):
    workload: str
    step: Step | None = None
    silence: str = "both"
    scope: str = "one"
    rescuer: str = "self"

    def __str__(self):
        step = "{0} {1} #{4} [{2}]".format(*self.step) if self.step else "no fault"
        return f"{self.workload} {self.rescuer} {self.silence} {self.scope} {step}"


def choose(steps_by_workload, options):
    """Return scenarios, from each group in turn. A step's rank does not depend on the others, so releases compare."""

    def dice(*what):
        return random.Random(repr((options.seed, what)))

    faults = list(itertools.product(options.silences, options.scopes, options.rescuers))
    groups = defaultdict(list)
    for workload, steps in sorted(steps_by_workload.items()):
        for step in sorted(steps, key=lambda step: dice("rank", workload, step).random()):
            # Most steps of the start are the same in all workloads, so the writes get a group of their own.
            group = groups[workload, step.phase, step.phase == "work" and bool(re.search("lines|totals", str(step)))]
            for fault in faults if options.cross else [dice(workload, step).choice(faults)]:
                scenario = Scenario(workload, step, *fault)
                if step.phase in options.phases and re.search(options.match, str(scenario)):
                    group.append(scenario)
    return [each for row in itertools.zip_longest(*(groups[key] for key in sorted(groups))) for each in row if each]
