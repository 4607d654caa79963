"""The guide's recipes for TLS, on either side of the proxy."""

import ssl

import pytest
import trio

import trio_extreme as te
from tests.support.real_proxies import haproxy_lines, run_haproxy
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.proxies


@pytest.mark.parametrize("to_proxy", [False, True])
@pytest.mark.parametrize("to_server", [False, True])
async def test_haproxy_reaches_the_server(to_proxy, to_server, certificate):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate)
    lines = haproxy_lines("to the proxy") * to_proxy + haproxy_lines("to the server") * to_server
    async with (
        open_node(version="26.1", http_tls=context if to_server else None) as node,
        run_haproxy(certificate.parent, node.http_port, lines=lines) as proxy,
    ):
        url = proxy.url.replace("tls=false", f"tlsCaFile={certificate.with_name('ca.pem')}") if to_proxy else proxy.url
        with trio.fail_after(20):
            async with (
                te.open_connection(te.Settings.from_url(url, first_attempts=1)) as conn,
                te.open_admin(url) as admin,
            ):
                await conn.append("s", te.NewEvent("E"))
                assert (await conn.read_event("s", 0)).type == "E"
                assert await admin.groups() == []
