"""Events to copy, and ways to look at a server that do not use the code under test."""

from contextlib import suppress

import trio

from trio_extreme import NakAction, NewEvent, PersistentSettings, StreamDeleted

EAGER = PersistentSettings(checkpoint_min_count=1, checkpoint_max_count=1)
"""A group that stores a checkpoint after each event."""

EMITTED = b'{"$v":"6:-1:0:4","$s":{"$ce-order":0},"$causedBy":"1233b954-0000-4000-8000-000000000001"}'
"""The metadata that 23.10 writes for `emit()`."""


def events(*kinds):
    return [NewEvent(kind) for kind in kinds]


async def read(conn, stream, **options):
    return [event async for event in conn.read_stream(stream, missing_ok=True, **options)]


async def types(conn, stream):
    return "".join(event.type for event in await read(conn, stream))


async def log(conn):
    return [(event.stream, event.number, event.id) async for event in conn.read_all()]


async def shown(conn):
    """Return all events that can be read in the streams of programs, in the order of the log."""
    entries = [entry for entry in await log(conn) if not entry[0].startswith("$")]
    visible = set()
    for stream in {stream for stream, _, _ in entries}:
        with suppress(StreamDeleted):
            visible |= {(stream, event.number) for event in await read(conn, stream, resolve_links=False)}
    return [entry for entry in entries if entry[:2] in visible]


async def scavenge(conn):
    await conn.scavenge()
    await trio.sleep(1)


async def consume(conn, stream, group, *, count=None, park=lambda _: False):
    """Return what a group delivers until it is quiet, or this many events."""
    got = []
    async with conn.subscribe_persistent(stream, group, in_flight=1) as consumer:
        with trio.move_on_after(5):
            async for event in consumer:
                got.append(event)
                await (consumer.nak(event, action=NakAction.PARK) if park(event) else consumer.ack(event))
                if len(got) == count:
                    break
    await trio.sleep(3)
    return got
