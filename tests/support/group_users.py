"""Connects to a node as each kind of user that works with persistent subscriptions."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.administering import http2_only
from tests.support.helpers import assert_nothing_left
from trio_extreme import Credentials, open_admin, open_connection
from trio_extreme.embedded import User, open_node

ADMIN = Credentials("admin", "changeit")
OPS = Credentials("ops", "changeit")
USERS = {"shop": User("changeit")}
SERVERS = [("26.1", "grpc"), ("23.10", "tcp")]
OLD_SERVERS = [
    pytest.param(*server, marks=pytest.mark.slow)
    for server in [("23.10", "grpc"), ("20.10", "grpc"), ("5.0", "tcp"), ("3.9.4", "tcp")]
]

each_protocol = pytest.mark.parametrize(("version", "protocol"), SERVERS)
each_operator = pytest.mark.parametrize("operator", [ADMIN, OPS], ids=["admin", "ops"])


def settings_for(node, protocol, user):
    settings = node.settings.replace(username=user)
    return settings if protocol == "tcp" else settings.replace(grpc=True, port=node.http_port)


@asynccontextmanager
async def connected(version, protocol, user="shop", **options):
    """Yield a node and a connection to it, by default of a user without any role."""
    async with open_node(port=None, version=version, users=USERS, **options) as node:
        connect = http2_only(node.connect) if protocol == "only grpc" else node.connect
        async with open_connection(settings_for(node, protocol, user), connect=connect) as conn:
            yield node, conn
            assert_nothing_left(conn)


async def shown_settings(node, stream, group="g"):
    async with open_admin(node.settings, connect=node.connect) as admin:
        return (await admin.group(stream, group)).settings


async def restart(node):
    node.faults.restart(down=1)
    await trio.sleep(20)
