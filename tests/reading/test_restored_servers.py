"""After a restore, a catch-up subscription raises instead of skipping events. Healthy ones keep running."""

import pickle
from dataclasses import asdict

import pytest
import trio

from tests.reading.outages import ONLY_READING, Route, both_protocols, each_user, open_server, received
from tests.support.following import followed
from tests.support.helpers import new_events
from trio_extreme import ANY, END, AheadOfServer, Checkpoint, CheckpointBeyondEnd, Filter, Position

pytestmark = pytest.mark.usefixtures("autojump_clock")

FAR = Position(10**7, 10**7)


@both_protocols
@each_user
@pytest.mark.parametrize("restored", [0, 6])
async def test_a_checkpoint_past_the_end_raises_and_the_remedies_work(version, user, restored):
    async with open_server(version) as (node, admin), Route(node).open(user) as conn:
        await admin.append("people", new_events(restored))
        async with conn.subscribe("people", after=9) as events:
            with pytest.raises(CheckpointBeyondEnd, match=r"restore\.md$") as caught:
                await received(events)
        assert (caught.value.ours, caught.value.servers_last) == (9, restored - 1 if restored else None)
        async with conn.subscribe("people") as rebuilt, conn.subscribe("people", start=END) as only_new:
            await admin.append("people", new_events(1))
            assert (await received(rebuilt), await received(only_new)) == (list(range(restored + 1)), [restored])


@both_protocols
@pytest.mark.parametrize("filter", [None, Filter.by_stream("people")])
async def test_a_position_past_the_end_raises(version, filter):
    async with open_server(version) as (_, admin), admin.subscribe_all(after=FAR, filter=filter) as events:
        with pytest.raises(CheckpointBeyondEnd):
            await received(events)


@both_protocols
@pytest.mark.parametrize("start", [0, 2, END])
async def test_a_running_subscription_raises(version, start):
    async with (
        open_server(version) as (old, admin),
        open_server(version) as (new, _),
        (route := Route(old)).open() as conn,
        conn.subscribe("people", start=start) as events,
    ):
        await admin.append("people", new_events(3))
        assert (await received(events))[-1] == 2
        await route.lead_to(new)
        with pytest.raises(CheckpointBeyondEnd):
            await received(events)


# --- a start in the future


@both_protocols
@each_user
async def test_a_start_in_the_future_waits_also_after_a_reconnect(version, user, caplog):
    async with open_server(version) as (node, admin), (route := Route(node)).open(user) as conn:
        await admin.append("people", new_events(1))
        async with followed(conn.subscribe("people", start=3)) as consumer:
            await trio.sleep(10)
            async with route.down():
                await admin.append("people", new_events(1))
            await trio.sleep(10)
            await admin.append("people", new_events(3))
            await trio.sleep(1)
    assert (consumer.numbers, consumer.error, consumer.notices[0]) == ([3, 4], None, AheadOfServer(2, 0))
    assert "waits for its start" in caplog.text


@both_protocols
@pytest.mark.parametrize("filter", [None, Filter.by_stream("people")])
async def test_a_start_in_the_future_of_the_log_waits(version, filter):
    async with open_server(version) as (node, admin), (route := Route(node)).open("admin") as conn:
        start = (await admin.head()).commit + 1000
        async with conn.subscribe_all(start=Position(start, start), filter=filter) as events:
            assert await received(events) == []
            async with route.down():
                pass
            assert await received(events) == []
            await admin.append("people", new_events(20))
            later = [event.number async for event in admin.read_all() if event.position.commit >= start]
            assert await received(events) == later != []


# --- a stream that may only be soft-deleted


@both_protocols
@pytest.mark.parametrize("reconnects", [False, True])
async def test_a_user_who_only_reads_survives_a_soft_delete(version, reconnects, caplog):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("$settings", ONLY_READING)
        await admin.append("people", new_events(3))
        await admin.delete_stream("people", expected=ANY)
        node.faults.delay_recreation()
        async with conn.subscribe("people", after=2) as events:
            assert await received(events) == []
            assert caplog.text == ""
            if reconnects:
                async with route.down():
                    pass
                assert await received(events) == []
            await admin.append("people", new_events(2))
            assert await received(events) == [3, 4]


@pytest.mark.parametrize("version", ["26.1"])
@pytest.mark.parametrize("count", [1, 11])
async def test_such_a_user_learns_of_a_lost_stream_at_its_first_event(version, count):
    async with open_server(version) as (node, admin), Route(node).open() as conn:
        await admin.append("$settings", ONLY_READING)
        async with conn.subscribe("people", after=9) as events:
            assert await received(events) == []
            await admin.append("people", new_events(count))
            with pytest.raises(CheckpointBeyondEnd, match=r"restore\.md"):
                await received(events)


@pytest.mark.parametrize("version", ["26.1"])
async def test_such_a_user_gets_no_event_twice_from_a_node_that_lacks_the_deletion(version):
    async with (
        open_server(version) as (leader, writer),
        open_server(version) as (lagging, other),
        (route := Route(leader)).open() as conn,
    ):
        for admin in (writer, other):
            await admin.append("$settings", ONLY_READING)
            await admin.append("people", new_events(3))
        await writer.delete_stream("people", expected=ANY)
        async with conn.subscribe("people", after=2) as events:
            assert await received(events) == []
            await route.lead_to(lagging)
            assert await received(events) == []
            await other.append("people", new_events(1))
            assert await received(events) == [3]


# --- on_ahead="wait"


@both_protocols
async def test_waiting_raises_before_it_would_skip_events(version):
    async with open_server(version) as (node, admin), Route(node).open() as conn:
        await admin.append("people", new_events(2))
        async with conn.subscribe("people", after=4, on_ahead="wait") as events:
            assert await anext(events.with_notices()) == AheadOfServer(4, 1)
            assert await received(events) == []
            await admin.append("people", new_events(5))
            with pytest.raises(CheckpointBeyondEnd):
                await received(events)


@both_protocols
async def test_waiting_continues_on_the_original_server(version):
    async with open_server(version) as (empty, _), open_server(version) as (original, admin):
        await admin.append("people", new_events(7))
        async with (route := Route(empty)).open() as conn, conn.subscribe("people", after=4, on_ahead="wait") as events:
            assert await received(events) == []
            await route.lead_to(original)
            assert await received(events) == [5, 6]


@both_protocols
@pytest.mark.slow
async def test_waiting_offers_no_position_of_the_restored_log(version):
    async with open_server(version) as (_, admin):
        after = (await admin.head()).commit + 1000
        events = admin.subscribe_all(after=Position(after, after), filter=Filter.by_stream("x"), on_ahead="wait")
        async with followed(events) as consumer:
            await trio.sleep(10)
            await admin.append("people", new_events(10_050))
            await trio.sleep(10)
    assert isinstance(consumer.notices[0], AheadOfServer)
    assert not any(isinstance(notice, Checkpoint) for notice in consumer.notices)


# --- what a program stores


@both_protocols
async def test_a_checkpoint_is_stored_like_a_plain_value(version):
    """In the log, it carries the event's id. A subclass of `int` could too, but `marshal` would reject it."""
    async with open_server(version) as (_, conn):
        await conn.append("people", new_events(1))
        *_, event = [each async for each in conn.read_all()]
        assert type((await conn.read_event("people", 0)).checkpoint) is int
    for form in type, str, repr, hash, asdict, pickle.dumps:
        assert form(event.checkpoint) == form(Position(event.position.commit, event.position.prepare))
