"""A node that speaks gRPC and a connection to it, for what only that protocol has."""

from contextlib import asynccontextmanager

from trio.testing import wait_all_tasks_blocked

from trio_extreme import Credentials, open_connection
from trio_extreme.embedded import User, open_node

KATE = Credentials("kate", "secret")


@asynccontextmanager
async def open_over_grpc(version="26.1", **settings):
    """Yield a node and a connection to it. Besides admin, the node has the user `KATE`."""
    async with open_node(port=None, version=version, users={KATE.login: User(KATE.password)}) as node:
        over_grpc = node.settings.replace(grpc=True, port=node.http_port, **settings)
        async with open_connection(over_grpc, connect=node.connect) as conn:
            yield node, conn


async def types_in(conn, stream):
    """Return the types of a stream's events, joined."""
    return "".join([event.type async for event in conn.read_stream(stream, missing_ok=True)])


async def open_calls(conn):
    await wait_all_tasks_blocked()
    return sum(len(each.calls) for each in conn._engine.current.session.channel._connections)
