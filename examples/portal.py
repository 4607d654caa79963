"""Call the library from blocking code and from asyncio, with AnyIO's portal: `python examples/portal.py`.

Trio runs in a thread of its own. The connection lives there, and every call is sent to that thread.
"""

import asyncio
from functools import partial

from anyio.from_thread import BlockingPortal, start_blocking_portal

from trio_extreme import NO_STREAM, Connection, NewEvent, open_connection
from trio_extreme.embedded import open_node


async def read_types(conn: Connection, stream: str) -> list[str]:
    """Read a stream. A loop belongs into one function, because each call through the portal changes threads."""
    return [event.type async for event in conn.read_stream(stream)]


def blocking(portal: BlockingPortal, conn: Connection) -> None:
    """Append and read, as a view of Django or Flask would. Any number of threads can do this at once."""
    portal.call(partial(conn.append, "orders", NewEvent("OrderPlaced"), expected=NO_STREAM))
    print("blocking:", portal.call(read_types, conn, "orders"))


async def in_asyncio(portal: BlockingPortal, conn: Connection) -> None:
    """Append and read without blocking asyncio's loop."""
    await asyncio.wrap_future(portal.start_task_soon(conn.append, "orders", NewEvent("OrderPaid")))
    print("asyncio:", await asyncio.wrap_future(portal.start_task_soon(read_types, conn, "orders")))


def main() -> None:
    """Open the portal and the connection once, for the life of the process."""
    with (
        start_blocking_portal("trio") as portal,
        portal.wrap_async_context_manager(open_node()) as node,
        portal.wrap_async_context_manager(open_connection(node.settings)) as conn,
    ):
        blocking(portal, conn)
        asyncio.run(in_asyncio(portal, conn))


if __name__ == "__main__":
    main()
