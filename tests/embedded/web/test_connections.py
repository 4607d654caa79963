"""A node's web interface, through its network."""

from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.raw_client import ADMIN, RawClient, append, connect_raw, new_events
from tests.embedded.web.visiting import document, get
from trio_extreme.embedded import StorageError, open_node, run_inline
from trio_extreme.embedded.web.node_pages import NodePages
from trio_extreme.errors import ConnectionLost
from trio_extreme.net.http import Request, exchange
from trio_extreme.wire.commands import Command


async def is_up(node):
    return (await get(node, "/ping")).status == 200


async def test_statistics_show_both_addresses_of_a_socket():
    async with open_node() as node, await trio.open_tcp_stream(node.host, node.port) as stream:
        await RawClient(stream).ask(Command.PING)
        statistics = document(await get(node, "/stats/tcp"))
        host, port = stream.socket.getsockname()
        assert statistics[0]["remoteEndPoint"] == f"{host}:{port}"
        assert statistics[0]["localEndPoint"] == f"{node.host}:{node.port}"


@pytest.mark.parametrize("fault", ["pause", "delay"])
async def test_a_pause_or_delay_holds_pages_back(node, fault):
    getattr(node.faults, fault)(5)
    assert await is_up(node)
    assert trio.current_time() == pytest.approx(5)


async def test_a_socket_is_reset_by_a_node_that_refuses():
    async with open_node() as node:
        node.faults.refuse()
        with pytest.raises((ConnectionLost, OSError)):
            await get(node, "/ping", trio.open_tcp_stream)


@pytest.mark.parametrize("fault", ["kill_connections", "restart"])
async def test_a_client_that_waits_for_a_page_is_cut_off(node, fault):
    node.faults.pause()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect_loss, node)
        await wait_all_tasks_blocked()
        getattr(node.faults, fault)()
    node.faults.resume()
    assert await is_up(node)


async def expect_loss(node):
    with pytest.raises(ConnectionLost):
        await get(node, "/ping")


async def test_pages_wait_for_the_commit(tmp_path, autojump_clock, monkeypatch):
    written = []

    async def slowly(function, *args):
        await trio.sleep(1)
        written.append(trio.current_time())
        return await run_inline(function, *args)

    async with open_node(port=None, path=tmp_path / "node.db", run_sync=slowly) as node:
        raw = await connect_raw(node)
        await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
        await wait_all_tasks_blocked()
        statistics = document(await get(node, "/stats"))
        assert statistics["es"]["checksum"] == node.store.log.end
        assert trio.current_time() == written[-1]


async def test_a_page_that_finds_the_file_damaged_ends_the_node(tmp_path, autojump_clock, monkeypatch):
    monkeypatch.setattr(NodePages, "ping", Mock(side_effect=StorageError("damaged", "node.db")))
    statuses = []
    with pytest.raises(StorageError, match="damaged"):  # noqa: PT012 - the error belongs to the block
        async with open_node(port=None, path=tmp_path / "node.db", run_sync=run_inline) as node:
            statuses.append((await get(node, "/ping")).status)
            await trio.sleep_forever()
    # The node may end before the response is sent.
    assert statuses in ([500], [])


async def test_one_connection_serves_several_requests():
    async with open_node() as node:
        stream = await trio.open_tcp_stream(node.host, node.http_port)
        for _ in range(3):
            await stream.send_all(b"GET /ping?format=text HTTP/1.1\r\nHost: node\r\n\r\n")
            received = b""
            while b"handled" not in received:
                received += await stream.receive_some()
        await stream.aclose()


async def test_an_invalid_request_is_refused(node):
    stream = await node.connect(node.host, node.http_port)
    await stream.send_all(b"\x12\0\0\0\1\0" + bytes(16))
    assert (await stream.receive_some()).startswith(b"HTTP/1.1 400")
    await stream.aclose()
    stream = await node.connect(node.host, node.http_port)
    response = await exchange(stream, "node", Request("POST", "/nowhere", (), b"{}"))
    assert response.status == 404
    await stream.aclose()
