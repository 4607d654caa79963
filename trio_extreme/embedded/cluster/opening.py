"""Opening a cluster."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from random import Random
from ssl import SSLContext

import trio

from trio_extreme.embedded.cluster.cluster import Cluster
from trio_extreme.embedded.cluster.log_copy import LogCopy
from trio_extreme.embedded.cluster.majority import MajorityCommitter
from trio_extreme.embedded.cluster.peer import Peer
from trio_extreme.embedded.node import Node, check_addresses, check_tokens, running
from trio_extreme.embedded.requests.acl import User, with_default_users
from trio_extreme.embedded.service import Service
from trio_extreme.embedded.storage.committer import RunSync, run_inline
from trio_extreme.embedded.storage.log import Log
from trio_extreme.embedded.storage.storage import Storage
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import find_version
from trio_extreme.errors import InvalidArgument
from trio_extreme.net.nursery import open_plain_nursery

FAILOVER_TIME = 1.0
"""Seconds until there is another master, as measured with real clusters on one machine."""
_HIGHEST_PORT = 65_535


@asynccontextmanager
async def open_cluster(
    size: int = 3,
    *,
    port: int | None = 0,
    http_port: int = 0,
    host: str = "127.0.0.1",
    version: str = "4.1.1",
    users: Mapping[str, User] | None = None,
    tokens: Mapping[str, str] | None = None,
    tls: SSLContext | None = None,
    http_tls: SSLContext | None = None,
    insecure: bool = False,
    failover_time: float = FAILOVER_TIME,
    now: Callable[[], float] = time.time,
    random: Random | None = None,
) -> AsyncIterator[Cluster]:
    """Open `size` nodes in this process, one of them the master, that fail over as real clusters do.

    The first node listens on `port` and `http_port`, and the others on the ports after these. 0 means free ports. With
    None, there are no sockets: `cluster.connect` leads to the nodes, by the ports from 1113 and 2113 on. That works
    with a mock clock.

    If the master is killed, isolated or paused, another one is appointed after `failover_time` seconds, as long as a
    majority of all nodes is left. The logs are in memory, and a killed node keeps its own. The other arguments are
    those of `open_node`, and the end of the block does the same as there.

    Raises `OSError` if a port cannot be used, and `InvalidArgument` for an invalid argument.
    """
    if size < 1:
        raise InvalidArgument(f"size: a cluster has at least one node, not {size}")
    if not 0 < failover_time < float("inf"):
        raise InvalidArgument(f"failover_time: {failover_time!r} must be a number of seconds above 0")
    for name, first in (("port", port or 0), ("http_port", http_port)):
        last = first and first + size - 1
        if not 0 <= first <= last <= _HIGHEST_PORT:
            msg = f"{name}: the nodes cannot use {first} to {last}; ports end at {_HIGHEST_PORT}, and 0 means free ones"
            raise InvalidArgument(msg)
    random = random or Random()  # noqa: S311 - ids and choices, not secrets
    model = find_version(version)
    check_addresses(model, port, http_port, tls)
    accounts = with_default_users(users or {})
    known_tokens = check_tokens(tokens or {}, accounts, model)
    genesis = LogCopy()
    Log(genesis)

    def make_peer(index: int, cluster: Cluster) -> Peer:
        copy = LogCopy()
        copy.receive(genesis.journal)
        copy.show()
        chance = Random(random.getrandbits(64))  # noqa: S311 - as above
        service = Service(Store(model, storage=copy, now=now, random=chance), accounts, known_tokens)
        made: list[MajorityCommitter] = []

        def make_committer(
            _: Storage, run_sync: RunSync, go_on: Callable[[], Awaitable[None]], on_commit: Callable[[], None], /
        ) -> MajorityCommitter:
            made.append(MajorityCommitter(copy, run_sync, go_on, on_commit))
            return made[0]

        node = Node(
            service,
            host,
            chance,
            run_inline,
            projections=False,
            gossips=True,
            make_committer=make_committer,
            tls=tls,
            http_tls=http_tls,
            insecure=insecure,
        )
        node.name_ports(index)
        return Peer(node, service, copy, made[0], cluster.forward)

    cluster = Cluster(size, make_peer, random, failover_time)
    ports = [(node, port and port + index, http_port and http_port + index) for index, node in enumerate(cluster.nodes)]
    async with open_plain_nursery() as nursery:
        scope: trio.CancelScope = await nursery.start(cluster.run)
        try:
            async with running(*ports):
                cluster.begin()
                yield cluster
        finally:
            scope.cancel()
