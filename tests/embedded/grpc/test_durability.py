"""A node with a file shows nothing over gRPC before it is on the disk, and keeps an append whole or not at all."""

import pytest
import trio

from tests.grpc.appending import append, lengths, record, start_append, to_new_streams
from tests.grpc.client import named, open_client, proposed, read_options
from trio_extreme.embedded import open_node
from trio_extreme.embedded.grpc import http2

ALL = {"all": {"start": {}}, "uuid_option": {"string": {}}}
INDEX = {"filter": {"stream_identifier": {"prefix": ["$idx-all"]}, "max": 32}}


class Disk:
    """Runs the node's commits, except while it is stuck."""

    def __init__(self):
        self.is_stuck = False

    async def __call__(self, function, *args):
        await trio.lowlevel.checkpoint()
        while self.is_stuck:  # noqa: ASYNC110 - the clock is a mock
            await trio.sleep(0.1)
        return function(*args)


@pytest.fixture
def disk():
    return Disk()


@pytest.fixture
async def node(tmp_path, disk, autojump_clock):
    async with open_node(port=None, version="26.1", path=tmp_path / "node.db", run_sync=disk, insecure=True) as node:
        yield node
        disk.is_stuck = False


@pytest.mark.parametrize(
    "options",
    [
        read_options("s", count=1000),
        read_options("s", count=None, subscription={}),
        ALL | {"count": 1000, "no_filter": {}},
        ALL | {"subscription": {}, "no_filter": {}},
        ALL | {"subscription": {}} | INDEX,
    ],
    ids=["read", "subscription", "read of $all", "subscription to $all", "subscription to an index"],
)
async def test_an_event_that_is_written_while_a_page_is_sent_waits_for_the_disk(node, disk, options, monkeypatch):
    monkeypatch.setattr(http2, "WINDOW", 65_536)
    monkeypatch.setattr("trio_extreme.embedded.grpc.pages.PAGE", 2)
    monkeypatch.setattr("trio_extreme.embedded.grpc.pages.STEP", 2)
    async with open_client(node) as client, open_client(node) as writer, trio.open_nursery() as nursery:
        await writer.append("s", *[proposed(bytes(100_000)) for _ in range(3)])
        call = client.call("Streams/Read", listen=False)
        await call.send({"options": options}, end=True)
        await trio.sleep(1)
        disk.is_stuck = True
        nursery.start_soon(writer.append, "s", proposed(type="unsaved"))
        await trio.sleep(1)
        nursery.start_soon(call.listen)

        async def received():
            await trio.sleep(1)
            return [answer["event"]["event"]["metadata"]["type"] for answer in call.answers if "event" in answer]

        assert "unsaved" not in await received()
        disk.is_stuck = False
        assert await received() == ["tested", "tested", "tested", "unsaved"]
        nursery.cancel_scope.cancel()


async def test_a_subscriber_learns_of_a_tombstone_when_it_is_on_the_disk(client, disk):
    call = client.call("Streams/Read")
    await call.send({"options": read_options("s", count=None, subscription={})}, end=True)
    await trio.sleep(1)
    disk.is_stuck = True
    await client.call("Streams/Tombstone").send({"options": named("s") | {"any": {}}}, end=True)
    await trio.sleep(1)
    assert (call.status, [answer for answer in call.answers if "event" in answer]) == (None, [])
    disk.is_stuck = False
    await call.ended.wait()
    assert call.code == "FAILED_PRECONDITION"


async def test_a_kill_loses_all_of_an_unanswered_append_and_nothing_of_an_answered_one(node, client, disk):
    assert (await append(client, to_new_streams("a", "b", "a"))).code == "OK"
    disk.is_stuck = True
    call = await start_append(client, {"records": [record(stream) for stream in "abc"]})
    await trio.sleep(1)
    assert (call.answers, lengths(node, *"abc")) == ([], [3, 2, 1])
    node.faults.restart()
    disk.is_stuck = False
    await trio.sleep(1)
    assert lengths(node, *"abc") == [2, 1, 0]


async def test_an_event_that_cannot_be_read_stays_so_after_a_restart(node, client):
    await append(client, {"records": [record("s", properties={"p": {}})]})
    node.faults.restart()
    async with open_client(node) as other:
        assert (await other.ask("Streams/Read", **read_options("s"))).code == "UNKNOWN"
