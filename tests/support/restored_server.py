"""A server that can be replaced by an older copy of itself, and what its listeners then report."""

from contextlib import asynccontextmanager

import trio

from tests.support.helpers import new_events
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node

MISMATCH = "handles no events, because its checkpoint belongs to another log"


class Servers:
    """`conn` reaches the original, which has four events in `people`, until `restore` loses the last two."""

    def __init__(self, original, restored, writer):
        self.original = original
        self.restored = restored
        self.writer = writer
        self.conn = None
        self.grpc = False
        self._target = original

    async def connect(self, host, _port):
        return await self._target.connect(host, self._target.http_port if self.grpc else self._target.settings.port)

    async def switch(self, node):
        previous = self._target
        self._target = node
        previous.faults.kill_connections()
        await trio.sleep(3)

    async def restore(self):
        await self.switch(self.restored)

    async def overwrite(self, count=3):
        """Append to the restored server, in such a way that new events take the positions of the lost ones."""
        await self.writer.append("people", new_events(2))
        return await self.grow(count)

    async def grow(self, count=3, stream="people"):
        """Append to the restored server. The events have another size than the lost ones, so their positions differ."""
        return await self.writer.append(stream, [NewEvent("New", b"x" * 41) for _ in range(count)])


@asynccontextmanager
async def open_servers(version, *, grpc=False, **options):
    """With `grpc`, `conn` uses that protocol even if the version has TCP."""
    async with (
        open_node(port=None, version=version, **options) as original,
        open_node(port=None, version=version, **options) as restored,
        open_connection(restored.settings, connect=restored.connect) as writer,
    ):
        servers = Servers(original, restored, writer)
        servers.grpc = grpc
        settings = original.settings.replace(grpc=True, tls=False) if grpc else original.settings
        async with open_connection(settings, connect=servers.connect) as servers.conn:
            kept = new_events(2)
            await writer.append("people", kept)
            await servers.conn.append("people", kept)
            await servers.conn.append("people", new_events(2))
            with trio.fail_after(2000):  # noqa: ASYNC100 - the test waits
                yield servers


def alarms(caplog):
    """Return the level of each message about a restore."""
    return [record.levelname for record in caplog.records if "restored" in record.getMessage()]
