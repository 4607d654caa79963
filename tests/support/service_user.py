"""A service's own user, with only the permissions of "The permissions that a service needs" in the manual.

An admin passes checks that such a user does not: a starting node denies it every stream, and it may not read the
server's own streams. So tests of restarts, elections and proxies connect as this user, and set up as `ADMIN`.
"""

from contextlib import asynccontextmanager

from trio_extreme import ALL, Acl, Credentials, DefaultAcl, open_connection
from trio_extreme.embedded import Node, User, open_cluster, open_node

ADMIN = Credentials("admin", "changeit")
SERVICE = Credentials("shop", "changeit")
"""The passwords are the same, so that `username` alone chooses the user."""

GROUP = "services"
USERS = {SERVICE.login: User(SERVICE.password, (GROUP,))}


async def grant_permissions(conn):
    """Follow the manual, as an admin. This writes two events, to `$settings` and `$$$all`."""
    streams = Acl(read=GROUP, write=GROUP, read_metadata=GROUP, write_metadata=(), delete=())
    await conn.set_default_acl(DefaultAcl(user_streams=streams), credentials=ADMIN)
    await conn.update_metadata(ALL, acl=Acl(read=GROUP), credentials=ADMIN)


def as_admin(settings):
    return settings.replace(username=ADMIN.login)


def keeping_order(settings):
    """Return settings for a test of overlapping appends. Over TCP, servers keep their order only for admins."""
    return settings if settings.grpc else as_admin(settings)


async def _provision(node):
    async with open_connection(node.settings, connect=node.connect) as conn:
        await grant_permissions(conn)


class _ServiceNode(Node):
    @property
    def settings(self):
        return super().settings.replace(username=SERVICE.login)

    @property
    def connection_string(self):
        return super().connection_string.replace(f"//{ADMIN.login}:", f"//{SERVICE.login}:")


@asynccontextmanager
async def open_service_node(*, users=None, **options):
    """Like `open_node`, but the node's `settings` and `connection_string` log in as `SERVICE`."""
    async with open_node(users=USERS | (users or {}), **options) as node:
        await _provision(node)
        node.__class__ = _ServiceNode
        yield node


@asynccontextmanager
async def open_service_cluster(size=3, *, users=None, **options):
    """The same for `open_cluster`. It waits for a leader."""
    async with open_cluster(size, users=USERS | (users or {}), **options) as cluster:
        await _provision(await cluster.wait_for_master())
        for node in cluster.nodes:
            node.__class__ = _ServiceNode
        yield cluster
