"""The node and the connection behind the fixtures `event_store` and `event_store_connection`."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import trio
from trio.testing import MockClock

from trio_extreme.client.connection import Connection, open_connection
from trio_extreme.embedded import Node, open_node, run_inline


@asynccontextmanager
async def open_event_store(options: Mapping[str, Any]) -> AsyncIterator[Node]:
    """Open an embedded node with these options of `open_node`, on a free port.

    Under a mock clock the node runs in memory: the clock knows nothing of sockets and threads, and would jump while
    they work.
    """
    defaults = {"port": None, "run_sync": run_inline} if clock_is_mock() else {}
    async with open_node(**{**defaults, **options}) as node:
        yield node


@asynccontextmanager
async def connect_to_event_store(node: Node) -> AsyncIterator[Connection]:
    """Open a connection to the node as `admin`."""
    connect = node.connect if clock_is_mock() else None
    async with open_connection(node.settings, connect=connect) as connection:
        yield connection


def clock_is_mock() -> bool:
    """Return whether Trio's clock is a `MockClock`."""
    return isinstance(trio.lowlevel.current_clock(), MockClock)
