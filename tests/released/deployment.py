"""Runs replica.py in processes of two releases, and compares their tables with the events that were written."""

# ruff: noqa: S608 - all SQL is the test's own

import json
import os
import subprocess
import sys
from collections import Counter, defaultdict

import trio

from tests.released.programs import RELEASES, ROOT
from tests.released.replica import LISTENERS
from tests.support.reaper import tie_to_this_process
from trio_extreme import ALL, NewEvent, __version__

NEW = __version__
OLD = next(release for release in reversed(RELEASES) if release != NEW)
PATIENCE = 90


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
    def __init__(self, conn, url, db, dsn, *, old_package, folder):
        self.db = db
        self.running = []
        self._conn = conn
        self._url = url
        self._dsn = dsn
        self._packages = {OLD: old_package, NEW: ROOT}
        self._folder = folder
        self._started = 0
        self._written = Counter()

    async def start(self, release, *, version=None, stream=ALL):
        self._started += 1
        name = f"{release}-{self._started}"
        output = self._folder / f"{name}.out"
        arguments = json.dumps([name, self._url, self._dsn, version, stream])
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
        await self.until(replica.has_printed, f"running {release}")
        return replica

    async def stop(self, replica):
        await replica.process.stdin.aclose()
        with trio.fail_after(PATIENCE):
            assert await replica.process.wait() == 0
        self.running.remove(replica)

    async def kill(self, replica):
        replica.process.kill()
        await replica.process.stdin.aclose()
        await replica.process.wait()
        self.running.remove(replica)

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
        return sorted(found) == sorted([*LISTENERS] * per_listener)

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
            len(found[name, stream]) == 2 * count for name in LISTENERS for stream, count in self._written.items()
        )
