"""Makes a replica's connections to PostgreSQL go silent at each step of the protocol. The read model must recover.

A run without a fault records the steps of each workload. A scenario is a step, a kind of silence and a rescuer. It has
its own database, relay and replica processes. More events are appended after the fault, and within LIMIT times the
store's `timeout`, each event must count exactly once. The relay's kernel keeps answering, like that of a frozen process
or of a proxy, so TCP rescues nobody.

There are thousands of scenarios. So this takes `--count` of them, spread evenly over the workloads and
their phases, and chosen by `--seed`. `--count 0` takes every step once, and `--cross` in every combination.
Exits with 0 if none is stuck or wrong. By default, the whole replica is silent and another one has to take over. With
`--scopes one` or `--rescuers self`, some scenarios are stuck: see "Unresponsive databases" in the manual.
"""

import argparse
import gc
import importlib
import logging
import multiprocessing.connection
import os
import pkgutil
import re
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg

import trio_extreme as te
from tests.checkpoints.stalls.relay import Relay, in_thread
from tests.checkpoints.stalls.replicas import CHECK, SETUP, VERSION, Replica, fork, names_of
from tests.checkpoints.stalls.scenarios import (
    AFTER,
    BEFORE,
    LIMIT,
    PHASES,
    RESCUERS,
    SCOPES,
    SILENCES,
    TIMEOUT,
    WORKLOADS,
    Scenario,
    choose,
)
from tests.support.postgres import PASSWORD, query, running_pgbouncer, running_postgres
from trio_extreme import blocking
from trio_extreme.testing import serve_event_store


def wait_until(condition, seconds):
    deadline = time.monotonic() + seconds
    while not (result := condition()) and time.monotonic() < deadline:
        # The conditions depend on other processes, which announce nothing.
        time.sleep(0.2)
    return result


def play(servers, scenario, database, stack):  # noqa: C901, PLR0911 - one exit for each verdict
    """Return the verdict and its details."""
    workload, step, _, _, rescuer = scenario
    stream = f"orders-{uuid4()}"
    relay = Relay(scenario, servers.entrance)
    victim = Replica(workload, servers.node, stream, relay.port, database, has_task=True)
    other = victim
    stack.callback(victim.kill)
    if rescuer != "self":
        other = Replica(workload, servers.node, stream, servers.entrance, database, has_task=False)
        stack.callback(other.kill)
    in_thread(relay.serve)
    conn = stack.enter_context(blocking.open_connection(servers.node))
    db = stack.enter_context(psycopg.connect(f"postgresql://shop@127.0.0.1:{servers.port}/{database}", autocommit=True))
    sessions = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    db.execute(f"SELECT pg_terminate_backend(pid, 5000) {sessions}")
    db.execute(f"DROP SCHEMA IF EXISTS public, {VERSION.schema} CASCADE; CREATE SCHEMA public")
    db.execute(f"SET search_path = public, {VERSION.schema}; SET lock_timeout = 100")
    if workload in ("sqlalchemy", "asyncpg", "django"):
        db.execute(SETUP)
    mistakes = []

    def is_complete(events):
        awaits_task = victim.task_is_due.is_set() and (rescuer == "self" or not relay.failed_at)
        with suppress(psycopg.errors.UndefinedTable, psycopg.errors.LockNotAvailable):
            rows, distinct, total, patches = db.execute(CHECK).fetchone()
            found = rows, distinct, total, patches
            if not rows == distinct == total or not (patches == 0 or BEFORE <= patches <= rows):
                mistakes.append(found)
            return distinct == events * len(names_of(workload)) and not awaits_task

    # If the victim fails while it starts, the replica that already runs is the active one.
    order = [victim] if rescuer != "standby" else [other, victim] if step.phase == "start" else [victim, other]
    for replica in order:
        replica.go.set()
        if not wait_until(lambda replica=replica: replica.started.is_set() or relay.failed_at, 30):
            return "broken", "a replica does not start"
    wait_until(lambda: relay.failed_at, 0.6)
    relay.phase = "work"
    conn.append(stream, [te.NewEvent("Placed") for _ in range(BEFORE)])
    if not wait_until(lambda: relay.failed_at or is_complete(BEFORE), 30):
        return "broken", "incomplete without a fault"
    if not wait_until(lambda: relay.failed_at, TIMEOUT / 2):
        return ("unreached", None) if step else ("recorded", list(relay.steps))
    other.go.set()
    conn.append(stream, [te.NewEvent("Placed") for _ in range(AFTER)])
    has_recovered = wait_until(lambda: is_complete(BEFORE + AFTER), LIMIT * TIMEOUT)
    if mistakes:
        return "wrong", mistakes[0]
    if not (victim.process.is_alive() and other.process.is_alive()):
        return "crashed", None
    if not has_recovered:
        return "stuck", db.execute(f"SELECT wait_event, left(query, 30) {sessions} AND state <> 'idle'").fetchall()
    return "right", (time.monotonic() - relay.failed_at) / TIMEOUT


def play_and_report(servers, scenario, database, pipe):
    try:
        with ExitStack() as stack:
            result = play(servers, scenario, database, stack)
    except Exception as error:  # noqa: BLE001 - one broken scenario must not end the sweep
        result = "broken", repr(error)
    pipe.send(result)


def is_overloaded():
    """Return whether many tasks wait for a processor. That would look like a stall."""
    with suppress(OSError):
        return int(re.search(r"(\d+)/", Path("/proc/loadavg").read_text())[1]) > 5 * os.cpu_count()


def side_by_side(servers, scenarios, jobs):
    """Yield each scenario with its verdict and details."""
    waiting = list(scenarios)
    running = {}
    free = [f"db{number}" for number in range(jobs)]
    while waiting or running:
        if waiting and free and not (len(running) > 4 and is_overloaded()):
            ours, theirs = fork.Pipe()
            running[ours] = waiting.pop(), free.pop()
            fork.Process(target=play_and_report, args=(servers, *running[ours], theirs)).start()
            theirs.close()
        for pipe in multiprocessing.connection.wait(running, 0.2):
            scenario, database = running.pop(pipe)
            free.append(database)
            yield scenario, *pipe.recv()


# --- the servers and the sweep


class Servers(NamedTuple):
    node: str
    port: int
    #: The port of PgBouncer, if there is one.
    entrance: int


def serve_node(pipe):
    with serve_event_store() as node:
        pipe.send(node.connection_string)
        threading.Event().wait()


@contextmanager
def start_servers(jobs, has_pgbouncer):
    with running_postgres() as postgres, ExitStack() as stack:
        query(postgres.dsn, f"ALTER SYSTEM SET max_connections = {20 * jobs}")
        query(postgres.dsn, "ALTER SYSTEM SET autovacuum = off")
        postgres.stop()
        postgres.start()
        # A superuser could end any session.
        query(postgres.dsn, f"CREATE ROLE shop LOGIN PASSWORD '{PASSWORD}'")
        for number in range(jobs):
            query(postgres.dsn, f"CREATE DATABASE db{number} OWNER shop")
        entrance = postgres.port
        if has_pgbouncer:
            pooler = running_pgbouncer(postgres, "session", other_user="shop", max_client_conn=20 * jobs)
            entrance = urlsplit(stack.enter_context(pooler)).port
        ours, theirs = fork.Pipe()
        node = fork.Process(target=serve_node, args=[theirs])
        node.start()
        stack.callback(node.kill)
        yield Servers(ours.recv(), postgres.port, entrance)


def import_once():
    """Spare each forked process the time of the imports."""
    names = [module.name for module in pkgutil.walk_packages(te.__path__, "trio_extreme.") if "__" not in module.name]
    # Django's models can be imported only after `django.setup()`.
    names = [name for name in names if not name.startswith("trio_extreme.django.")]
    names += ["asyncpg", "sqlalchemy.ext.asyncio", "sqlalchemy.dialects.postgresql", "django.urls", "django.utils.log"]
    for name in names:
        with suppress(ImportError):
            importlib.import_module(name)
    gc.freeze()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    lists = {"workloads": WORKLOADS, "phases": PHASES, "silences": SILENCES, "scopes": SCOPES, "rescuers": RESCUERS}
    for name, choices in lists.items():
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=choices)
    for name, default in {"count": 180, "seed": 1, "jobs": 30}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    for name in ("cross", "pgbouncer", "verbose"):
        parser.add_argument(f"--{name}", action="store_true")
    parser.add_argument("--match", default="", help="a regular expression for the printed name of a scenario")
    parser.set_defaults(scopes=["all"], rescuers=["standby", "newcomer"])
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")
    logging.disable(logging.NOTSET if options.verbose else logging.CRITICAL)
    os.environ.update(PGPASSWORD=PASSWORD, PGSSLMODE="disable", PGGSSENCMODE="disable")
    import_once()
    began = time.monotonic()
    counts = Counter(stuck=0, wrong=0)
    steps = {}
    times = []
    with start_servers(options.jobs, options.pgbouncer) as servers:
        for scenario, verdict, details in list(side_by_side(servers, map(Scenario, options.workloads), options.jobs)):
            if verdict != "recorded":
                sys.exit(f"{scenario}: {details}")
            steps[scenario.workload] = details
        scenarios = choose(steps, options)
        chosen = scenarios[: options.count or None]
        print(f"{len(chosen)} of {len(scenarios)} scenarios, each within {LIMIT} x {TIMEOUT} s", flush=True)
        for scenario, verdict, details in side_by_side(servers, chosen, options.jobs):
            counts[verdict] += 1
            if verdict == "right":
                times.append((details, str(scenario)))
            elif verdict != "unreached":
                print(f"{verdict.upper()}: {scenario}: {details}", flush=True)
    if times:
        print("slowest recovery: {:.1f} x timeout, in {}".format(*max(times)))
    print(
        ", ".join(f"{number} {verdict}" for verdict, number in counts.items()), f"in {time.monotonic() - began:.0f} s"
    )
    return not times or counts["right"] + counts["unreached"] < len(chosen)


if __name__ == "__main__":
    sys.exit(main())
