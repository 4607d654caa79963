"""The WebSocket example for Trio of docs/guides/live-updates.md.

Most tests replace the web server, and call the ASGI application themselves, so that they can use a mock clock.
"""

import json
import socket
from functools import partial
from types import ModuleType

import pytest
import trio
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, Request

from tests.support.example_processes import TIMEOUT, serving
from tests.support.versioned_service import block_with
from trio_extreme import NewEvent, blocking, open_connection

pytestmark = pytest.mark.slow

SOURCE = block_with("trio.run(", page="live-updates")


class Client:
    """One WebSocket connection, for which each send takes `delay` seconds."""

    def __init__(self):
        self.delay, self.is_broken, self.numbers, self.ended = 0, False, [], trio.Event()
        self.to_app, self._for_app = trio.open_memory_channel(2)

    async def run(self, app):
        self.to_app.send_nowait({"type": "websocket.connect"})
        scope = {"type": "websocket", "path": "/orders", "headers": [], "query_string": b""}
        await app(scope, self._for_app.receive, self._send)
        self.ended.set()

    async def _send(self, message):
        if self.is_broken:
            raise ConnectionResetError
        # Hypercorn shields its sends too.
        with trio.CancelScope(shield=True):
            await trio.sleep(self.delay)
        if "text" in message:
            self.numbers.append(json.loads(message["text"])["number"])


@pytest.fixture
async def feed(event_store, autojump_clock, nursery, monkeypatch):
    """The running example, as a module. `odd` and `healthy` are its two clients."""

    async def serve(app, _config):
        nursery.start_soon(module.odd.run, app)
        nursery.start_soon(module.healthy.run, app)
        await trio.sleep_forever()

    async def connect(host, port):
        # The tests' own connection comes back first after an outage.
        await trio.sleep(0.8)
        return await event_store.connect(host, port)

    monkeypatch.setenv("TRIO_EXTREME_URL", event_store.connection_string)
    module = ModuleType("feed")
    exec(SOURCE, vars(module))  # noqa: S102 - our own guide
    module.serve, module.open_connection = serve, partial(open_connection, connect=connect)
    module.odd, module.healthy = Client(), Client()
    nursery.start_soon(module.main)
    await trio.sleep(1)
    return module


async def place(conn, count=1):
    await conn.append("orders", [NewEvent("OrderPlaced") for _ in range(count)])
    await trio.sleep(1)


async def test_clients_stay_through_a_burst_an_idle_hour_and_an_outage(feed, event_store, event_store_connection):
    await place(event_store_connection, 3000)
    await trio.sleep(3600)
    event_store.faults.restart(down=20)
    await place(event_store_connection)
    await trio.sleep(10)
    assert feed.odd.numbers == feed.healthy.numbers == list(range(3001))
    assert len(feed.clients) == 2


@pytest.mark.parametrize("delay", [1, 60], ids=["slow", "stalled"])
async def test_a_client_that_falls_behind_is_removed_and_delays_nobody(feed, event_store_connection, delay):
    feed.odd.delay = delay
    await place(event_store_connection, 100)
    assert (len(feed.clients), feed.healthy.numbers) == (2, list(range(100)))
    await trio.sleep(feed.MAX_DELAY)
    assert len(feed.clients) == 1
    await feed.odd.ended.wait()
    assert len(feed.odd.numbers) <= feed.MAX_DELAY + 1


@pytest.mark.parametrize("message", [{"type": "websocket.disconnect"}, {"type": "websocket.receive", "text": ""}, None])
async def test_a_client_that_leaves_sends_a_message_or_breaks_is_removed(feed, event_store_connection, message):
    if message:
        feed.odd.to_app.send_nowait(message)
    else:
        feed.odd.is_broken = True
    await place(event_store_connection)
    assert (feed.odd.ended.is_set(), len(feed.clients), feed.healthy.numbers) == (True, 1, [0])


async def test_all_clients_are_disconnected_at_a_gap(feed, event_store, event_store_connection):
    await event_store_connection.update_metadata("orders", max_count=1)
    await place(event_store_connection)
    event_store.faults.kill_connections()
    await place(event_store_connection, 20)
    await trio.sleep(10)
    assert (feed.odd.ended.is_set(), feed.healthy.ended.is_set(), feed.clients) == (True, True, {})


def test_a_client_receives_an_event_through_hypercorn(tmp_path, event_store_server):
    def receive():
        while not (event := next(websocket.events(), None)):
            data = stream.recv(4096)
            assert data, server.log
            websocket.receive_data(data)
        return event

    (tmp_path / "feed.py").write_text(SOURCE, "utf-8")
    url = event_store_server.connection_string
    websocket = WSConnection(ConnectionType.CLIENT)
    with (
        serving(tmp_path, {"TRIO_EXTREME_URL": url, "BIND": "fd://{fd}"}, "feed") as (server, client),
        socket.create_connection(("127.0.0.1", client.base_url.port), TIMEOUT) as stream,
        blocking.open_connection(url) as conn,
    ):
        stream.sendall(websocket.send(Request("127.0.0.1", "/orders")))
        assert isinstance(receive(), AcceptConnection)
        conn.append("orders", NewEvent("OrderPlaced"))
        assert json.loads(receive().data) == {"number": 0, "type": "OrderPlaced"}
