"""A consumer whose connection can be cut, and can lead to another server afterwards."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.helpers import assert_nothing_left
from trio_extreme import Event, NewEvent, Reconnected, open_connection
from trio_extreme.embedded import User, open_node

GAP = Reconnected(gap_possible=True)

both_protocols = pytest.mark.parametrize("version", ["5.0", "26.1"])
each_user = pytest.mark.parametrize("user", ["shop", "ops"])

ONLY_READING = NewEvent.json("Settings", {"$userStreamAcl": {"$r": "$all", "$w": "$admins", "$mr": "$admins"}})
"""For `$settings`. Over gRPC, users then cannot tell a soft-deleted stream from one that was never written."""


@asynccontextmanager
async def open_server(version):
    """Yield a node that has the plain user "shop", and an admin's connection to it."""
    async with (
        open_node(port=None, version=version, users={"shop": User("changeit")}) as node,
        open_connection(node.settings, connect=node.connect) as admin,
    ):
        yield node, admin


class Route:
    """The way from one consumer to a node."""

    def __init__(self, node):
        self._node = node
        self._is_up = True
        self._streams = []

    @asynccontextmanager
    async def open(self, user="shop", **changes):
        settings = self._node.settings.replace(username=user, **changes)
        async with open_connection(settings, connect=self._connect) as conn:
            yield conn
            assert_nothing_left(conn)

    async def _connect(self, host, port):
        if not self._is_up:
            raise ConnectionRefusedError
        self._streams.append(await self._node.connect(host, port))
        return self._streams[-1]

    @asynccontextmanager
    async def down(self):
        self._is_up = False
        for stream in self._streams:
            await trio.aclose_forcefully(stream)
        await trio.sleep(1)
        yield
        self._is_up = True

    async def lead_to(self, node):
        async with self.down():
            self._node = node


async def received(events, seconds=20):
    """Return the numbers of the events that arrive in this time, except system events, and the gaps between them."""
    items = []
    with trio.move_on_after(seconds):
        async for item in events.with_notices():
            if item == GAP:
                items.append(GAP)
            elif isinstance(item, Event) and not item.type.startswith("$"):
                items.append(item.number)
    return items
