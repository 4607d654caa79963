from contextlib import contextmanager, nullcontext

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.raw_client import append, connect_raw, new_event, new_events, read_stream, subscribe
from tests.embedded.storage.persisting import open_file
from tests.support.systems import needs_resource
from trio_extreme.embedded import StorageError, open_node, run_inline
from trio_extreme.embedded.storage.sqlite_storage import SqliteStorage
from trio_extreme.wire.commands import Command

FORWARD = Command.READ_STREAM_EVENTS_FORWARD
MIB = 1024 * 1024


class Disk:
    """A `run_sync` that makes commits slow or fail."""

    def __init__(self):
        #: Seconds before each commit, and after it.
        self.seconds = self.seconds_after = 0.0
        self.is_broken = False
        self.commits = 0

    async def __call__(self, function, /, *args):
        if getattr(function, "__func__", None) is not SqliteStorage.commit:
            return await run_inline(function, *args)
        self.commits += 1
        await trio.sleep(self.seconds)
        with no_file_may_grow() if self.is_broken else nullcontext():
            await run_inline(function, *args)
        return await trio.sleep(self.seconds_after)


@contextmanager
def no_file_may_grow():
    import resource  # noqa: PLC0415 - Windows lacks it

    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.fixture
def disk():
    return Disk()


@pytest.fixture
async def node(path, disk, autojump_clock):
    async with open_node(port=None, path=path, run_sync=disk) as opened:
        yield opened


async def write(raw, count=1, *, stream="people"):
    await raw.send(Command.WRITE_EVENTS, append(stream, new_events(count)))
    await wait_all_tasks_blocked()


async def commands(raw, seconds):
    return [reply and reply.command for reply in await raw.receive_for(seconds)]


async def test_pages_and_pushes_wait_for_the_commit(node, disk):
    writer, reader, subscriber = [await connect_raw(node) for _ in range(3)]
    await subscriber.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    disk.seconds = 1.5
    await write(writer)
    await reader.send(FORWARD, read_stream("people"))
    assert await commands(reader, 0.7) == await commands(subscriber, 0.7) == []
    page, pushed = await reader.receive(), await subscriber.receive()
    assert len(page.message.events) == 1
    assert pushed.message.event.event == page.message.events[0].event


async def test_a_reply_queued_before_a_write_does_not_wait(node, raw, disk):
    disk.seconds = 1.5
    await raw.send(FORWARD, read_stream("people"))
    await write(raw)
    assert await commands(raw, 0.1) == [Command.READ_STREAM_EVENTS_FORWARD_COMPLETED]


async def test_frames_keep_their_order(node, raw, disk):
    disk.seconds = 0.5
    for _ in range(3):
        await write(raw)
        await raw.send(Command.PING, b"x")
        await wait_all_tasks_blocked()
    assert await commands(raw, 1.9) == 3 * [Command.WRITE_EVENTS_COMPLETED, Command.PONG]


async def test_heartbeats_do_not_wait(node, raw, disk):
    disk.seconds = 10
    await write(raw)
    await raw.send(Command.HEARTBEAT_REQUEST)
    assert await commands(raw, 0.1) == [Command.HEARTBEAT_RESPONSE]
    # The node's own heartbeat follows a whole interval of silence.
    assert await commands(raw, 4.5) == [Command.HEARTBEAT_REQUEST]
    await raw.send(Command.HEARTBEAT_RESPONSE)
    assert await commands(raw, 1) == []


@pytest.mark.parametrize("where", [1, 4, 5])
async def test_a_reply_cut_inside_its_header_loses_no_write(node, raw, disk, where):
    disk.seconds = 1.5
    node.faults.cut_inside_frame(where)
    await write(raw)
    assert await raw.receive() is None
    assert len(node.store.records("people")) == 1
    await write(await connect_raw(node))
    await trio.sleep(4)
    assert len(node.store.records("people")) == 2


async def test_each_answer_waits_for_its_commit_and_writes_during_a_commit_share_the_next(node, disk):
    disk.seconds = 1
    before = disk.commits
    raws = [await connect_raw(node) for _ in range(20)]
    for raw in raws:
        await write(raw)
    assert (await raws[0].receive()).command == Command.WRITE_EVENTS_COMPLETED
    assert trio.current_time() == pytest.approx(1, abs=0.01)
    assert await commands(raws[1], 0.9) == []
    for raw in raws[1:]:
        assert (await raw.receive()).command == Command.WRITE_EVENTS_COMPLETED
    assert trio.current_time() == pytest.approx(2, abs=0.01)
    assert disk.commits - before == 2


async def test_a_slow_disk_applies_back_pressure_to_writers(node, raw, disk):
    disk.seconds = 10
    storage = node.store.storage
    most = 0

    async def flood():
        for _ in range(20):
            await raw.send(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(MIB))]))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(flood)
        for _ in range(40):
            await trio.sleep(1)
            most = max(most, storage.pending_bytes)
    assert 4 * MIB < most < 6 * MIB
    # The node stopped reading, so it must not time the client out.
    assert (await commands(raw, 30)).count(Command.WRITE_EVENTS_COMPLETED) == 20


async def test_held_back_replies_are_bounded(node, raw, disk):
    await raw.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(MIB // 2))]))
    disk.seconds = 10
    await write(raw)
    for _ in range(50):
        await raw.send(FORWARD, read_stream("people"))
    await trio.sleep(1)
    (connection,) = node._connections
    assert MIB // 2 < connection._held_size < MIB
    assert (await commands(raw, 20)).count(Command.READ_STREAM_EVENTS_FORWARD_COMPLETED) == 50


async def test_a_paused_node_commits_nothing(node, raw, disk):
    disk.seconds, before = 1, disk.commits
    await write(raw)
    await write(raw)
    with node.faults.pause():
        await trio.sleep(10)
        assert disk.commits == before + 1
    assert [(await raw.receive()).command for _ in range(2)] == 2 * [Command.WRITE_EVENTS_COMPLETED]


@pytest.mark.parametrize("is_on_the_disk", [False, True])
async def test_a_crash_loses_what_was_not_committed_and_never_answered(node, raw, disk, *, is_on_the_disk):
    await raw.ask(Command.WRITE_EVENTS, append("people", new_events(2)))
    # The first write may be committed without the node knowing yet.
    disk.seconds, disk.seconds_after = (0, 1) if is_on_the_disk else (1, 0)
    await write(raw, stream="others")
    await write(raw, 3)
    assert (len(node.store.records("people")), len(node.store.records("others"))) == (5, 1)
    node.faults.restart()
    assert (len(node.store.records("people")), len(node.store.records("others"))) == (2, is_on_the_disk)
    assert await raw.receive() is None
    raw = await connect_raw(node)
    for number in (2, 3):
        reply = await raw.ask(Command.WRITE_EVENTS, append("people", new_events(1), number - 1))
        assert (reply.message.first_event_number, len(node.store.records("people"))) == (number, number + 1)


async def test_a_node_that_restarts_gracefully_commits_and_answers(node, raw, disk):
    disk.seconds = 0.3
    await write(raw)
    await write(raw)
    node.faults.restart(graceful=True)
    assert await commands(raw, 1) == [*2 * [Command.WRITE_EVENTS_COMPLETED], None]
    assert len(node.store.records("people")) == 2


@pytest.mark.parametrize(
    ("fails", "sentence"),
    [
        ("insert", r"the disk of .*node\.db is full"),
        pytest.param("commit", r"node\.db cannot be used \(disk I/O error\)", marks=needs_resource),
    ],
)
async def test_a_write_that_fails_ends_the_node_and_answers_nothing(path, disk, fails, sentence, autojump_clock):
    with pytest.raises(StorageError, match=sentence) as caught:  # noqa: PT012 - of the block
        async with open_node(port=None, path=path, run_sync=disk) as node:
            raw = await connect_raw(node)
            await raw.ask(Command.WRITE_EVENTS, append("people", new_events(2)))
            if fails == "insert":
                node.store.storage._writer._db.execute("PRAGMA max_page_count = 1")
            else:
                disk.is_broken = True
            await raw.send(Command.WRITE_EVENTS, append("people", new_events(300)))
            # A later write must not be committed without the failed one.
            await write(raw, 1, stream="others")
            await trio.sleep_forever()
    assert caught.value.path == str(path)
    assert await raw.receive() is None
    with open_file(path) as store:
        assert (len(store.records("people")), store.last_number("others")) == (2, -1)


async def test_leaving_commits_what_was_written(path, disk, autojump_clock):
    async with open_node(port=None, path=path, run_sync=disk) as node:
        raw = await connect_raw(node)
        await write(raw)
        disk.seconds = 0.3
        await write(raw, 2)
    assert await commands(raw, 1) == [*2 * [Command.WRITE_EVENTS_COMPLETED], None]
    with open_file(path) as store:
        assert len(store.records("people")) == 3


async def test_leaving_does_not_wait_for_a_slow_commit(path, disk, autojump_clock):
    async with open_node(port=None, path=path, run_sync=disk) as node:
        raw = await connect_raw(node)
        disk.seconds = 60
        await write(raw)
        start = trio.current_time()
    assert trio.current_time() - start == pytest.approx(0.5, abs=0.01)
    assert await commands(raw, 1) == [None]
    # Closing the file committed the write, although it was never acknowledged.
    with open_file(path) as store:
        assert len(store.records("people")) == 1


async def test_a_cancelled_opening_unlocks_the_file(path):
    for checkpoints in range(10):
        with trio.CancelScope() as scope:

            async def count(function, /, *args, left=checkpoints):
                for _ in range(left):
                    await trio.lowlevel.checkpoint()
                scope.cancel()
                return await run_inline(function, *args)

            async with open_node(port=None, path=path, run_sync=count):
                await trio.sleep_forever()
        assert scope.cancelled_caught
    with open_file(path) as store:
        assert store.log.end == 168
