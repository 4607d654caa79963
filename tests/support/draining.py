"""Takes everything that a group has to deliver."""

import trio

from trio_extreme import NakAction


async def drain(conn, stream, group="g", *, park=False):
    """Ack or park what a group delivers until it is quiet, and return the events."""
    found = []
    async with conn.subscribe_persistent(stream, group) as events:
        with trio.move_on_after(3):
            async for event in events:
                found.append(event)
                await (events.nak(event, action=NakAction.PARK) if park else events.ack(event))
    return found


async def drain_numbers(conn, stream, group="g", *, of=None):
    """Return the numbers of the events that are of the stream `of`, by default the group's."""
    return [event.number for event in await drain(conn, stream, group) if event.stream == (of or stream)]
