"""The verbs that subscribe: what they send for what they were given."""

import pytest

from tests.support.answers import log_page, page
from tests.support.peer import Peer, open_to
from tests.support.serving import OPS, Server
from trio_extreme import (
    END,
    Position,
)
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def first_asked(peer, events, command):
    """The first request of this command that a consumer sends on its way to its first event."""
    async with events:
        await anext(events)
    return next(request for request in peer.log if request.command == command)


@pytest.mark.parametrize(
    ("end", "wanted"),
    [
        (page([7], 6, last=7), 8),
        (schema.ReadStreamEventsCompleted(result=1, last_event_number=-1), 0),
        # Softly deleted, its numbers go on.
        (schema.ReadStreamEventsCompleted(result=1, last_event_number=7), 8),
    ],
)
async def test_following_a_stream_from_its_end(end, wanted):
    """Which is asked for when it is entered, as it is asked for everything else."""
    peer = Server(Command.READ_STREAM_EVENTS_BACKWARD, end)
    peer.handlers[Command.READ_STREAM_EVENTS_FORWARD] = lambda request: peer.send(
        Command.READ_STREAM_EVENTS_FORWARD_COMPLETED, request.correlation, page([9], 10)
    )
    async with open_to(peer) as conn:
        events = conn.subscribe("s", start=END, require_master=True, credentials=OPS)
        request = await first_asked(peer, events, Command.READ_STREAM_EVENTS_FORWARD)
    sent = request.message
    assert sent.from_event_number == wanted
    (asked,) = [request for request in peer.log if request.command == Command.READ_STREAM_EVENTS_BACKWARD]
    message = asked.message
    assert (message.from_event_number, message.max_count, message.require_master) == (-1, 1, True)
    assert asked.credentials == OPS


async def test_following_the_log_from_its_end():
    """A read at -1 tells where that is; the first page begins there."""
    peer = Peer()
    asked = []

    def answer(request):
        message = request.message
        asked.append(message)
        end = message.commit_position == -1
        peer.send(request.command + 1, request.correlation, log_page([] if end else [500], 500, 500 if end else 501))

    peer.handlers[Command.READ_ALL_EVENTS_FORWARD] = answer
    async with open_to(peer) as conn, conn.subscribe_all(start=END) as events:
        assert [message.commit_position for message in asked] == [-1]
        assert (await anext(events)).position == Position(500, 500)
    assert asked[1].commit_position == 500
