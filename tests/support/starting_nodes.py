"""Nodes and clusters with users and streams, for the tests of a server that starts."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

import trio_extreme as te
from tests.support import connection_uses as uses
from tests.support.grpc_nodes import KATE
from tests.support.helpers import new_events
from trio_extreme.embedded import User, open_cluster, open_node

USERS = {KATE.login: User(KATE.password)}
SECRET = te.StreamMetadata(acl=te.Acl(read=[], write=[], delete=[]))
each_way = pytest.mark.parametrize("way", ["direct", "proxy"])


@asynccontextmanager
async def as_admin(node, connect):
    async with te.open_connection(node.settings.replace(grpc=True, port=node.http_port), connect=connect) as conn:
        yield conn


async def fill(node, connect):
    async with as_admin(node, connect) as admin:
        await admin.append("s", new_events(2))
        await admin.create_persistent("s", "g", uses.FROM_START)
        await admin.set_metadata("secret", SECRET)


@asynccontextmanager
async def filled_cluster(version="26.1", seed=0):
    async with open_cluster(port=None, version=version, users=USERS, random=Random(seed)) as cluster:
        await fill(cluster.master, cluster.connect)
        await trio.sleep(1)
        yield cluster


@asynccontextmanager
async def filled_node(version="26.1"):
    async with open_node(port=None, version=version, users=USERS) as node:
        await fill(node, node.connect)
        yield node


@asynccontextmanager
async def as_kate(node, way, cluster=None, **changes):
    """Yield a connection to the node's own address, or to a proxy, whose address is not in the gossip."""
    settings = node.settings.replace(grpc=True, port=node.http_port, username=KATE.login, password=KATE.password)
    connect = (cluster or node).connect
    if way == "proxy":
        settings = settings.replace(host="proxy")
        connect = node.faults.proxy().connect
    async with te.open_connection(settings.replace(**changes), connect=connect) as conn:
        yield conn


DENIED = [uses.read_event, uses.subscribe, uses.run_listener, uses.append, uses.append_atomically]


def restart_with_new_disk(node, seconds):
    node.faults.restart(1)
    node.faults.starting(silent=0, refusing=seconds, groupless=0)
