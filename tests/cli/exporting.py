"""Changes a server during an export, and inspects a server after a restore."""

from contextlib import contextmanager
from unittest.mock import patch

import trio

from tests.cli.shell import TIMEOUT
from tests.support.copying import read
from trio_extreme import Connection, open_admin, open_connection


@contextmanager
def once_the_end_is_fixed(change):
    """Call `change` with the export's connection, before an export of `$all` reads its first event."""

    async def head_then_change(conn, head=Connection.head):
        end = await head(conn)
        await change(conn)
        return end

    with patch.object(Connection, "head", head_then_change):
        yield


async def first_delivered(conn, stream, group):
    async with conn.subscribe_persistent(stream, group) as consumer:
        return await anext(consumer)


def use(server, function):
    """Call an async function with a connection and an `Admin`, over gRPC if the server has it."""

    async def connected():
        url = server._node.connection_string if server._node.store.version.has_grpc else server.admin_url
        async with open_connection(url) as conn, open_admin(url) as admin:
            with trio.fail_after(TIMEOUT):
                return await function(conn, admin)

    return trio.run(connected)


def numbers(server, stream):
    return [event.number for event in server.call(lambda conn: read(conn, stream))]


def wait_for_links(server, stream, count):
    async def wait(conn):
        with trio.fail_after(20):
            async with conn.subscribe(stream, start=count - 1) as links:
                await anext(links)

    server.call(wait)
