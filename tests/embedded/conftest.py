import pytest

from tests.embedded.raw_client import Server, connect_raw


@pytest.fixture(params=["4.1.1", *(pytest.param(name, marks=pytest.mark.long) for name in ("3.9.4", "20.10", "23.10"))])
def version(request):
    """The version of the `node` fixture. These tests speak TCP, and tests/conformance covers every version."""
    return request.param


@pytest.fixture
def server():
    return Server()


@pytest.fixture
async def raw(node):
    return await connect_raw(node)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "node.db"
