"""A node on a real socket, and a real proxy before it."""

import pytest

from tests.proxies.running import run_haproxy, run_nginx
from trio_extreme.embedded import open_node


@pytest.fixture
async def node():
    async with open_node(version="26.1") as node:
        yield node


@pytest.fixture(params=[run_nginx, run_haproxy], ids=["nginx", "haproxy"])
def run_proxy(request):
    return request.param


@pytest.fixture
async def proxy(run_proxy, node, tmp_path):
    async with run_proxy(tmp_path, node.http_port) as proxy:
        yield proxy
