"""A node on a real socket, and a real proxy before it."""

import pytest
import trustme

from tests.support.real_proxies import run_haproxy, run_nginx


@pytest.fixture
async def node(open_test_node):
    async with open_test_node(version="26.1") as node:
        yield node


@pytest.fixture(params=[run_nginx, run_haproxy], ids=["nginx", "haproxy"])
def run_proxy(request):
    return request.param


@pytest.fixture
async def proxy(run_proxy, node, tmp_path):
    async with run_proxy(tmp_path, node.http_port) as proxy:
        yield proxy


@pytest.fixture
def certificate(tmp_path):
    """The file with a key and a certificate for 127.0.0.1. ca.pem is next to it."""
    authority, path = trustme.CA(), tmp_path / "your.pem"
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(path)
    return path
