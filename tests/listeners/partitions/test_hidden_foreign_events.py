"""A partition does not stop its listener because the stream has hidden the events of other partitions."""

from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from tests.listeners.partitions.partitioned import SETUP, handled, owned, record, rows
from tests.sessions.steps import GRPC, TCP
from tests.support.listening import running
from tests.support.postgres import query
from tests.support.read_models import until
from trio_extreme import (
    HistoryIncomplete,
    Listener,
    ListenerState,
    NewEvent,
    PostgresCheckpoints,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node
from trio_extreme.listeners.layouts import hash_of
from trio_extreme.listeners.partitions.recent_events import RecentEvents
from trio_extreme.reading.event_refs import EventRef

END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'trio_extreme'"
KEYS = {hash_of(key) % 4: key for key in (b"%d" % number for number in range(50))}
"""A key of each partition."""


class Outbox:
    def __init__(self, conn, dsn):
        self.conn = conn
        self.dsn = dsn

    def listener(self, handle=record, **options):
        store = PostgresCheckpoints(self.dsn, setup=SETUP)
        options = {"checkpoints": store, "partitions": 4, "key": lambda event: event.data} | options
        return Listener(self.conn, "outbox", handle, **options)

    async def write(self, *partitions):
        return await self.conn.append("outbox", [NewEvent("Ordered", KEYS[number]) for number in partitions])

    async def hide_before(self, number):
        await self.conn.update_metadata("outbox", truncate_before=number)

    @property
    def numbers(self):
        return sorted(handled(self.dsn).get("outbox", []))

    @property
    def checkpoints(self):
        return [int(text.partition(": ")[2].partition("@")[0]) for text in rows(self.dsn).values()]

    async def check_restart(self, count):
        """Start a new replica, and check that all events were handled once, including a new one."""
        written = await self.write(3)
        async with run_listeners(listener := self.listener()):
            await listener.reached(written)
        assert self.numbers == list(range(count + 1))


@pytest.fixture(params=[GRPC, TCP])
async def outbox(request, dsn, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.partitions.replica._INTERVAL", 0.05)
    monkeypatch.setattr("trio_extreme.listeners.partitions.worker._IDLE_TIME", 1000)
    # On a busy machine, a healthy row can take a second to move.
    monkeypatch.setattr("trio_extreme.listeners.partitions.runner._TRAILING_TIME", 20)
    async with open_node(version=request.param) as node, open_connection(node.settings) as conn:
        yield Outbox(conn, dsn)


async def until_live(*listeners):
    """Wait until the replicas have equal shares, and each has subscribed, because events can expire before that."""

    def count_live(listener):
        return sum(each.state is ListenerState.LIVE for each in listener.status.partitions)

    await until(lambda: all(count_live(each) == len(owned(each)) == 4 // len(listeners) for each in listeners))


@asynccontextmanager
async def crashing(*listeners):
    """Run replicas until they share the partitions. Cancel them after the block, so that they store nothing more."""
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for listener in listeners:
                await nursery.start(listener.run)
            await until_live(*listeners)
            yield
            nursery.cancel_scope.cancel()


def hanging_at(number):
    async def handle(given, db):
        await record(given, db)
        if (given[0] if isinstance(given, list) else given).number == number:
            await trio.sleep_forever()

    return handle


@pytest.mark.postgres
@pytest.mark.parametrize("asker", ["replica", "other process"])
async def test_a_stream_can_be_truncated_as_soon_as_reached_returns(outbox, asker, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.partitions.worker._PASSING_DELAY", 0.5)
    replicas = outbox.listener(), outbox.listener()
    listener = replicas[0] if asker == "replica" else outbox.listener()
    async with crashing(*replicas):
        for _ in range(2):
            await listener.reached(written := await outbox.write(0, 0, 0))
    await outbox.hide_before(written.last + 1)
    await outbox.check_restart(6)


@pytest.mark.postgres
async def test_idle_partitions_keep_up_with_a_capped_stream(outbox):
    await outbox.conn.update_metadata("outbox", max_count=3)
    async with crashing(outbox.listener(), outbox.listener()):
        for count in (2, 4, 6):
            await outbox.write(0, 0)
            await until(lambda: outbox.checkpoints == [count - 1] * 4)  # noqa: B023 - it is called at once
    await outbox.check_restart(6)


@pytest.mark.postgres
async def test_a_replica_takes_over_rows_whose_next_events_have_expired(outbox):
    await outbox.conn.update_metadata("outbox", max_count=3)
    async with running(survivor := outbox.listener()):
        async with running(other := outbox.listener()):
            await until_live(survivor, other)
            own, foreign = min(owned(survivor)), min(owned(other))
            # As if it were frozen: it keeps its partitions, and moves no row.
            for worker in other._runner._view.workers.values():
                worker._passing = trio.Event()
            for count in (2, 4, 6):
                await outbox.write(own, own)
                await until(lambda: len(outbox.numbers) == count)  # noqa: B023 - it is called at once
            written = await outbox.write(foreign, own)
            await until(lambda: 7 in outbox.numbers)
        await survivor.reached(written)
    assert outbox.numbers == list(range(8))


@pytest.mark.postgres
@pytest.mark.parametrize(("first", "batch", "hidden"), [(1, None, 4), (1, 1, 4), (0, None, 4), (1, None, 5)])
async def test_a_partition_that_hangs_stops_only_if_its_own_event_is_gone(outbox, first, batch, hidden):
    async with crashing(outbox.listener(hanging_at(4), batch=batch)):
        await outbox.write(first, 0, 0, 0, 1, 0)
        await until(lambda: sorted(outbox.checkpoints) == [3, 5, 5, 5])
    await outbox.hide_before(hidden)
    with pytest.raises(HistoryIncomplete, match="events 4 to 4") if hidden == 5 else nullcontext():
        await outbox.check_restart(6)


@pytest.mark.postgres
async def test_a_first_start_that_reconnects_to_its_database_stops_at_an_event_of_its_own(outbox):
    await outbox.write(1, 0)
    with pytest.RaisesGroup(HistoryIncomplete, flatten_subgroups=True), trio.fail_after(30):
        async with running(outbox.listener(hanging_at(0))):
            await until(lambda: outbox.numbers == [1])
            await outbox.hide_before(1)
            query(outbox.dsn, END_SESSIONS)
            await trio.sleep_forever()


@pytest.mark.postgres
async def test_reached_does_not_wait_for_ever_for_rows_that_nobody_moves(outbox, monkeypatch):
    async with crashing(outbox.listener(whole_history=False)):
        written = await outbox.write(0, 0)
        await until(lambda: outbox.numbers == [0, 1])
    assert min(outbox.checkpoints) == -1
    monkeypatch.setattr("trio_extreme.listeners.partitions.runner._TRAILING_TIME", 0.1)
    assert await outbox.listener().has_reached(written, within=30)


@pytest.mark.postgres
@pytest.mark.parametrize("hidden", [0, 2])
async def test_a_later_replica_tells_what_was_gone_at_the_first_start(outbox, hidden):
    await outbox.write(0, 1, 2, 3)
    await outbox.hide_before(2)
    async with running(outbox.listener(paused=True)):
        pass
    await outbox.hide_before(2 + hidden)
    written = await outbox.write(0)
    with pytest.raises(HistoryIncomplete, match="events 2 to 3") if hidden else nullcontext():
        async with run_listeners(listener := outbox.listener()):
            await listener.reached(written)
    assert outbox.numbers == ([] if hidden else [2, 3, 4])


def test_recent_events_answer_only_for_what_one_server_has_sent(monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.partitions.recent_events._REMEMBERED", 5)
    recent = RecentEvents()
    for last, partitions in (12, [0, 0, 1]), (14, [1, 0, 2]), (4, [3, 3]):
        recent.add(bytes(partitions), EventRef(last, b""), server=1)
    assert recent.last.checkpoint == 14
    assert [recent.skip_foreign(number, 9, server=1) for number in range(4)] == [9, 11, 13, 14]
    assert [recent.skip_foreign(3, checkpoint, server=1) for checkpoint in (8, 20)] == [8, 20]
    assert recent.skip_foreign(3, 9, server=2) == 9
    recent.add(bytes([0]), EventRef(15, b""), server=1)
    assert [recent.skip_foreign(3, checkpoint, server=1) for checkpoint in (9, 10)] == [9, 15]
    recent.add(bytes([0]), EventRef(17, b""), server=1)
    assert [recent.skip_foreign(3, checkpoint, server=1) for checkpoint in (15, 16)] == [15, 17]
