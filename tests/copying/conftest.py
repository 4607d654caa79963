"""Two servers, and connections to them."""

import time
from dataclasses import dataclass, field

import pytest
import trio

from trio_extreme import Connection, find_differences, open_connection, open_copier
from trio_extreme.embedded import Node, open_node


class Clock:
    """The time of the old server, which can be set back."""

    days_ago = 0

    def __call__(self):
        return time.time() - self.days_ago * 86400


@dataclass
class Servers:
    old: Connection
    new: Connection
    old_node: Node
    new_node: Node
    old_clock: Clock
    notices: list[str] = field(default_factory=list)
    #: The notices about speed, of which every copy to an old server has one.
    slowdowns: list[str] = field(default_factory=list)

    def note(self, text):
        (self.slowdowns if "so they go one at a time" in text else self.notices).append(text)

    def open(self, *, back=False, **options):
        source, target = (self.new, self.old) if back else (self.old, self.new)
        return open_copier(source, target, on_notice=self.note, **options)

    async def copy(self, **options):
        """Copy everything that is there."""
        async with self.open(**options) as copier:
            await copier.caught_up()
            return copier.status

    async def cut_over(self, **options):
        async with self.open(**options) as copier:
            uncopied = await copier.cut_over()
        # For projections.
        await trio.sleep(1)
        return uncopied

    async def differences(self, *, back=False, **options):
        source, target = (self.new, self.old) if back else (self.old, self.new)
        return await find_differences(source, target, **options)

    async def numbers(self, stream):
        """The numbers and types of the events of a stream on the new server."""
        reader = self.new.read_stream(stream, missing_ok=True, resolve_links=False)
        return [(event.number, event.type) async for event in reader]

    def said(self, text):
        return any(text in notice for notice in self.notices + self.slowdowns)


@pytest.fixture
async def servers(version, projections, autojump_clock):
    clock = Clock()
    async with (
        open_node(port=None, projections=projections, now=clock) as old_node,
        open_node(version=version, port=None, projections=projections) as new_node,
        open_connection(old_node.settings, connect=old_node.connect) as old,
        open_connection(new_node.connection_string, connect=new_node.connect) as new,
    ):
        yield Servers(old, new, old_node, new_node, clock)


@pytest.fixture
async def third(servers):
    """A connection to one more server."""
    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as conn:
        yield conn


@pytest.fixture
def projections(node_options):
    return node_options.get("projections", False)


@pytest.fixture(params=["26.1", pytest.param("4.1.1", marks=pytest.mark.long)])
def version(request):
    """The version of the new server, which is used over gRPC if it offers that."""
    return request.param
