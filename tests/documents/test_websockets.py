"""The WebSocket example for asyncio of docs/guides/live-updates.md.

The tests call the ASGI application as a web server would. A client can then stall without filling a socket's buffers.
"""

import asyncio
import json
import re
import signal
from contextlib import asynccontextmanager
from types import ModuleType

import pytest

from tests.support.pages import read_page
from trio_extreme import ANY, NewEvent, StreamDeleted, aio

pytestmark = pytest.mark.slow

BLOCKS = re.findall(r"^```py\n(.*?)^```$", read_page("live-updates"), re.DOTALL | re.MULTILINE)
(SOURCE,) = [block for block in BLOCKS if "aio.lifespan" in block]
TIMEOUT = 30


class Client:
    """One WebSocket connection. `endpoint` is the task that runs the application for it."""

    def __init__(self, app):
        self.is_stalled = self.is_broken = False
        self.to_app, self._from_app = asyncio.Queue(), asyncio.Queue()
        self.to_app.put_nowait({"type": "websocket.connect"})
        scope = {"type": "websocket", "path": "/orders", "headers": [], "query_string": b""}
        self.endpoint = asyncio.create_task(app(scope, self.to_app.get, self._send))

    @classmethod
    async def connect(cls, app):
        client = cls(app)
        assert (await client._from_app.get())["type"] == "websocket.accept"
        return client

    async def receive(self):
        return json.loads((await self._from_app.get())["text"])

    async def _send(self, message):
        if self.is_broken:
            raise ConnectionResetError
        if self.is_stalled:
            await asyncio.Event().wait()
        self._from_app.put_nowait(message)


@pytest.fixture(autouse=True)
def signals():
    """The signals that the example raises. Like a web server, the test has a handler for SIGTERM."""
    raised = []
    previous = signal.signal(signal.SIGTERM, lambda number, _: raised.append(number))
    yield raised
    signal.signal(signal.SIGTERM, previous)


@pytest.fixture
def feed(event_store_server, monkeypatch):
    """The example, as a module."""
    monkeypatch.setenv("TRIO_EXTREME_URL", event_store_server.connection_string)
    module = ModuleType("feed")
    exec(SOURCE, vars(module))  # noqa: S102 - our own guide
    return module


@pytest.fixture
def run(feed, event_store_server, caplog):
    """A function that runs `scenario(conn, first, second)` with the application and two clients."""

    async def main(scenario):
        async with started(feed, event_store_server) as conn:
            await scenario(conn, await Client.connect(feed.app), await Client.connect(feed.app))

    yield lambda scenario: asyncio.run(main(scenario))
    # asyncio logs the exception of a task that nobody awaits.
    assert [record.message for record in caplog.get_records("call") if record.name == "asyncio"] == []


@asynccontextmanager
async def started(feed, server):
    async with asyncio.timeout(TIMEOUT), aio.open_connection(server.connection_string) as conn, feed.lifespan(feed.app):
        yield conn


def test_two_clients_receive_an_appended_event(run):
    async def scenario(conn, first, second):
        await conn.append("orders", NewEvent("OrderPlaced"))
        assert await first.receive() == await second.receive() == {"number": 0, "type": "OrderPlaced"}

    run(scenario)


@pytest.mark.parametrize(
    "message", [{"type": "websocket.disconnect", "code": 1001}, {"type": "websocket.receive", "text": "hello"}]
)
def test_a_client_that_leaves_or_sends_a_message_is_removed(run, feed, message):
    async def scenario(conn, leaving, staying):
        senders = list(feed.clients.values())
        leaving.to_app.put_nowait(message)
        await leaving.endpoint
        assert list(feed.clients.values()) == senders[1:]
        await conn.append("orders", NewEvent("OrderPlaced"))
        assert (await staying.receive())["number"] == 0
        assert senders[0].done()

    run(scenario)


def test_a_client_whose_connection_breaks_during_a_send_is_removed(run, feed):
    async def scenario(conn, broken, healthy):
        broken.is_broken = True
        await conn.append("orders", NewEvent("OrderPlaced"))
        await broken.endpoint
        assert len(feed.clients) == 1
        assert (await healthy.receive())["number"] == 0

    run(scenario)


def test_a_stalled_client_does_not_block_the_other_and_is_disconnected_when_its_queue_is_full(run, feed):
    async def scenario(conn, stalled, healthy):
        stalled.is_stalled = True
        (limit,) = {queue.maxsize for queue in feed.clients}
        await conn.append("orders", [NewEvent("OrderPlaced") for _ in range(limit)])
        assert [(await healthy.receive())["number"] for _ in range(limit)] == list(range(limit))
        assert not stalled.endpoint.done()

        # A burst that is larger than a queue must not disconnect a client that keeps up.
        await conn.append("orders", [NewEvent("OrderPlaced") for _ in range(2 * limit)])
        assert [(await healthy.receive())["number"] for _ in range(2 * limit)] == list(range(limit, 3 * limit))
        await stalled.endpoint
        assert len(feed.clients) == 1

    run(scenario)


def test_clients_stay_connected_through_an_outage_and_miss_no_event(run, feed, event_store_server):
    async def scenario(conn, first, second):
        event_store_server.call(lambda node: node.faults.kill_connections())
        await conn.append("orders", NewEvent("OrderPlaced"))
        assert await first.receive() == await second.receive() == {"number": 0, "type": "OrderPlaced"}
        assert len(feed.clients) == 2

    run(scenario)


def test_all_clients_are_disconnected_when_the_listener_has_missed_events(run, feed, monkeypatch):
    async def broadcast_later(event):
        await resumed.wait()
        await broadcast(event)

    async def scenario(conn, first, second):
        # The events that do not fit into the listener's buffer are hidden before it can read them.
        await conn.update_metadata("orders", max_count=1)
        for _ in range(20):
            await conn.append("orders", NewEvent("OrderPlaced"))
        resumed.set()
        await asyncio.gather(first.endpoint, second.endpoint)
        assert feed.clients == {}

        reconnected = await Client.connect(feed.app)
        await conn.append("orders", NewEvent("OrderShipped"))
        while (message := await reconnected.receive())["type"] == "OrderPlaced":
            pass
        assert message == {"number": 20, "type": "OrderShipped"}

    resumed = asyncio.Event()
    broadcast = feed.broadcast
    feed.broadcast = broadcast_later
    monkeypatch.setenv("TRIO_EXTREME_BUFFER_EVENTS", "5")
    run(scenario)


def test_an_error_of_the_listener_stops_the_web_server(run, signals):
    async def scenario(conn, *_):
        await conn.delete_stream("orders", expected=ANY, hard=True)
        await asyncio.Event().wait()

    with pytest.raises(StreamDeleted):
        run(scenario)
    assert signals == [signal.SIGTERM]
