"""Two servers, and connections to them."""

from typing import NamedTuple

import pytest

from trio_extreme import Connection, find_differences, open_connection, open_copier
from trio_extreme.embedded import Node, open_node


class Servers(NamedTuple):
    old: Connection
    new: Connection
    old_node: Node
    new_node: Node

    async def copy(self, *, back=False, **options):
        """Copy everything that is there."""
        source, target = (self.new, self.old) if back else (self.old, self.new)
        async with open_copier(source, target, **options) as copier:
            await copier.caught_up()
            return copier.status

    async def differences(self, **options):
        return await find_differences(self.old, self.new, **options)

    async def numbers(self, stream):
        """The numbers and types of the events of a stream on the new server."""
        reader = self.new.read_stream(stream, missing_ok=True, resolve_links=False)
        return [(event.number, event.type) async for event in reader]


@pytest.fixture
async def servers(version, autojump_clock):
    async with (
        open_node(port=None) as old_node,
        open_node(version=version, port=None) as new_node,
        open_connection(old_node.settings, connect=old_node.connect) as old,
        open_connection(new_node.connection_string, connect=new_node.connect) as new,
    ):
        yield Servers(old, new, old_node, new_node)


@pytest.fixture(params=["4.1.1", "26.1"])
def version(request):
    """The version of the new server, which is used over gRPC if it offers that."""
    return request.param
