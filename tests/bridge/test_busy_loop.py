"""A loop that always has work must not starve Trio's thread. The node has its own process, or it would starve too."""

import asyncio
import subprocess
import sys

import pytest

from tests.support.bridge_apis import cancel, compute, in_face
from tests.support.helpers import new_events
from trio_extreme import Connected, Settings, aio

pytestmark = pytest.mark.slow

SMALLEST_ANSWER = 17
"""The bytes of an answer to a ping of HTTP/2. Over TCP it has 22."""

NODE = """
import sys
from trio_extreme.testing.threaded import serve_event_store

with serve_event_store(version=sys.argv[1], insecure=False) as server:
    print(server.settings.port, server.settings.grpc, flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def settings(version):
    with subprocess.Popen([sys.executable, "-c", NODE, version], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        port, grpc = node.stdout.readline().split()
        yield Settings(host="127.0.0.1", port=int(port), grpc=grpc == b"True", username="admin", password="changeit")


@in_face
async def test_calls_finish_and_an_idle_connection_stays_up(settings):
    async with aio.open_connection(settings.replace(heartbeat_interval=0.05, heartbeat_timeout=1.0)) as conn:
        changes, busy = conn.changes(), asyncio.create_task(compute())
        async with asyncio.timeout(10):
            for _ in range(20):
                await conn.append("people", new_events(1))
        # No call waits meanwhile. Each answer to a heartbeat shows that the thread has run.
        before = conn.statistics().bytes_received
        await asyncio.sleep(1.5)
        assert conn.statistics().bytes_received - before >= 8 * SMALLEST_ANSWER
        await cancel(busy)
    assert [type(change).__name__ async for change in changes if not isinstance(change, Connected)] == ["Closed"]
