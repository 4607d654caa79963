"""Stores values as other clients do, without this library's checks."""

from contextlib import asynccontextmanager

from trio_extreme import NewEvent, PersistentSettings, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.model.groups import given_settings
from trio_extreme.operations.persistent import CreateGroup, UpdateGroup

ODD_MEMBERS = [
    b'"mean":NaN',
    b'"range":[-Infinity,{"to":Infinity}]',
    b'"unset":undefined',
    b'"half":.5',
    b'"five":5.',
    b'"city":"K\xf6ln"',
    b'"K\xf6ln":1',
    b'"rate":0.12345678901234567890123456789',
    b'"price":1.10',
    b'"id":123456789012345678901234567890',
    b'"cut":"\\ud83d"',
    b'"":null',
    b'"$cacheControl":3456000000',
]
"""Members of stream metadata that must be written back byte for byte."""


class UncheckedSettings(PersistentSettings):
    def __post_init__(self, *_):
        """Accept any values, also in the copy that the library makes to fill in the start."""


async def create_as_other_clients(conn, stream, group, settings=None, *, filter=None):
    """Create a group without looking for the end: END is stored as -1. By default, it does not resolve links."""
    settings = settings or PersistentSettings(resolve_link_tos=False)
    await conn._engine.requests.call(conn._configure(CreateGroup, stream, group, settings, filter))


async def update_as_other_clients(conn, stream, group, settings):
    """Replace all settings of a group, without reading anything first."""
    await conn._engine.requests.call(conn._configure(UpdateGroup, stream, group, settings))


def unchecked(value, **members):
    if isinstance(value, PersistentSettings):
        value = UncheckedSettings(**given_settings(value))
    for name, member in members.items():
        object.__setattr__(value, name, member)
    return value


async def store_metadata(conn, stream, *members):
    await conn.append(f"$${stream}", NewEvent("$metadata", b"{%s}" % b",".join(members), is_json=True))


async def stored_metadata(conn, stream):
    return (await conn.read_event(f"$${stream}", await conn.last_number(f"$${stream}"))).data


@asynccontextmanager
async def connected(version):
    """Yield a connection to a new node in memory, over gRPC if the version has that."""
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.connection_string, connect=node.connect) as conn,
    ):
        yield conn
