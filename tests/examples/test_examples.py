"""The examples print what they should, run as their first lines say."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from examples import sse
from tests.support.example_orders import count_orders, wait_for_orders
from tests.support.systems import needs_signals
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples"

EXPECTED = {
    "categories": """\
anna is overdrawn at -30
anna is back at 10
account-anna: 10
account-ben: 15
""",
    "read_model": """\
up to order 2: {'coffee': 1, 'tea': 2}
up to order 4: {'coffee': 1, 'tea': 3, 'water': 1}
""",
    "sse": """\
['id: 0', 'data: "today"', 'id: 1', 'data: "tomorrow"']
['id: 2', 'data: "later"']
nobody is subscribed any more
""",
}
# In these the order depends on which of two tasks is first.
UNORDERED = {"follower", "from_extreme", "worker_pool"}


def run_example(name):
    command = [sys.executable, "-X", "utf8", str(EXAMPLES / f"{name}.py")]
    return subprocess.run(command, check=True, capture_output=True, timeout=30, encoding="utf-8").stdout


@pytest.mark.parametrize("name", EXPECTED)
def test_an_example_prints_the_expected_output(name):
    assert run_example(name) == EXPECTED[name]


def test_the_follower_sees_each_event_once_across_a_reconnect():
    lines = run_example("follower").splitlines()
    assert lines[:2] == ["nobody has written 'parcel' yet", "all that was stored has been seen"]
    events = [f"event {number}: {type_}" for number, type_ in enumerate(["Sent", "Lost", "Found", "Delivered"])]
    assert [line for line in lines if line.startswith("event")] == events
    assert lines.count("the connection was lost, and is back; nothing was missed") == 1


def test_the_pool_loses_no_job_when_workers_crash():
    *crashes, last = run_example("worker_pool").splitlines()
    reported = sorted(line.partition(" crashed ")[2] for line in crashes)
    before = [f"at job {number}, before it was done" for number in (3, 13, 23, 33)]
    after = [f"at job {number}, before it was acked" for number in (7, 17, 27, 37)]
    assert reported == sorted(before + after)
    assert last == "40 of 40 jobs are done; twice: [7, 17, 27, 37]"


def test_the_listener_ported_from_extreme_pauses_and_patches():
    lines = run_example("from_extreme").splitlines()
    assert "up to date" in lines
    assert [line for line in lines if line != "up to date"] == [
        "0: Pera is there",
        "paused at 0",
        "1: Pera lives in Niš",
        "0: Pera is there",
        "1: Pera is there",
        "patched up to 1",
    ]


def test_every_example_is_tested():
    assert {path.stem for path in EXAMPLES.glob("*.py")} == {*EXPECTED, *UNORDERED}


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
@needs_signals
async def test_the_read_model_ends_quietly_when_it_is_stopped(tmp_path, signum):
    path = tmp_path / "totals.db"
    async with open_node() as node, open_connection(node.settings) as conn:
        await conn.append("orders", NewEvent.json("Ordered", {"drink": "tea", "count": 1}))
        url = f"eventstore://admin:changeit@127.0.0.1:{node.port}"
        command = [sys.executable, str(EXAMPLES / "read_model.py"), url, str(path)]
        process = await trio.lowlevel.open_process(command, stderr=subprocess.PIPE)
        with trio.fail_after(30):
            await wait_for_orders(1, path)
            process.send_signal(signum)
            assert await process.stderr.receive_some() == b""
            assert await process.wait() == 0
    assert count_orders(path) == 1


async def test_no_event_type_forges_an_event_in_the_browser():
    async with open_node() as node, open_connection(node.settings) as conn:
        await conn.append("news", NewEvent.json("Rain\r\n\r\nid: 7\ndata: forged\r\r", "today"))
        parts = []

        async def send(message):
            await trio.lowlevel.checkpoint()
            parts.append(message.get("body", b""))
            if parts[-1]:
                scope.cancel()

        with trio.CancelScope() as scope:
            await sse.EventStream(conn, None)._send(send)
    lines = b"".join(parts).decode().splitlines()
    assert [line.partition(":")[0] for line in lines] == ["id", "event", "data", ""]


async def test_a_browser_resumes_after_its_last_event_of_a_stream_of_links_or_starts_again_if_it_is_ahead(conn):
    async def browse(last_id):
        parts = []

        async def send(message):
            await trio.lowlevel.checkpoint()
            parts.append(message.get("body", b"").decode())

        with trio.move_on_after(5):
            await sse.EventStream(conn, last_id)({}, trio.sleep_forever, send)
        return [dict(line.split(": ") for line in part.strip().splitlines()) for part in parts if part]

    await conn.append("weather", [NewEvent.json("Rain", number) for number in range(10)])
    await conn.append("news", [NewEvent.link(event) async for event in conn.read_stream("weather", start=3)])
    first = (await browse(None))[:2]
    rest = await browse(int(first[-1]["id"]))
    assert [int(message["data"]) for message in first + rest] == list(range(3, 10))
    assert await browse(100) == first + rest


async def test_a_browser_that_leaves_a_quiet_stream_is_noticed_by_a_failed_send(conn, autojump_clock):
    parts, has_left, has_failed = [], trio.Event(), trio.Event()

    async def send(message):
        await trio.lowlevel.checkpoint()
        if has_left.is_set():
            has_failed.set()
            raise BrokenPipeError
        parts.append(message.get("body", b"").decode())

    async def receive():
        await has_failed.wait()
        return {"type": "http.disconnect"}

    with trio.fail_after(100):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sse.EventStream(conn, None), {}, receive, send)
            await trio.sleep(40)
            await conn.append("news", NewEvent.json("Rain", "today"))
            await trio.sleep(1)
            has_left.set()
    assert parts == ["", ": keep-alive\n\n", ": keep-alive\n\n", 'id: 0\nevent: Rain\ndata: "today"\n\n']
    assert not conn.statistics().subscriptions
