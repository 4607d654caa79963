"""Errors and `doctor` name the proxy, its HTTP status, or the missing ALPN."""

import json
import sys

import pytest
import trio

import trio_extreme as te
from tests.support.real_proxies import free_port, haproxy_lines, run_haproxy, run_nginx

pytestmark = pytest.mark.proxies


async def doctor(url):
    """Return what each step says, and the name of the step that failed."""
    command = [sys.executable, "-m", "trio_extreme", "doctor", "--json", url]
    result = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    steps = [json.loads(line) for line in result.stdout.splitlines()]
    assert steps, result.stderr
    return {step["step"]: step["says"] for step in steps}, steps[-1]["step"] if result.returncode else None


async def failure_to_connect(url):
    with pytest.raises(te.ConnectFailed) as caught:
        async with te.open_connection(te.Settings.from_url(url, first_attempts=1)):
            pass
    return str(caught.value)


def run_with_tls(run_proxy, certificate, backend, *, http2):
    if run_proxy is run_haproxy:
        lines = [line if http2 else line.removesuffix(" alpn h2") for line in haproxy_lines("to the proxy")]
        return run_haproxy(certificate.parent, backend, lines=lines)
    extra = f"ssl_certificate {certificate}; ssl_certificate_key {certificate};"
    return run_nginx(certificate.parent, backend, listen="ssl http2" if http2 else "ssl", extra=extra)


def with_tls(proxy, certificate):
    return proxy.url.replace("tls=false", f"tlsCaFile={certificate.with_name('ca.pem')}")


async def test_a_proxy_with_tls_works(run_proxy, node, certificate):
    async with run_with_tls(run_proxy, certificate, node.http_port, http2=True) as proxy:
        says, failed = await doctor(with_tls(proxy, certificate))
    assert failed is None, says
    assert ("through 'nginx/" in says["frames"]) == (run_proxy is run_nginx)


async def test_tls_without_alpn_works_if_the_proxy_recognises_http2(node, certificate):
    async with run_with_tls(run_haproxy, certificate, node.http_port, http2=False) as proxy:
        says, failed = await doctor(with_tls(proxy, certificate))
    assert failed is None, says


async def test_tls_without_http2_is_blamed_on_alpn(node, certificate):
    async with run_with_tls(run_nginx, certificate, node.http_port, http2=False) as proxy:
        says, failed = await doctor(with_tls(proxy, certificate))
        for text in (says[failed], await failure_to_connect(with_tls(proxy, certificate))):
            assert "ALPN" in text


async def test_a_port_without_http2_is_named(node, tmp_path):
    async with run_nginx(tmp_path, node.http_port, listen="") as proxy:
        says, failed = await doctor(proxy.url)
        assert failed == "frames"
        for text in (says[failed], await failure_to_connect(proxy.url)):
            assert "does not speak HTTP/2" in text
            assert "'nginx/" in text


async def test_a_proxy_that_cannot_reach_its_server_is_named(run_proxy, tmp_path):
    async with run_proxy(tmp_path, free_port()) as proxy:
        says, failed = await doctor(proxy.url + "&defaultDeadline=20000")
        assert failed == "frames"
        assert ("HTTP status 502 from 'nginx/" if run_proxy is run_nginx else "HTTP status 503") in says[failed]
        assert "20.6" not in says[failed]
        if run_proxy is run_nginx:
            assert "HTTP status 502 from 'nginx/" in await failure_to_connect(proxy.url)


@pytest.mark.parametrize("is_first", [True, False])
async def test_an_append_above_the_limit_of_nginx_fails_alone_and_names_it(node, tmp_path, is_first):
    async with run_nginx(tmp_path, node.http_port) as proxy, te.open_connection(proxy.url) as conn:
        if not is_first:
            await conn.append("small", te.NewEvent("happened"))
        with pytest.raises(te.TrioExtremeError, match=r"413.*nginx|nginx.*413") as caught:
            await conn.append("large", te.NewEvent("happened", bytes(1_200_000)))
        assert not isinstance(caught.value, te.OutcomeUnknown)
        await conn.append("small", te.NewEvent("happened"))
        assert conn.statistics().bytes_sent < 1_300_000
        assert conn.statistics().reconnects == 0


async def test_discovery_and_admin_need_only_the_grpc_port(node, proxy):
    url = proxy.url.replace("esdb:", "esdb+discover:")
    settings = te.Settings.from_url(url, endpoint_map=lambda _host, _port: ("127.0.0.1", proxy.port), gossip_timeout=20)
    async with te.open_connection(settings) as conn, te.open_admin(settings) as admin:
        await conn.create_persistent("work", "workers")
        assert (await admin.group("work", "workers")).parked == 0


async def test_discovery_passes_an_ingress_that_routes_by_name(node, tmp_path):
    async with run_nginx(tmp_path, node.http_port, extra="if ($host != localhost) { return 404; }") as proxy:
        url = f"kurrentdb+discover://admin:changeit@localhost:{proxy.port}?tls=false"
        settings = te.Settings.from_url(url, first_attempts=1, endpoint_map=lambda *_: ("localhost", proxy.port))
        async with te.open_connection(settings) as conn:
            assert (await conn.append("orders", te.NewEvent("Placed"))).last == 0
