"""Just after an append has recreated a soft-deleted stream, servers say that it is missing, and may skip pushes."""

from contextlib import suppress
from functools import partial

import pytest
import trio

from tests.behaviours.consuming import take, take_items
from tests.support.accounts import TYPES, Deposited, accounts_on, changes_in, withdraw
from tests.support.bank import SETUP, Bank
from tests.support.copying import shown
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.read_models import SqliteModel
from trio_extreme import (
    ANY,
    NO_STREAM,
    CaughtUp,
    CheckpointBeyondEnd,
    HistoryIncomplete,
    InvalidArgument,
    SqliteCheckpoints,
    StreamMetadata,
    StreamMissing,
    StreamNotFound,
    open_connection,
    open_copier,
)
from trio_extreme.embedded import open_node
from trio_extreme.operations.reading import RECREATION_TIMEOUT
from trio_extreme.reading.catch_up import GAP_TIMEOUT

STREAM = "account-a"


@pytest.fixture
async def conn(conn, autojump_clock):
    """A connection to a node whose stream was soft-deleted after event 0."""
    await conn.append(STREAM, TYPES.encode(Deposited(1)))
    await conn.delete_stream(STREAM, expected=ANY)
    return conn


# --- the node


async def test_the_node_hides_the_stream_and_skips_pushes_until_the_fault_ends(node, conn):
    async with conn.subscribe_live(STREAM) as live:
        with node.faults.delay_recreation(skipped=range(1, 3)):
            await conn.append(STREAM, new_events(4))
            with pytest.raises(StreamNotFound):
                await conn.read_event(STREAM, 1)
            await trio.sleep(0.05)
            assert await conn.last_number(STREAM) == 4
            # The subscription reads the two that were not pushed.
            assert live.statistics().buffered_events == 2
            assert await take(live, 4) == [1, 2, 3, 4]
        await conn.delete_stream(STREAM, expected=ANY)
        await conn.append(STREAM, new_events(2))
        assert (await conn.read_event(STREAM, 6)).number == 6
        assert await take(live, 2) == [5, 6]


@pytest.mark.parametrize(("name", "value"), [("seconds", -1), ("skipped", [1])])
async def test_the_fault_checks_its_arguments(node, name, value):
    with pytest.raises(InvalidArgument, match=name):
        node.faults.delay_recreation(**{name: value})


# --- subscriptions


@pytest.mark.parametrize("seconds", [0.02, 0.5])
@pytest.mark.parametrize("skipped", [range(0), range(68), range(30, 68)], ids=str)
async def test_a_subscription_reads_what_was_skipped(node, conn, seconds, skipped, caplog):
    node.faults.delay_recreation(seconds, skipped=skipped)
    async with conn.subscribe(STREAM) as events:
        assert await take_items(events, 2) == [StreamMissing(STREAM), CaughtUp()]
        await trio.sleep(1)
        await conn.append(STREAM, new_events(100))
        assert await take_items(events, 100) == list(range(1, 101))
    assert caplog.text == ""


async def test_pushed_events_arrive_if_the_stream_is_deleted_again(node, conn):
    node.faults.delay_recreation(5, skipped=range(2))
    async with conn.subscribe(STREAM) as events:
        assert await take_items(events, 2) == [StreamMissing(STREAM), CaughtUp()]
        await trio.sleep(1)
        await conn.append(STREAM, new_events(4))
        await conn.delete_stream(STREAM, expected=ANY)
        with trio.fail_after(GAP_TIMEOUT + 1):
            assert [(await anext(events)).number for _ in range(2)] == [3, 4]


async def test_a_pushed_event_does_not_wait_for_events_that_were_deleted_before_the_subscription(node, conn, caplog):
    if node.settings.grpc:
        pytest.skip("over gRPC, the confirmation does not name the last event")
    async with conn.subscribe(STREAM) as events:
        assert await take_items(events, 2) == [StreamMissing(STREAM), CaughtUp()]
        await conn.append(STREAM, new_events(2))
        await conn.delete_stream(STREAM, expected=ANY)
        with trio.fail_after(2 * RECREATION_TIMEOUT):
            assert await take_items(events, 2) == [1, 2]
        await conn.append(STREAM, new_events(1))
        assert await take_items(events, 1) == [3]
    assert caplog.text == ""


@pytest.mark.parametrize("recreation", ["append", "metadata"])
async def test_pushed_events_arrive_if_the_stream_is_deleted_and_recreated_again(node, conn, recreation):
    async def recreate():
        await trio.sleep(1)
        if recreation == "metadata":
            await conn.set_metadata(STREAM, StreamMetadata())
            await trio.sleep(1)
        await conn.append(STREAM, new_events(1))

    async with conn.subscribe(STREAM) as events, trio.open_nursery() as nursery:
        assert await take_items(events, 2) == [StreamMissing(STREAM), CaughtUp()]
        await trio.sleep(1)
        with node.faults.delay_recreation(skipped=range(1)):
            await conn.append(STREAM, new_events(3))
            await conn.delete_stream(STREAM, expected=ANY)
        nursery.start_soon(recreate)
        with trio.fail_after(GAP_TIMEOUT + 1):
            assert await take(events, 3) == [2, 3, 4]


@pytest.mark.slow
async def test_subscriptions_that_wait_for_a_recreation_do_not_delay_others(node, conn):
    async def follow():
        async with limited.subscribe(STREAM, after=0 if node.settings.grpc else None) as events:
            await anext(events)

    await conn.append("live", new_events(1))
    settings = node.settings.replace(max_in_flight=20)
    async with open_connection(settings, connect=node.connect) as limited, trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(follow)
        await trio.sleep(0.01)
        with trio.fail_after(0.001):
            async with limited.subscribe("live") as events:
                assert await take(events, 1) == [0]
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_hundred_subscriptions_that_resume_at_that_moment_lose_nothing(node, conn):
    async def follow():
        async with conn.subscribe(STREAM, after=0) as events:
            assert await take(events, 3) == [1, 2, 3]

    node.faults.delay_recreation()
    await conn.append(STREAM, new_events(3))
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(follow)
            await trio.sleep(0.0005)


@pytest.mark.parametrize(("seconds", "skipped"), [(0.2, False), (0.5, True)])
async def test_events_that_were_hidden_for_longer_than_usual_come_before_a_pushed_event(node, conn, seconds, skipped):
    node.faults.delay_recreation(seconds, skipped=range(3, 4) if skipped else range(0))
    await conn.append(STREAM, new_events(3))
    async with conn.subscribe(STREAM) as events:
        assert await take_items(events, 2) == [StreamMissing(STREAM), CaughtUp()]
        # The server pushes the next events only if it has begun to follow the stream by then.
        await trio.sleep(0.01)
        await conn.append(STREAM, new_events(2))
        assert await take(events, 5) == [1, 2, 3, 4, 5]


async def test_a_checkpoint_in_the_new_events_is_not_ahead(node, conn):
    node.faults.delay_recreation()
    await conn.append(STREAM, new_events(3))
    async with conn.subscribe(STREAM, after=1, on_ahead="raise") as events:
        assert await take(events, 2) == [2, 3]


async def test_a_checkpoint_is_not_ahead_if_the_stream_is_deleted_again_during_the_check(node, conn):
    async def delete():
        await trio.sleep(0.02)
        await conn.delete_stream(STREAM, expected=ANY)

    node.faults.delay_recreation()
    await conn.append(STREAM, new_events(3))
    async with trio.open_nursery() as nursery, conn.subscribe(STREAM, after=3, on_ahead="raise") as events:
        nursery.start_soon(delete)
        assert await take_items(events, 2) == [StreamMissing(STREAM), CaughtUp()]


async def test_a_checkpoint_is_ahead_of_a_truncated_stream_that_never_had_events(conn):
    await conn.set_metadata("new", StreamMetadata(truncate_before=5))
    with pytest.raises(CheckpointBeyondEnd), trio.fail_after(1):
        async with conn.subscribe("new", after=10, on_ahead="raise") as events:
            await anext(events)


async def test_a_subscription_from_the_start_gets_them(node, conn):
    node.faults.delay_recreation()
    await conn.append(STREAM, new_events(3))
    async with conn.subscribe(STREAM) as events:
        with trio.fail_after(2 * RECREATION_TIMEOUT):
            assert await take(events, 3) == [1, 2, 3]
        await conn.append(STREAM, new_events(2))
        assert await take(events, 2) == [4, 5]


async def test_a_consumer_with_short_waits_gets_them(node, conn):
    node.faults.delay_recreation()
    await conn.append(STREAM, new_events(1))
    numbers = []
    async with conn.subscribe(STREAM) as events:
        for _ in range(20):
            with trio.move_on_after(RECREATION_TIMEOUT / 10):
                numbers += await take(events, 1)
    assert numbers == [1]


@pytest.mark.parametrize("stream", [STREAM, "never-written"])
async def test_a_stream_that_stays_missing_is_not_polled(conn, stream):
    async def count_frames(wait):
        before = conn.statistics().frames_sent
        with trio.move_on_after(600):
            await wait()
        return conn.statistics().frames_sent - before

    heartbeats = await count_frames(trio.sleep_forever)
    async with conn.subscribe(stream) as events:
        await count_frames(partial(anext, events))
        assert await count_frames(partial(anext, events)) <= heartbeats + 1


async def test_the_first_event_of_a_new_stream_does_not_wait_for_that_read(conn):
    async with conn.subscribe("new") as events:
        assert await take_items(events, 2) == [StreamMissing("new"), CaughtUp()]
        with trio.fail_after(RECREATION_TIMEOUT / 2):
            await trio.sleep(RECREATION_TIMEOUT / 10)
            await conn.append("new", new_events(1))
            assert await take(events, 1) == [0]


# --- listeners


async def test_a_listener_has_not_reached_what_it_cannot_read_yet(node, conn):
    node.faults.delay_recreation(0.09)
    seen = Seen(seconds=lambda _: 1)
    async with running(listener := listen(conn, seen, STREAM)):
        await trio.sleep(1)
        await listener.reached(await conn.append(STREAM, new_events(3)))
        assert seen.checkpoints == [1, 2, 3]


@pytest.mark.parametrize(("start", "expected"), [(None, [1, 2, 3]), (2, [2, 3])])
async def test_a_listener_that_starts_at_that_moment_gets_the_new_events(node, conn, start, expected):
    node.faults.delay_recreation()
    seen = Seen()
    await conn.append(STREAM, new_events(3))
    async with running(listen(conn, seen, STREAM, start=start)):
        with trio.fail_after(1):
            assert await seen.wait_for(len(expected)) == expected


async def test_a_patch_gets_the_new_events(node, conn):
    seen, patched = Seen(), Seen()
    async with running(listener := listen(conn, seen, STREAM, start=1)):
        await trio.sleep(1)
        node.faults.delay_recreation()
        await conn.append(STREAM, new_events(3))
        await seen.wait_for(3)
        await listener.patch(patched)
    assert patched.checkpoints == [1, 2, 3]


async def test_a_dead_letter_is_not_taken_for_gone(node, conn, tmp_path):
    path = tmp_path / "bank.db"
    bank = Bank(conn, partial(SqliteCheckpoints, path, setup=SETUP), SqliteModel(path).query)
    bank.bad = {(STREAM, 1)}
    async with running(listener := bank.listener(stream=STREAM, start=1)):
        await trio.sleep(1)
        # The first retry comes after a second.
        node.faults.delay_recreation(1.05)
        await bank.write("a", rounds=1)
        await trio.sleep(0.5)
        bank.bad.clear()
        await trio.sleep(5)
        assert await listener.dead_letters() == []
    assert bank.booked() == {STREAM: [1]}


# --- commands


@pytest.mark.parametrize("cache_size", [0, 10])
@pytest.mark.parametrize("call", ["load", "as_of", "decide"])
async def test_a_command_sees_the_new_events(node, conn, call, cache_size):
    accounts = accounts_on(conn, whole_history=False, cache_size=cache_size)
    await accounts.load(STREAM)
    node.faults.delay_recreation()
    await conn.append(STREAM, TYPES.encode(Deposited(5)))
    if call == "decide":
        await accounts.decide(STREAM, withdraw(5))
        assert await changes_in(conn, STREAM) == [5, -5]
    else:
        account, number = await accounts.load(STREAM, as_of=1 if call == "as_of" else None)
        assert (account.changes, number) == ([5], 1)


async def waits_of(loading):
    """Return how often a call has waited for a recreation."""
    began = trio.current_time()
    with suppress(HistoryIncomplete):
        await loading
    return round((trio.current_time() - began) / RECREATION_TIMEOUT)


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@pytest.mark.parametrize("options", [{}, {"cache_size": 10}], ids=str)
async def test_loads_wait_once_for_each_deletion(conn, options):
    accounts = accounts_on(conn, whole_history=False, **options)
    for last in 0, 1:
        assert [await waits_of(accounts.load(STREAM, as_of=as_of)) for as_of in (None, None, last)] == [1, 0, 0]
        await conn.append(STREAM, TYPES.encode(Deposited(5)))
        await conn.delete_stream(STREAM, expected=ANY)


@pytest.mark.parametrize(("version", "first"), [("4.1.1", 1), ("26.1", 0)])
async def test_a_load_that_raises_remembers_the_deletion_too(conn, first):
    accounts = accounts_on(conn)
    # Over gRPC, the metadata shows the deletion, so not even the first load waits.
    assert [await waits_of(accounts.load(STREAM)) for _ in range(3)] == [first, 0, 0]
    with pytest.raises(HistoryIncomplete):
        await accounts.load(STREAM)


async def test_a_load_that_is_cancelled_has_confirmed_nothing(conn):
    accounts = accounts_on(conn, whole_history=False)
    with trio.move_on_after(RECREATION_TIMEOUT / 2):
        await accounts.load(STREAM)
    assert await waits_of(accounts.load(STREAM)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("version", ["4.1.1"])
async def test_the_thousand_deletions_that_were_read_last_are_remembered(conn):
    accounts = accounts_on(conn, whole_history=False)
    streams = [f"closed-{number}" for number in range(1000)]
    for stream in streams:
        await conn.append(stream, TYPES.encode(Deposited(1)))
        await conn.delete_stream(stream, expected=ANY)
        await accounts.load(stream)
    order = [streams[0], "new", STREAM, streams[0], streams[2], streams[1]]
    assert [await waits_of(accounts.load(stream)) for stream in order] == [0, 0, 1, 0, 0, 1]


async def test_a_stream_whose_events_are_all_truncated_costs_no_wait(conn):
    await conn.append("emptied", TYPES.encode(Deposited(1)))
    await conn.set_metadata("emptied", StreamMetadata(truncate_before=1))
    assert await waits_of(accounts_on(conn, whole_history=False).load("emptied")) == 0


async def test_a_stream_that_never_existed_costs_no_wait(conn):
    began = trio.current_time()
    assert (await accounts_on(conn).load("new"))[1] == NO_STREAM
    assert (await accounts_on(conn).load("new", as_of=NO_STREAM))[1] == NO_STREAM
    assert [event async for event in conn.read_stream("new", missing_ok=True)] == []
    assert trio.current_time() == began


# --- copies


async def test_a_copy_shows_the_new_events(node, conn):
    async with (
        open_node(port=None, version="23.10") as other,
        open_connection(other.settings, connect=other.connect) as target,
        open_copier(conn, target) as copier,
    ):
        await copier.caught_up()
        await trio.sleep(3)
        node.faults.delay_recreation(0.09)
        await conn.append(STREAM, new_events(3))
        await trio.sleep(0.01)
        await conn.set_metadata(STREAM, StreamMetadata(truncate_before=2))
        await trio.sleep(0.01)
        await conn.set_metadata(STREAM, StreamMetadata(truncate_before=1))
        await trio.sleep(1)
        await copier.caught_up()
        assert [number for _, number, _ in await shown(target)] == [1, 2, 3]
