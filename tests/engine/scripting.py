"""Short names for what the engine's tests send and answer."""

import pytest

from tests.support.answers import NotHandled, event_read, not_handled, page, written
from tests.support.kinds import NO_STREAM_YET
from tests.support.lost import AT_ONCE, settle
from tests.support.peer import Call, Peer
from trio_extreme import ConnectFailed, open_connection
from trio_extreme.wire.commands import Command

READ, READ_DONE = Command.READ_EVENT, Command.READ_EVENT_COMPLETED
WRITE, WRITE_DONE = Command.WRITE_EVENTS, Command.WRITE_EVENTS_COMPLETED
SEARCH, SEARCH_DONE = Command.READ_STREAM_EVENTS_BACKWARD, Command.READ_STREAM_EVENTS_BACKWARD_COMPLETED
NOT_READY = (Command.NOT_HANDLED, not_handled(NotHandled.NotReady))
NOT_AUTHENTICATED = (Command.NOT_AUTHENTICATED, b"Not Authenticated")
SOON = AT_ONCE.replace(reconnect_delay=1, max_reconnect_delay=1)

_ANSWERS = {READ: (READ_DONE, event_read(7)), WRITE: (WRITE_DONE, written(7, 7)), SEARCH: NO_STREAM_YET}


def serve(peer, *commands):
    """Answer these commands from now on: reads and writes with event 7, searches with an empty stream."""
    for command in commands:
        peer.always(command, *_ANSWERS[command])
    return peer


def answering_ping(answer):
    peer = Peer()
    peer.always(Command.PING, *answer)
    return peer


def stored(numbers, ours=(), *, end=False, last=None):
    """Return a backward page with these numbers. It begins with the events in `ours`."""
    message = page(numbers, numbers[-1] - 1, end=end, last=numbers[0] if last is None else last)
    for found, event in zip(message.events, ours, strict=False):
        found.event.event_id = event.id_bytes
    return message


def streams(peer, command):
    return [request.message.event_stream_id for request in peer.requests(command)]


async def start(nursery, function, *args, **options):
    """Start a call, and let it run until it waits."""
    call = Call(nursery, function, *args, **options)
    await settle()
    return call


async def finish(*calls):
    return [await call.value() for call in calls]


async def fail_to_open(settings, connect, error=ConnectFailed, match=None):
    with pytest.raises(error, match=match) as info:
        async with open_connection(settings, connect=connect):
            pytest.fail("it was opened")
    return info.value
