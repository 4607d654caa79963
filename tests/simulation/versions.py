"""Deploys, aborts, rollbacks, crashes and drops of a service that follows docs/operations/versioned-deploys.md.

Rule 1: a replica that serves has the rows of all events from before its start, or the history is "incomplete". Dead
letters are excused only in a version that has been complete, because its other replicas then serve the same tables.
Rule 2: no replica serves a row that its release would not compute, and in the end the tables equal a plain fold of the
events, or the history is "wrong".
Rule 3: every replica starts, and `versions drop` drops no version that one runs. Otherwise the simulation raises.

PostgreSQL needs the real clock, so a seed fixes the plan, but not the timing.
"""

from collections import Counter
from random import Random
from uuid import uuid4

import trio

from tests.simulation.releases import CHANGES, REPAIR, Release, Row, Written
from tests.support.postgres import query
from trio_extreme import (
    CheckpointError,
    Connection,
    DeadLetter,
    Listener,
    NewEvent,
    PostgresCheckpoints,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import Node, open_node
from trio_extreme.listeners.service.versions import drop_version

STREAMS = ("order-1", "order-2", "order-3", "order-4", "gift-1")

_WRITES_PER_STEP = 5
"""Without a limit, a slow machine has longer histories, which make it slower still."""

_HANG = 110
"""Seconds after which a history counts as hanging. One usually takes a few."""


class Replica:
    """A process of one release: a replica, or the release step."""

    def __init__(self, history: History, release: Release) -> None:
        self.release = release
        self.is_serving = trio.Event()
        self._history = history
        self._owed = release.fold(history.events)
        self._id = uuid4().hex
        self._has_crashed = False
        self._scope = trio.CancelScope()
        self._has_stopped = trio.Event()

    async def build(self) -> bool:
        """Run the release step, and return whether the deploy may continue."""
        async with self._history.connect() as conn, run_listeners(listener := self._make_listener(conn)):
            await listener.catch_up()
            if await listener.dead_letters():
                return False
            await self._history.check(self.release, self._owed)
        return True

    async def serve(self) -> None:
        async with self._history.connect() as conn:
            listener = self._make_listener(conn)
            with self._scope:
                async with run_listeners(listener):
                    await listener.catch_up()
                    while True:
                        await self._history.check(self.release, self._owed)
                        self.is_serving.set()
                        await trio.sleep(1)
        self._has_stopped.set()

    async def stop(self) -> None:
        self._scope.cancel()
        await self._has_stopped.wait()

    async def crash(self) -> None:
        """End its database sessions in the middle of their work, and let it open no others."""
        self._has_crashed = True
        terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = %s"
        await self._history.query(terminate, [self._id])
        await self.stop()

    def _make_listener(self, conn: Connection) -> Listener:
        release = self.release
        return Listener(
            conn,
            handle=release.make_handlers(),
            checkpoints=PostgresCheckpoints(self._get_dsn, version=release.version, setup=release.setup, pool_size=2),
            name="reports",
            standby=True,
            on_error=DeadLetter(),
            **release.source,
            **self._history.options,
        )

    def _get_dsn(self) -> str:
        if self._has_crashed:
            raise OSError
        return f"{self._history.dsn}?application_name={self._id}"


class History:
    """One service, from its first release to its last."""

    def __init__(self, seed: int, dsn: str, node: Node, nursery: trio.Nursery) -> None:
        self.dsn = dsn
        self.events: list[Written] = []
        self.story: list[str] = []
        #: The first problem of each kind.
        self.problems: dict[str, str] = {}
        self._node = node
        self._nursery = nursery
        self._plan = Random(f"plan {seed}")
        # The number of draws from these two depends on the timing.
        self._luck = Random(f"luck {seed}")
        self._data = Random(f"data {seed}")
        self.options = {"batch": self._plan.choice([None, 20, 500]), "partitions": self._plan.choice([None, None, 3])}
        self._size = self._plan.choice([2, 3])
        self._types = ["Priced", "Sold", "Sold", self._plan.choice(["Sold", "Refunded"])]
        self._is_writing = True
        self._replicas: list[Replica] = []
        self._schemas: set[str] = set()
        self._complete: set[Release] = set()

    def connect(self):
        return open_connection(self._node.settings, connect=self._node.connect)

    async def query(self, sql: str, parameters: object = None):
        return await trio.to_thread.run_sync(query, self.dsn, sql, parameters)

    async def run(self) -> None:
        async with self.connect() as conn, trio.open_nursery() as writing:
            for _ in range(12):
                await self._write(conn, 10)
            writing.start_soon(self._keep_writing, conn)
            last = await self._deploy_changes()
            self._is_writing = False
        await self._start(last).is_serving.wait()
        rows, _ = await self._read(last)
        if rows != (wanted := last.fold(self.events)):
            self.problems.setdefault("wrong", f"{last} ends without {(wanted - rows).total()} rows")
        for replica in list(self._replicas):
            await self._stop(replica)

    # --- the checks

    async def check(self, release: Release, owed: Counter[Row]) -> None:
        """Check what a query would see now."""
        rows, queued = await self._read(release)
        missing = owed - rows
        if not missing:
            self._complete.add(release)
        elif release not in self._complete or any((row.stream, row.number) not in queued for row in missing):
            self.problems.setdefault("incomplete", f"{release} lacks {missing.total()} of {owed.total()} rows")
        # The writer may not have the response to its latest append yet.
        known = {(event.stream, event.number) for event in self.events}
        if extra := [row for row in rows - release.fold(self.events) if (row.stream, row.number) in known]:
            self.problems.setdefault("wrong", f"{release} has the extra row {extra[0]}")

    async def _read(self, release: Release) -> tuple[Counter[Row], set[tuple[str, int]]]:
        """Return the rows and the dead letters, from one snapshot."""
        parts = [f"'{table}', * FROM {release.schema}.{table}" for table in release.tables]
        parts.append(f"NULL, stream, event_number, 0 FROM {release.schema}.trio_extreme_dead_letters")
        found = [Row(*row) for row in await self.query(" UNION ALL ".join(f"SELECT {part}" for part in parts))]
        return Counter(row for row in found if row.table), {(row.stream, row.number) for row in found if not row.table}

    # --- the writer

    async def _write(self, conn: Connection, many: int) -> None:
        stream = self._data.choice(STREAMS)
        first = sum(event.stream == stream for event in self.events)
        events = [
            Written(stream, number, self._data.choice(self._types) if number else "Priced", self._data.randint(1, 99))
            for number in range(first, first + many)
        ]
        await conn.append(stream, [NewEvent.json(event.type, {"amount": event.amount}) for event in events])
        self.events += events

    async def _keep_writing(self, conn: Connection) -> None:
        written = 0
        while self._is_writing:
            if written < _WRITES_PER_STEP * len(self.story):
                await self._write(conn, 1)
                written += 1
            await trio.sleep(0.1)

    # --- the operator

    async def _deploy_changes(self) -> Release:
        """Install the service and change it. Return the last release, which all replicas then run."""
        changes = self._plan.sample(CHANGES, self._plan.choice([2, 3]))
        if "refunds" in changes:
            changes.insert(changes.index("refunds") + 1, REPAIR)
        newest = make_release(() if "log" in changes else ("log",))
        live = newest
        await self._deploy(live)
        for change in changes:
            newest = make_release((*newest.changes, change))
            fate = self._plan.choice(["stay", "abort", "rollback"])
            is_deployed = await self._deploy(newest, aborts=fate == "abort")
            if change == "refunds":
                # If there was no refund before, the dead letters arise in a version that already serves.
                self._types += ["Refunded"] * 4
                await trio.sleep(0.5)
            if self._plan.random() < 0.5:
                await self._drop_versions()
            if self._plan.random() < 0.5:
                restarted = await self._crash(self._luck.choice(self._replicas))
                await restarted.is_serving.wait()
            if is_deployed and fate == "stay":
                live = newest
            else:
                await self._roll_back(live)
        if live != newest:
            assert await self._deploy(newest), "the release step has refused a correct release"
        return newest

    async def _deploy(self, release: Release, *, aborts: bool = False) -> bool:
        self.story.append("deploy")
        self._schemas.add(release.schema)
        if not await Replica(self, release).build():
            self.story.append("refused release")
            return False
        if aborts:
            self.story.append("abort")
            await self._replace_one(release)
            await self._stop(await self._start_briefly(release))
        else:
            await self._roll(release)
        return not aborts

    async def _roll_back(self, release: Release) -> None:
        self.story.append("rollback")
        if release.schema in self._schemas:
            await self._roll(release)
        else:
            # If the release step finds dead letters, the replicas stay as they are.
            await self._deploy(release)

    async def _roll(self, release: Release) -> None:
        while sum(replica.release == release for replica in self._replicas) < self._size:
            await self._replace_one(release)

    async def _replace_one(self, release: Release) -> None:
        new = await self._start_briefly(release)
        if self._luck.random() < 0.15:
            new = await self._crash(new)
        await new.is_serving.wait()
        if old := [replica for replica in self._replicas if replica.release != release]:
            await self._stop(old[0])

    async def _drop_versions(self) -> None:
        """Try to drop every version. Only the command's own checks protect those that run."""
        for schema in sorted(self._schemas):
            try:
                obstacle = await drop_version(PostgresCheckpoints(self.dsn, schema=schema))
            except CheckpointError as error:
                if "lock timeout" not in str(error):
                    raise
                obstacle = error
            if obstacle is not None:
                self.story.append("refused drop")
            else:
                self.story.append("drop")
                self._schemas.remove(schema)
                self._complete = {release for release in self._complete if release.schema != schema}
                assert all(replica.release.schema != schema for replica in self._replicas)

    def _start(self, release: Release) -> Replica:
        self.story.append("start")
        replica = Replica(self, release)
        self._replicas.append(replica)
        self._nursery.start_soon(replica.serve)
        return replica

    async def _start_briefly(self, release: Release) -> Replica:
        """Start a replica, and return at a random point of its start."""
        replica = self._start(release)
        await trio.sleep(self._luck.uniform(0, 0.1))
        return replica

    async def _stop(self, replica: Replica) -> None:
        self._replicas.remove(replica)
        await replica.stop()

    async def _crash(self, replica: Replica) -> Replica:
        """Crash a replica, and return its successor."""
        self.story.append("crash")
        self._replicas.remove(replica)
        await replica.crash()
        return self._start(replica.release)


def make_release(changes: tuple[str, ...]) -> Release:
    return Release(changes, str(len(changes)))


async def simulate_versions(seed: int, dsn: str) -> History:
    """Run a history in an empty database. Even seeds use TCP, and odd seeds gRPC."""
    version = "26.1" if seed % 2 else "22.10"
    async with open_node(port=None, version=version, projections=True) as node, trio.open_nursery() as nursery:
        history = History(seed, dsn, node, nursery)
        try:
            with trio.fail_after(_HANG):
                await history.run()
        finally:
            print(f"seed {seed}, {history.options}: {', '.join(history.story)}")
    return history
