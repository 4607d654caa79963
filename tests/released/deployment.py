"""Runs replica.py in processes of two releases, and compares their tables with the events that were written."""

# ruff: noqa: S608 - all SQL is the test's own

import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import contextmanager

import trio

from tests.released.programs import ROOT
from tests.released.replica import LISTENERS
from tests.support.reaper import tie_to_this_process
from tests.support.upgrade_steps import code_in_step
from trio_extreme import ALL, NewEvent

NEW = "new"
OLD = "old"
PATIENCE = 90
LOG_LINE_PREFIX = "%m [%p] <%a> "
# The server logs this for `pg_terminate_backend`, and for its idle timers.
TERMINATION = re.compile(r"\[(\d+)\] <(.*)> FATAL: +terminating connection due to (.*)")


def remove_records(db, schemas):
    """Follow the changelog's step for going back to 0.15."""
    (statement,) = [code for code in code_in_step("You go back to 0.15") if "split_part" in code]
    for schema in schemas:
        with db.transaction():
            db.execute(f"SET LOCAL search_path = {schema}")
            db.execute(statement)


class Replica:
    def __init__(self, name, schema, process, output):
        self.name = name
        self.schema = schema
        self.process = process
        self.output = output

    def __repr__(self):
        return self.name

    def has_printed(self, *lines):
        return set(lines) <= set(self.output.read_text("utf-8").splitlines())

    async def open_gate(self, gate):
        await self.process.stdin.send_all(f"{gate}\n".encode())


class Deployment:
    def __init__(self, conn, url, db, dsn, *, postgres, old_package, folder):
        self.db = db
        self.running = []
        #: The listeners that each replica runs.
        self.listeners = list(LISTENERS)
        self._conn = conn
        self._url = url
        self._dsn = dsn
        self._packages = {OLD: old_package, NEW: ROOT}
        self._folder = folder
        self._started = 0
        self._written = Counter()
        self._postgres = postgres
        self._log_start = len(postgres.read_log())
        # The process id and the replica of each session that may be ended.
        self._abandoned = set()

    async def start(self, release, *, version=None, stream=ALL, store_timeout=60, has_own_versions=False):
        self._started += 1
        name = f"{release}-{self._started}"
        output = self._folder / f"{name}.out"
        arguments = json.dumps(
            [name, self._url, self._dsn, version, stream, store_timeout, has_own_versions, self.listeners]
        )
        with output.open("wb") as stdout:
            # Python looks in the current folder first, so the child finds that package and today's tests.
            process = await trio.lowlevel.open_process(
                [sys.executable, "-m", "tests.released.replica", arguments],
                cwd=self._packages[release],
                env=os.environ | {"PYTHONPATH": str(ROOT), "PGAPPNAME": name},
                stdin=subprocess.PIPE,
                stdout=stdout,
            )
        replica = Replica(name, f"model_v{version}" if version else "public", tie_to_this_process(process), output)
        self.running.append(replica)
        await self.until(replica.has_printed, f"running {self._packages[release].resolve()}")
        return replica

    async def stop(self, replica):
        await replica.process.stdin.aclose()
        with trio.fail_after(PATIENCE):
            assert await replica.process.wait() == 0
        self.running.remove(replica)

    async def kill(self, replica):
        with self._abandoning_sessions(replica):
            replica.process.kill()
            await replica.process.stdin.aclose()
            await replica.process.wait()
        self.running.remove(replica)

    def remove_records(self, *schemas):
        assert self.running == []
        remove_records(self.db, schemas)

    @contextmanager
    def frozen(self, replica):
        with self._abandoning_sessions(replica):
            replica.process.send_signal(signal.SIGSTOP)
            yield
        replica.process.send_signal(signal.SIGCONT)

    @contextmanager
    def _abandoning_sessions(self, replica):
        """Let the server end the sessions that a replica has during the block, but no earlier or later ones."""
        earlier = self.ended_sessions()
        yield
        pids = self.column("SELECT pid FROM pg_stat_activity WHERE application_name = %s", replica.name)
        pids += [pid for pid, _ in self.ended_sessions().keys() - earlier.keys()]
        self._abandoned |= {(pid, replica.name) for pid in pids}

    def ended_sessions(self):
        """Return the server's reason for ending each session, by its process id and its replica."""
        found = TERMINATION.findall(self._postgres.read_log(), self._log_start)
        return {(int(pid), name): reason for pid, name, reason in found}

    def assert_no_healthy_session_was_ended(self):
        ended = {session: reason for session, reason in self.ended_sessions().items() if session not in self._abandoned}
        assert not ended, f"healthy sessions were ended: {ended}"

    async def write(self, stream, count=1, **data):
        """Append events, and return the number of the last."""
        await self._conn.append(stream, [NewEvent.json("Ordered", data) for _ in range(count)])
        self._written[stream] += count
        return self._written[stream] - 1

    async def until(self, condition, *arguments):
        deadline = trio.current_time() + PATIENCE
        while not condition(*arguments):
            assert not [each.name for each in self.running if each.process.poll() is not None], "replicas have ended"
            assert trio.current_time() < deadline, f"timed out: {condition.__name__}{arguments}"
            await trio.sleep(0.3)

    def column(self, sql, *parameters):
        return [value for (value,) in self.db.execute(sql, parameters)]

    def has_applied(self, replica, listeners):
        sql = f"SELECT DISTINCT listener FROM {replica.schema}.applied WHERE replica = %s"
        return set(self.column(sql, replica.name)) >= set(listeners)

    def has_dead_letters(self, schema, per_listener):
        found = self.column(f"SELECT listener FROM {schema}.trio_extreme_dead_letters")
        return sorted(found) == sorted(self.listeners * per_listener)

    def who_applied(self, schema, stream, number):
        sql = f"SELECT DISTINCT replica FROM {schema}.applied WHERE stream = %s AND number = %s"
        return self.column(sql, stream, number)

    def is_complete(self, schema):
        """Return whether each listener has applied every event. Fail at a duplicate, a gap or a wrong order."""
        found = defaultdict(list)
        sql = f"SELECT listener, stream, number, half FROM {schema}.applied ORDER BY id"
        for listener, stream, number, half in self.db.execute(sql).fetchall():
            found[listener, stream].append((number, half))
        for key, rows in found.items():
            assert rows == [(number, half) for number in range(len(rows) // 2) for half in (1, 2)], f"{key}: {rows}"
        return all(
            len(found[name, stream]) == 2 * count for name in self.listeners for stream, count in self._written.items()
        )
