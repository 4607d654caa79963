"""Runs a day of any kind. Worker processes import this, which they cannot do with `__main__`."""

from collections import Counter

from tests.simulation.bugs import planted
from tests.simulation.clusters import simulate_cluster
from tests.simulation.commands import simulate_commands
from tests.simulation.day import Day
from tests.simulation.deploys import simulate_deploys
from tests.simulation.elections import simulate_elections
from tests.simulation.gaps import simulate_gaps
from tests.simulation.listening import simulate_listeners
from tests.simulation.outboxes import simulate_outbox
from tests.simulation.proxied import simulate_proxy
from tests.simulation.recreations import simulate_recreations
from tests.simulation.restores import simulate_restores
from tests.simulation.shared_ids import simulate_shared_ids
from tests.simulation.simulation import simulate
from tests.simulation.stalled_listening import simulate_stalls

OTHER_DAYS = {
    "cluster": simulate_cluster,
    "decide": simulate_commands,
    "deploy": simulate_deploys,
    "elect": simulate_elections,
    "gaps": simulate_gaps,
    "ids": simulate_shared_ids,
    "listen": simulate_listeners,
    "outbox": simulate_outbox,
    "restore": simulate_restores,
    "proxy": simulate_proxy,
    "recreate": simulate_recreations,
    "stall": simulate_stalls,
}


def run_day(seed: int, kind: str, bug: str) -> Day:
    with planted(bug):
        if other := OTHER_DAYS.get(kind):
            return other(seed)
        return simulate(seed, kind)


def find_problems(seed: int, kind: str, bug: str) -> tuple[int, list[str], Counter[str]]:
    day = run_day(seed, kind, bug)
    return seed, day.problems, day.counts
