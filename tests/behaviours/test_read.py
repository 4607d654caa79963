"""Reading streams, single events and the log."""

from contextlib import suppress

import pytest
import trio.testing

from tests.support.helpers import new_events
from tests.support.server import unique
from trio_extreme import (
    ANY,
    END,
    NO_STREAM,
    EventNotFound,
    InvalidArgument,
    NewEvent,
    StreamNotFound,
    messages,
    open_connection,
)


async def numbers(events):
    return [event.number async for event in events]


# --- streams


async def test_an_answer_may_span_packets(node):
    async def connect_in_small_packets(host, port):
        """The node's bytes in portions of 7: no frame comes whole."""
        ours, between = trio.testing.memory_stream_pair()
        theirs = await node.connect(host, port)
        nursery.start_soon(pump, theirs, between, 7)
        nursery.start_soon(pump, between, theirs, 65_536)
        return ours

    events = new_events(19)
    connection = open_connection(node.settings, connect=connect_in_small_packets)
    async with trio.open_nursery() as nursery, connection as conn:
        await conn.append("people", events)
        read = [event async for event in conn.read_stream("people", count=20)]
        assert [(event.number, event.id) for event in read] == [(n, event.id) for n, event in enumerate(events)]


async def pump(source, target, size):
    with suppress(trio.ClosedResourceError, trio.BrokenResourceError):
        while data := await source.receive_some(size):
            await target.send_all(data)
    await target.aclose()


@pytest.mark.server
async def test_a_missing_stream_raises_unless_missing_ok(conn):
    reader = conn.read_stream(unique("people"))
    with pytest.raises(StreamNotFound) as info:
        await numbers(reader)
    assert info.value.stream == unique("people")
    with pytest.raises(StreamNotFound):
        await conn.read_event(unique("people"), 0)
    assert await numbers(conn.read_stream(unique("people"), missing_ok=True)) == []
    assert await conn.last_number(unique("people")) is None


@pytest.mark.server
async def test_reading_backwards_starts_at_the_end(conn):
    await conn.append(unique("people"), new_events(2))
    reader = conn.read_stream(unique("people"), backwards=True, count=100)
    assert await numbers(reader) == [1, 0]
    assert reader.last_number == 1
    assert await numbers(conn.read_stream(unique("people"), backwards=True, page_size=4096)) == [1, 0]


@pytest.mark.server
async def test_one_event_backwards_is_the_last(conn):
    await conn.append(unique("people"), new_events(2))
    reader = conn.read_stream(unique("people"), backwards=True, count=1)
    assert await numbers(reader) == [1]
    assert reader.last_number == 1
    request = messages.ReadStreamEvents(event_stream_id=unique("people"), from_event_number=-1, max_count=1)
    reply = await conn.execute(request, command=messages.Command.READ_STREAM_EVENTS_BACKWARD)
    assert isinstance(reply, messages.ReadStreamEventsCompleted)
    assert (reply.is_end_of_stream, reply.last_event_number, reply.next_event_number) == (False, 1, 0)


@pytest.mark.server
async def test_a_start_past_the_end_yields_nothing(conn, three_events):
    reader = conn.read_stream(unique("people"), start=10)
    assert await numbers(reader) == []
    assert reader.last_number == 2


@pytest.mark.server
async def test_count_may_exceed_the_largest_page(conn):
    await conn.append(unique("people"), new_events(5000))
    assert await numbers(conn.read_stream(unique("people"), count=4500)) == list(range(4500))
    with pytest.raises(InvalidArgument, match="page_size"):
        conn.read_stream(unique("people"), page_size=5000)


@pytest.mark.server
async def test_reading_is_lazy(conn):
    await conn.append(unique("people"), new_events(100))
    before = conn.statistics().frames_sent
    async for event in conn.read_stream(unique("people"), page_size=10):
        if event.number == 4:
            break
    assert conn.statistics().frames_sent == before + 1


# --- single events


@pytest.mark.server
async def test_read_event_returns_the_first_and_the_last(conn):
    events = new_events(2)
    await conn.append(unique("people"), events)
    event = await conn.read_event(unique("people"), 0)
    assert (event.number, event.id, event.data) == (0, events[0].id, events[0].data)
    assert (await conn.read_event(unique("people"), END)).number == 1


@pytest.mark.server
async def test_an_event_past_the_end_is_not_found(conn):
    await conn.append(unique("people"), new_events(2))
    with pytest.raises(EventNotFound) as info:
        await conn.read_event(unique("people"), 2)
    assert (info.value.stream, info.value.number) == (unique("people"), 2)


@pytest.mark.server
async def test_an_impossible_number_is_not_sent(conn):
    before = conn.statistics().frames_sent
    with pytest.raises(InvalidArgument, match="number"):
        await conn.read_event(unique("people"), -2)
    assert conn.statistics().frames_sent == before


# --- links


@pytest.mark.server
async def test_a_link_to_a_deleted_event_is_unresolved(conn):
    await conn.append(unique("people"), new_events(1))
    target = await conn.read_event(unique("people"), 0)
    await conn.append(unique("links"), NewEvent.link(target), expected=NO_STREAM)
    resolved = await conn.read_event(unique("links"), 0)
    assert (resolved.resolved, resolved.stream, resolved.checkpoint) == (True, unique("people"), 0)
    await conn.delete_stream(unique("people"), expected=ANY, hard=True)
    for event in [
        await conn.read_event(unique("links"), 0),
        *[event async for event in conn.read_stream(unique("links"))],
    ]:
        assert not event.resolved
        assert (event.stream, event.number, event.type) == (unique("links"), 0, "$>")


# --- the log


async def test_the_log_is_read_in_both_directions(conn):
    for stream in ("people", "places"):
        await conn.append(stream, new_events(2))
    forwards = [(event.stream, event.number) async for event in conn.read_all() if not event.is_system]
    assert forwards == [("people", 0), ("people", 1), ("places", 0), ("places", 1)]
    backwards = [(event.stream, event.number) async for event in conn.read_all(backwards=True) if not event.is_system]
    assert backwards == forwards[::-1]
