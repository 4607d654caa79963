"""A connection that cannot write."""

import pytest

from tests.behaviours.consuming import connected
from tests.support.helpers import new_events
from trio_extreme import ANY, ReadOnly, messages
from trio_extreme.wire.commands import Command


@pytest.fixture
async def reader(node, three_events):
    """A read-only connection to a node that has a stream of three events."""
    async with connected(node, read_only=True) as conn:
        yield conn


async def test_writes_are_refused_and_not_sent(reader):
    before = reader.statistics().frames_sent
    with pytest.raises(ReadOnly):
        await reader.append("people", new_events(1))
    with pytest.raises(ReadOnly):
        await reader.execute(messages.WriteEvents(event_stream_id="people", expected_version=ANY))
    with pytest.raises(ReadOnly):
        await reader.delete_stream("people", expected=ANY, hard=True)
    assert reader.statistics().frames_sent == before
    assert await reader.last_number("people") == 2


async def test_reads_and_subscriptions_work(reader):
    assert [event.number async for event in reader.read_stream("people")] == [0, 1, 2]
    assert (await reader.read_event("people", 1)).data == b"1"
    assert await reader.ping() >= 0
    async with reader.subscribe("people") as events:
        assert (await anext(events)).number == 0
    async with reader.subscribe_live("people"):
        pass
    message = messages.ReadAllEvents(commit_position=-1, prepare_position=-1, max_count=1)
    reply = await reader.execute(message, command=Command.READ_ALL_EVENTS_BACKWARD)
    assert isinstance(reply, messages.ReadAllEventsCompleted)
    assert len(reply.events) == 1
