"""Events can be copied and pickled, over both protocols, also typed ones."""

import copy
import pickle
from dataclasses import dataclass

import pytest
import trio

from trio_extreme import START, Handlers, InvalidArgument, NewEvent, PersistentSettings, TypedEvent

pytestmark = pytest.mark.versions("22.10", "26.1")

FIELDS = ("stream", "number", "type", "data", "metadata", "id", "is_json", "created", "link", "position", "checkpoint")


@dataclass
class Lent:
    member: str


def pickled(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301 - our own bytes


async def typed(event):
    async def give_back(event):
        return event

    handlers = Handlers()
    handlers.on(Lent)(give_back)
    return await handlers(event)


@pytest.fixture
async def stored(conn):
    await conn.append("loans", NewEvent.of(Lent("ana"), {"by": "ben"}))
    await conn.append("links", NewEvent.link(await conn.read_event("loans", 0)))
    await conn.create_persistent("links", "group", PersistentSettings(start_from=START, resolve_link_tos=True))


@pytest.mark.parametrize("duplicate", [pickled, copy.copy, copy.deepcopy])
async def test_every_kind_of_event_keeps_its_class_and_its_fields(conn, stored, duplicate):
    events = [await conn.read_event("loans", 0), await conn.read_event("links", 0)]
    events += [event async for event in conn.read_all() if event.stream == "loans"]
    async with conn.subscribe_persistent("links", "group") as group, conn.subscribe_live("loans") as live:
        await conn.append("loans", NewEvent.of(Lent("eva")))
        events += [await anext(group), await anext(live)]
    for event in [*events, *[await typed(event) for event in events]]:
        other = duplicate(event)
        assert type(other) is type(event)
        assert [getattr(other, name) for name in FIELDS] == [getattr(event, name) for name in FIELDS]
        assert not isinstance(event, TypedEvent) or other.body == event.body
    assert duplicate(events[1].link) == events[1].link
    page = await anext(conn.read_stream("loans").pages())
    assert duplicate(page) == page


async def test_a_copy_can_be_acked_unless_it_was_pickled(conn, stored):
    async with conn.subscribe_persistent("links", "group") as group:
        event = await typed(await anext(group))
        with pytest.raises(InvalidArgument, match="came through another subscription"):
            await group.ack(pickled(event))
        await group.ack(copy.deepcopy(event))
    async with conn.subscribe_persistent("links", "group") as group:
        with pytest.raises(trio.TooSlowError), trio.fail_after(5):
            await anext(group)
