"""A report whose releases differ in their handlers and filters. It has a row for each call of a function."""

import pytest

from tests.support.apis import TRIO
from trio_extreme import ALL, CheckpointError, Filter, Handlers, NewEvent, blocking

STOCK = Filter.by_stream("stock-")
BOTH = Filter.by_stream("stock-", "outlet-")


class Shop:
    """Each event is written as `"Sold 5"`, and its function adds the row 5. `options` are those of every listener."""

    def __init__(self, conn, model, face=TRIO, **options):
        self.conn = conn
        self.model = model
        self.face = face
        self._options = options
        self._kind = blocking.Handlers if face.module is blocking else Handlers

    async def write(self, *events, category="stock"):
        """Append each event to a stream of its own, so that partitions share them."""
        for type_, number in map(str.split, events):
            written = await self.face.do(self.conn.append(f"{category}-{number}", NewEvent.json(type_, int(number))))
        return written

    async def count(self, given, db):
        for event in given if isinstance(given, list) else [given]:
            db.defer(f"INSERT INTO seen VALUES ({event.json()})")  # noqa: S608 - a number

    async def fail(self, event, db):
        raise KeyError

    async def clear(self, db):
        db.defer("DELETE FROM seen")

    def handlers(self, *types, failing=()):
        handlers = self._kind()
        for name in [*types, *failing]:
            handlers.on(name)(self.face.function(self.fail if name in failing else self.count))
        return handlers

    def combine(self, *models):
        return self._kind.all(*models)

    def release(self, handle="Sold", stream=ALL, **options):
        """Return a listener. `handle` is a handler, or the names of the types that it counts."""
        if isinstance(handle, str):
            handle = self.handlers(*handle.split())
        defaults = {"name": "sales", "checkpoints": self.model.store(), "filter": STOCK if stream == ALL else None}
        return self.face.module.Listener(self.conn, stream, handle, **defaults | self._options | options)

    def running(self, listener):
        return self.face.block(self.face.module.run_listeners(listener))

    async def deploy(self, *arguments, **options):
        """Run a release until it has handled all events, and return the rows."""
        async with self.running(self.release(*arguments, **options)) as running:
            await self.face.do(running.settle())
        return self.model.rows()

    async def is_stopped(self, match, *arguments, **options):
        """Check that a release fails to start, and changes nothing."""
        before = self.model.rows()
        with pytest.raises(CheckpointError, match=match):
            async with self.running(self.release(*arguments, **options)):
                pytest.fail("the release has started")
        assert self.model.rows() == before

    def texts(self):
        return [text for (text,) in self.model.query("SELECT checkpoint FROM trio_extreme_checkpoints ORDER BY name")]
