"""Different events of a group can have the same id, which is all that an ack or a nak names."""

from uuid import UUID, uuid4

import pytest
import trio

from tests.support.grouping import id_of, opened
from tests.support.grpc_nodes import open_over_grpc
from trio_extreme import ALL, START, GroupListener, NakAction, NewEvent, Park, PersistentSettings
from trio_extreme.reading.persistent_failures import MAX_RETRIES

pytestmark = pytest.mark.usefixtures("autojump_clock")

SHARED = id_of(9)
RETRIED = (NakAction.RETRY, "", [9])
STREAMS = ["s-0", "s-1", "s-2"]


async def take_two(group, *, together):
    """Return the events 1 and 2, which have the same id and were decoded together or not."""
    if together:
        await group.push(1, 2, id=SHARED)
        return await group.take(2)
    await group.push(1, id=SHARED)
    first = await anext(group.events)
    await group.push(2, id=SHARED)
    return first, await anext(group.events)


@pytest.mark.parametrize("together", [True, False])
async def test_the_ack_of_the_second_does_not_count_for_the_first(together):
    async with opened() as group:
        first, second = await take_two(group, together=together)
        assert first.ack_id == second.ack_id == UUID(bytes_le=SHARED)
        assert group.counts == (0, 2, 0)
        await group.events.ack(second)
        assert await group.peer.acks_and_naks() == []
        await group.events.nak(first)
        assert await group.peer.acks_and_naks() == [RETRIED]
        assert group.counts == (0, 0, 0)


async def test_the_second_is_left_out_of_joined_acks():
    async with opened() as group:
        first, second = await take_two(group, together=True)
        await group.push(3)
        third = await anext(group.events)
        for event in (third, second, first):
            await group.events.ack(event)
        assert await group.peer.acked() == [3, 9]


@pytest.mark.parametrize("action", list(NakAction))
async def test_the_nak_of_the_second_does_not_hit_the_first(action, caplog):
    async with opened() as group:
        first, second = await take_two(group, together=True)
        await group.events.nak(second, action=action)
        await group.events.ack(first)
        assert await group.peer.acks_and_naks() == [("ack", [9])]
    may_be_lost = action in (NakAction.RETRY, NakAction.PARK)
    assert ("event 's/2' has the id of an earlier event" in caplog.text) is may_be_lost


async def test_a_failed_block_naks_a_shared_id_once():
    async def fail(events):
        await anext(events)
        raise ValueError

    peers = []

    async def consume():
        async with opened(on_error=NakAction.PARK) as group, trio.open_nursery() as nursery:
            peers.append(group.peer)
            await group.push(1, 2, id=SHARED)
            await anext(group.events)
            nursery.start_soon(fail, group.events)

    with pytest.RaisesGroup(ValueError):
        await consume()
    assert [(action, len(ids)) for action, *_, ids in await peers[0].acks_and_naks()] == [(NakAction.PARK, 1)]


async def test_the_ack_of_the_second_does_not_count_for_the_retry_of_the_first():
    async with opened() as group:
        await group.push(1, id=SHARED)
        first = await anext(group.events)
        await group.push(2, id=SHARED)
        await group.events.nak(first)
        await group.events.ack(await anext(group.events))
        assert await group.peer.acks_and_naks() == [RETRIED]
        await group.push(1, id=SHARED, retry=1)
        await group.events.ack(await anext(group.events))
        assert await group.peer.acked() == [9]


@pytest.mark.parametrize("action", [NakAction.SKIP, NakAction.PARK])
async def test_an_id_is_free_again_when_its_event_is_done(action):
    async with opened() as group:
        for number in (1, 2):
            await group.push(number, id=SHARED)
            await group.events.nak(await anext(group.events), action=action)
            assert len(await group.peer.acks_and_naks()) == number


async def test_the_second_is_acked_if_the_server_tracks_it_after_all():
    """The first has timed out and was parked, which the consumer cannot see."""
    async with opened() as group:
        _, second = await take_two(group, together=False)
        await group.events.ack(second)
        await group.push(2, id=SHARED, retry=1)
        await group.events.ack(await anext(group.events))
        assert await group.peer.acked() == [9]


async def test_both_can_be_acked_by_their_id():
    async with opened() as group:
        for event in await take_two(group, together=True):
            await group.events.ack(event.ack_id)
        assert await group.peer.acked() == [9]
        assert group.counts == (0, 0, 0)


async def test_failures_are_counted_for_each_event(conn):
    """These servers forget the retries of a consumer that leaves. No event here fails twice."""
    shared = uuid4()
    await conn.create_persistent("s", "g", PersistentSettings(start_from=START))

    async def consume(*, fails):
        async with conn.subscribe_persistent("s", "g") as events:
            event = await anext(events)
            if fails:
                raise ValueError
            await events.ack(event)

    for number in range(MAX_RETRIES + 1):
        await conn.append("s", NewEvent("E", id=shared), expected=number - 1)
        with pytest.raises(ValueError, match=r"^$"):
            await consume(fails=True)
        with trio.fail_after(1):
            await consume(fails=False)


# --- in different streams, with the same number too


@pytest.fixture
async def log(autojump_clock):
    """A connection to a node whose group "g" on `$all` begins with an event of each stream."""
    async with open_over_grpc() as (_, conn):
        shared = uuid4()
        written = [await conn.append(stream, NewEvent("E", id=shared)) for stream in STREAMS]
        await conn.create_persistent(ALL, "g", PersistentSettings(start_from=written[0].position))
        yield conn


@pytest.mark.parametrize("in_flight", [1, 2, 10])
async def test_a_listener_handles_each_once(log, in_flight):
    handled = []

    async def handle(event):
        await trio.sleep(0.2)
        handled.append(event.stream)

    with trio.move_on_after(40):
        await GroupListener(log, ALL, "g", handle, in_flight=in_flight).run()
    assert [stream for stream in handled if stream in STREAMS] == STREAMS


async def test_a_listener_parks_each_in_a_stream(log):
    async def handle(event):
        if event.stream in STREAMS:
            raise ValueError

    with trio.move_on_after(5):
        await GroupListener(log, ALL, "g", handle, in_flight=10, on_error=Park("failed")).run()
    assert [event.stream async for event in log.read_stream("failed")] == STREAMS


async def test_the_first_comes_again_although_the_others_were_acked(log):
    async with log.subscribe_persistent(ALL, "g") as events:
        # The log ends with the list of groups and its metadata.
        first, *others = [await anext(events) for _ in range(len(STREAMS) + 2)]
        await events.ack(*others)
        await trio.sleep(1)
        await events.nak(first)
        with trio.fail_after(1):
            assert await anext(events) == first
