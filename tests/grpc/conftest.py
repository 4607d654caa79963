"""A node that ignores credentials, and a plain gRPC client of it."""

import pytest

from tests.grpc.client import open_client
from tests.support.http2_peer import open_scene
from trio_extreme.embedded import open_node


@pytest.fixture
def version():
    return "26.1"


@pytest.fixture
async def node(version, autojump_clock):
    async with open_node(port=None, version=version, insecure=True) as node:
        yield node


@pytest.fixture
async def client(node):
    async with open_client(node) as client:
        await client.connection.ping()
        yield client


@pytest.fixture
def handlers(node):
    """The node's handlers, for tests that replace one."""
    return node._grpc._handlers


@pytest.fixture
async def scene(autojump_clock):
    async with open_scene() as scene:
        yield scene
