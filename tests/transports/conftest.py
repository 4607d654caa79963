"""A node with a second user, and connections to it over each protocol."""

from functools import partial

import pytest

from trio_extreme import open_connection
from trio_extreme.embedded import User


@pytest.fixture(params=["tcp", "grpc"])
def protocol(request):
    """Modules about gRPC alone replace this."""
    return request.param


@pytest.fixture
async def node(protocol, autojump_clock, open_test_node):
    version = "23.10" if protocol == "tcp" else "26.1"
    async with open_test_node(port=None, version=version, users={"ann": User("secret")}) as node:
        yield node


@pytest.fixture
def open_as_ann(node):
    return partial(open_connection, node.settings.replace(username="ann", password="secret"), connect=node.connect)
