"""The `position` of an event that is read from its stream, and the `last_number` of a reader."""

import pytest

from tests.support.helpers import new_events
from trio_extreme import ANY, END, NO_STREAM, START, NewEvent, PersistentSettings, messages, open_connection
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.versions("4.1.1", "26.1")


async def listed(reader):
    return [event async for event in reader]


async def test_events_of_a_stream_have_their_positions_over_grpc(node, conn):
    await conn.append("s", new_events(3))
    await conn.append("links", NewEvent.link(await conn.read_event("s", 1)))
    in_log = {(event.stream, event.number): event.position for event in await listed(conn.read_all())}
    wanted = [in_log["s", number] if node.settings.grpc else None for number in range(3)]
    assert [event.position for event in await listed(conn.read_stream("s", page_size=2))] == wanted
    assert [event.position for event in await listed(conn.read_stream("s", backwards=True))] == wanted[::-1]
    assert (await conn.read_event("s", END)).position == wanted[2]
    async with conn.subscribe("s") as events:
        assert (await anext(events)).position == wanted[0]
    of_link = in_log["links", 0] if node.settings.grpc else None
    assert (await conn.read_event("links", 0)).position == of_link
    for stream, position in ("s", wanted[0]), ("links", of_link):
        await conn.create_persistent(stream, "group", PersistentSettings(start_from=START))
        async with conn.subscribe_persistent(stream, "group") as events:
            assert (await anext(events)).position == position


@pytest.mark.parametrize("version", ["23.10"])
async def test_an_event_of_a_transaction_has_no_position_in_its_stream(node, conn):
    async with conn.transaction("s", expected=NO_STREAM) as transaction:
        await transaction.write(new_events(1))
    await conn.append("s", new_events(1))
    async with open_connection(node.connection_string, connect=node.connect) as grpc:
        first, marker = await listed(grpc.read_stream("s"))
        assert first.position is None
        assert await anext(grpc.read_all(start=marker.position)) == marker


@pytest.mark.parametrize("stream", ["s", "links"])
@pytest.mark.parametrize(
    "options", [{}, {"page_size": 2}, {"start": 4, "count": 1}, {"backwards": True}, {"backwards": True, "start": 9}]
)
async def test_the_last_number_covers_an_event_that_was_appended_during_the_read(node, conn, stream, options):
    await conn.append("s", new_events(5))
    await conn.append("long", new_events(20))
    await conn.append("links", [NewEvent.link(event) for event in await listed(conn.read_stream("long", start=15))])
    with node.faults.understate_last_number():
        reader = conn.read_stream(stream, **options)
        async for event in reader:
            assert reader.last_number >= event.checkpoint
    assert reader.last_number == 4
    is_hit = any(each.details.startswith("hit") for each in node.faults.history)
    assert is_hit == (options != {"backwards": True})


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_the_fault_lasts_until_it_is_ended(node, conn):
    async def reported(stream):
        read = messages.ReadStreamEvents(
            event_stream_id=stream, from_event_number=0, max_count=9, resolve_link_tos=False, require_master=False
        )
        reply = await conn.execute(read, command=Command.READ_STREAM_EVENTS_FORWARD)
        return len(reply.events), reply.last_event_number

    for stream, length in ("one", 1), ("three", 3), ("ten", 10):
        await conn.append(stream, new_events(length))
    node.faults.understate_last_number()
    assert [await reported(stream) for stream in ("one", "three", "ten")] == [(1, 0), (3, 1), (9, 9)]
    node.faults.clear()
    assert await reported("three") == (3, 2)


async def test_the_last_number_covers_the_events_of_a_stream_that_is_deleted_during_the_read(conn):
    await conn.append("s", new_events(400))
    reader = conn.read_stream("s", page_size=2, missing_ok=True)
    await anext(reader)
    await conn.delete_stream("s", expected=ANY)
    *_, last = await listed(reader)
    assert last.number < 399
    assert reader.last_number == last.number
