"""Atomic patches that run again and again during random faults. They leave the read model alone, so they hide no bug.

A patch books -1 for each row that the read model has, and +1 for each event that it gets. So each sum is 0, unless a
patch has got other events than the read model had, or has committed only a part.
"""

from contextlib import suppress

import trio

from tests.support.postgres import query
from trio_extreme import CheckpointError


class Patcher:
    """`rows` is a query for the stream and the number of each event in the read model."""

    def __init__(self, dsn, rows):
        self._dsn = dsn
        self._rows = rows
        self._commits = 0
        self._is_first = True
        self._should_end = trio.Event()
        query(dsn, "CREATE TABLE patched (stream TEXT, number INTEGER, weight INTEGER)")

    async def run(self, make_script):
        while not self._should_end.is_set():
            began = trio.current_time()
            # Faults and dead letters make it fail.
            with suppress(CheckpointError):
                await self._patch(make_script())
            # On a busy machine, the replicas need most of the time to keep up with the writer.
            with trio.move_on_after(min(10 * (trio.current_time() - began), 10)):
                await self._should_end.wait()

    def stop(self):
        self._should_end.set()

    async def check(self, script):
        """Patch once more, which has to work because the faults are over, and check the sums."""
        await self._patch(script)
        print(f"{self._commits} patches were committed")
        assert query(self._dsn, "SELECT stream, number FROM patched GROUP BY 1, 2 HAVING sum(weight) <> 0") == []
        assert query(self._dsn, "SELECT 1 FROM patched LIMIT 1")

    async def _patch(self, script):
        self._is_first = True
        await script.patch(self._book, atomic=True)
        self._commits += 1

    async def _book(self, event, db):
        if self._is_first:
            self._is_first = False
            # Replicas would commit meanwhile if the checkpoints were not locked.
            await trio.sleep(0.05)
            await db.execute(f"INSERT INTO patched SELECT *, -1 FROM ({self._rows}) AS model")  # noqa: S608 - our own
        if event.type != "Bad":
            db.defer("INSERT INTO patched VALUES (%s, %s, 1)", [event.stream, event.number])
