"""Real peers that use the freedom which HTTP/2 gives them: nginx without a first window, and a gateway of grpcio."""

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import trio

import trio_extreme as te
from tests.support.leaks import open_sockets
from tests.support.real_proxies import run_nginx

pytestmark = pytest.mark.proxies


async def test_calls_pass_an_nginx_that_opens_windows_only_after_the_headers(node, tmp_path):
    async with (
        run_nginx(tmp_path, node.http_port, extra="http2_body_preread_size 0;") as proxy,
        te.open_connection(proxy.url) as conn,
        te.open_admin(proxy.url) as admin,
    ):
        await conn.append("large", te.NewEvent("happened", bytes(300_000)))
        assert [len(event.data) async for event in conn.read_stream("large")] == [300_000]
        assert await admin.users()
        assert conn.statistics().reconnects == 0


class Gateway(grpc.GenericRpcHandler):
    def __init__(self, channel):
        self._channel = channel

    def service(self, details):
        def forward(requests, _context):
            login = [item for item in details.invocation_metadata if item.key == "authorization"]
            yield from self._channel.stream_stream(details.method)(requests, metadata=login)

        return grpc.stream_stream_rpc_method_handler(forward)


async def test_the_ping_policy_of_grpc_costs_one_connection(node):
    before = open_sockets()
    backend = grpc.insecure_channel(f"127.0.0.1:{node.http_port}", [("grpc.enable_http_proxy", 0)])
    threads = ThreadPoolExecutor(8)
    gateway = grpc.server(threads, handlers=[Gateway(backend)])
    port = gateway.add_insecure_port("127.0.0.1:0")
    gateway.start()
    try:
        url = f"esdb://admin:changeit@127.0.0.1:{port}?tls=false"
        async with te.open_connection(te.Settings.from_url(url, heartbeat_interval=0.2)) as conn:
            for number in range(2):
                assert (await conn.append("large", te.NewEvent("happened", bytes(900_000)))).last == number
            await trio.sleep(2)
            await conn.ping()
            assert conn.statistics().reconnects == 1
    finally:
        with trio.fail_after(30, shield=True):
            await trio.to_thread.run_sync(gateway.stop(0).wait)
            backend.close()
            await trio.to_thread.run_sync(threads.shutdown)
            while open_sockets() - before:  # noqa: ASYNC110 - grpcio's threads close its sockets later, without notice
                await trio.sleep(0.01)
