"""Nodes with secondary indexes, and what a filter on the log says that an index must yield."""

from contextlib import asynccontextmanager

import trio

from tests.support.other_servers import switched_on
from trio_extreme import CaughtUp, Filter, LogEvent, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.embedded.grpc import indexes as node_indexes, reading as node_reading
from trio_extreme.grpc import indexes

GENERATIONS = ["26.0", "26.1"]

FILTERS = {
    "$idx-ce-order": Filter.by_stream("order-"),
    "$idx-et-Placed": Filter.by_type("Placed"),
    "$idx-all": Filter.exclude_system(),
}


def shrink_batches(monkeypatch, size, *, flush=50_000):
    """Let a batch have `size` entries instead of 2,000, and let nodes flush after `flush` events."""
    monkeypatch.setattr(node_indexes, "_BATCH", size)
    monkeypatch.setattr(node_indexes, "_FLUSH", flush)
    monkeypatch.setattr(indexes, "BATCH", size)


def define_index(monkeypatch):
    """Return a user-defined index with the events of the category "order"."""
    monkeypatch.setattr(node_indexes, "_BY_CATEGORY", "$idx-user-")
    return Filter.by_index("$idx-user-order")


class UserIndex:
    """Gives all nodes a user-defined index with the events of the category "order"."""

    def __init__(self, monkeypatch, name="$idx-user-orders"):
        self.filter = Filter.by_index(name)
        #: If False, calls fail, and subscriptions end at the next write.
        self.is_loaded = True
        #: The number of further reads that find no entries, because the index is being built.
        self.empty_reads = 0
        monkeypatch.setattr(node_reading, "find_index", self._find)

    def _find(self, options):
        def matches(record):
            if not self.is_loaded:
                node_indexes.find_index(options)
            return is_built and record.stream.startswith("order-")

        names = tuple(name.partition(":")[0] for name in options.filter.stream_identifier.prefix)
        if not self.is_loaded or names != self.filter.prefixes:
            return node_indexes.find_index(options)
        self.empty_reads -= options.HasField("count")
        is_built = self.empty_reads < 0 or options.HasField("subscription")
        return matches


@asynccontextmanager
async def open_with_tcp(version):
    """Yield a node, and a connection over TCP, which can write explicit transactions as an older server has done."""
    with switched_on(version, has_tcp=True), trio.fail_after(120):
        async with (
            open_node(port=None, version=version) as node,
            open_connection(node.settings, connect=node.connect) as tcp,
        ):
            yield node, tcp


def connect(node, **settings):
    """Open a gRPC connection, which knows nothing about the node's indexes yet."""
    return open_connection(node.settings.replace(grpc=True, port=node.http_port, **settings), connect=node.connect)


async def in_log(conn, name, **options):
    """Return the positions of the events that belong to an index."""
    reader = conn.read_all(filter=FILTERS[name], **options)
    return [event.position async for event in reader if "$" not in event.stream + event.type]


async def read(conn, filter, **options):
    positions = {}
    async for event in conn.read_all(filter=filter, **options):
        assert event.position not in positions, "the read repeats its events"
        positions[event.position] = None
    return list(positions)


async def follow(conn, filter, **options):
    """Return the positions that a subscription yields before it has caught up."""
    positions = []
    async with conn.subscribe_all(filter=filter, **options) as events:
        async for item in events.with_notices():
            if isinstance(item, CaughtUp):
                break
            if isinstance(item, LogEvent):
                positions.append(item.position)
    return positions
