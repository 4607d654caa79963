"""One use of each method of a connection. Each can be repeated after it was cancelled."""

from contextlib import suppress
from datetime import UTC, datetime
from inspect import iscoroutinefunction

import trio

from trio_extreme import (
    ANY,
    END,
    START,
    AheadOfServer,
    CaughtUp,
    DefaultAcl,
    Filter,
    GroupExists,
    NewEvent,
    Notice,
    PersistentSettings,
    StreamMetadata,
    StreamMissing,
    messages,
)

PEOPLE = "people"
SIZE = 5


async def ping(conn):
    await conn.ping()


async def execute(conn):
    await conn.execute(messages.ReadEvent(event_stream_id=PEOPLE, event_number=0))


async def append(conn):
    await conn.append("appended", [NewEvent("t"), NewEvent("t")])


async def append_much(conn):
    """The frame exceeds the stream's buffer, so the writer is in the middle of sending it."""
    await conn.append("appended", NewEvent("t", bytes(1_000_000)))


async def delete_stream(conn):
    await conn.append("deleted", NewEvent("t"))
    await conn.delete_stream("deleted", expected=ANY)


async def transaction(conn):
    async with conn.transaction("committed", expected=ANY) as tx:
        await tx.write(NewEvent("t"))
        await tx.write([NewEvent("t"), NewEvent("t")])
    assert tx.result is not None
    assert tx.result.last - tx.result.first == 2


async def continue_transaction(conn):
    """Continue a transaction that was left without a commit."""
    begun = await conn.transaction("committed", expected=ANY).__aenter__()
    async with conn.continue_transaction(begun.id) as tx:
        await tx.write(NewEvent("t"))
    assert tx.result is not None


async def set_metadata(conn):
    await conn.set_metadata("limited", StreamMetadata(max_count=3))


async def update_metadata(conn):
    """Both ways, so that there is something to change each time."""
    for most in (1, None):
        assert (await conn.update_metadata("limited", max_count=most)).max_count == most


async def get_metadata(conn):
    assert (await conn.get_metadata(PEOPLE)).max_count == 1000


async def default_acl(conn):
    acl = await conn.get_default_acl()
    await conn.set_default_acl(DefaultAcl(), expected=acl.version)


async def read_event(conn):
    assert (await conn.read_event(PEOPLE, 2)).data == b"2"


async def last_number(conn):
    assert await conn.last_number(PEOPLE) == SIZE - 1


async def head(conn):
    await conn.head()


async def place_at(conn):
    assert await conn.place_at(PEOPLE, datetime.max.replace(tzinfo=UTC)) == SIZE
    await conn.place_at("$all", datetime.max.replace(tzinfo=UTC))


async def read_stream(conn):
    assert [event.number async for event in conn.read_stream(PEOPLE, page_size=2)] == [0, 1, 2, 3, 4]


async def read_pages(conn):
    reader = conn.read_stream(PEOPLE, backwards=True, page_size=2)
    assert [[event.number for event in page] async for page in reader.pages()] == [[4, 3], [2, 1], [0]]


async def read_ahead(conn):
    async with conn.read_stream(PEOPLE, page_size=2) as reader:
        async for event in reader:
            assert event.data == b"%d" % event.number
            await trio.lowlevel.checkpoint()


async def read_ahead_and_break(conn):
    async with conn.read_stream(PEOPLE, page_size=2) as reader:
        async for _ in reader:
            break


async def read_all(conn):
    assert len([event async for event in conn.read_all(count=5, page_size=2)]) == 5


async def read_filtered(conn):
    """Each session first asks whether the server filters."""
    reader = conn.read_all(filter=Filter.by_stream(PEOPLE), count=SIZE)
    assert [event.number async for event in reader] == [0, 1, 2, 3, 4]


async def read_filtered_ahead(conn):
    async with conn.read_all(filter=Filter.by_stream(PEOPLE), count=2, page_size=2) as reader:
        assert [event.number async for event in reader] == [0, 1]


async def subscribe_live(conn):
    async with conn.subscribe_live("live") as events:
        written = await conn.append("live", [NewEvent("t"), NewEvent("t")])
        assert (await anext(events)).number == written.first
        assert (await anext(events)).number == written.last


async def subscribe_live_batches(conn):
    async with conn.subscribe_live("live") as events:
        await conn.append("live", NewEvent("t"))
        async for _ in events.batches():
            break


async def subscribe_live_notices(conn):
    async with conn.subscribe_live("live") as events:
        await conn.append("live", NewEvent("t"))
        await anext(events.with_notices())


async def subscribe_all_live(conn):
    async with conn.subscribe_all_live() as events:
        await conn.append("live", NewEvent("t"))
        await anext(events)


async def subscribe(conn):
    async with conn.subscribe(PEOPLE, page_size=2) as events:
        items = events.with_notices()
        assert [getattr(await anext(items), "number", None) for _ in range(SIZE + 1)] == [0, 1, 2, 3, 4, None]


async def subscribe_and_break(conn):
    """The next page is under way then."""
    async with conn.subscribe(PEOPLE, page_size=2) as events:
        async for event in events:
            assert event.number == 0
            break


async def subscribe_batches(conn):
    async with conn.subscribe(PEOPLE, after=0, page_size=2) as events:
        batches = events.batches()
        assert [[event.number for event in await anext(batches)] for _ in range(2)] == [[1, 2], [3, 4]]


async def subscribe_from_end(conn):
    """Leave while events are buffered."""
    async with conn.subscribe("live", start=END) as events:
        assert await anext(events.with_notices()) in (CaughtUp(), StreamMissing("live"))
        written = await conn.append("live", [NewEvent("t"), NewEvent("t"), NewEvent("t")])
        assert (await anext(events)).number == written.first


async def subscribe_beyond_end(conn):
    """The master is asked."""
    async with conn.subscribe(PEOPLE, after=100, on_ahead="wait") as events:
        assert await anext(events.with_notices()) == AheadOfServer(100, SIZE - 1)


async def subscribe_all(conn):
    async with conn.subscribe_all(start=END, page_size=2) as events:
        written = await conn.append("live", NewEvent("t"))
        # Others may write too.
        while (await anext(events)).position != written.position:
            pass


async def subscribe_filtered(conn):
    """Checkpoints may arrive before the event."""
    async with conn.subscribe_all(filter=Filter.by_stream("live"), start=END) as events:
        items = events.with_notices()
        written = await conn.append("live", NewEvent("t"))
        while isinstance(item := await anext(items), Notice) or item.position != written.position:
            pass


GROUP = PersistentSettings(start_from=START, message_timeout=3600.0, max_retry_count=10_000)


async def change_groups(conn):
    with suppress(GroupExists):
        await conn.create_persistent(PEOPLE, "changed", GROUP)
    await conn.ensure_persistent(PEOPLE, "changed", GROUP, update=True)
    await conn.update_persistent(PEOPLE, "changed", GROUP)
    await conn.delete_persistent(PEOPLE, "changed")


async def consume(conn):
    """Events that an earlier attempt did not ack arrive too."""
    async with conn.subscribe_persistent("live", "group", in_flight=1) as events:
        await conn.append("live", NewEvent("t"))
        await events.nak(await anext(events))
        await events.ack(await anext(events))


async def consume_batches(conn):
    async with conn.subscribe_persistent(PEOPLE, "group") as events:
        batch = await anext(events.batches())
        await events.nak(*batch, message="again")


async def consume_notices(conn):
    async with conn.subscribe_persistent("live", "group") as events:
        items = events.with_notices()
        await conn.append("live", NewEvent("t"))
        while isinstance(item := await anext(items), Notice):
            pass
        await events.ack(item)


ACTIONS = [value for value in globals().values() if iscoroutinefunction(value) and value.__module__ == __name__]
