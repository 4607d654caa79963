"""The methods of a connection: their arguments, their requests and their results."""

import asyncio

import pytest
import trio

from tests.support.answers import Written, event_read, log_page, page, written
from tests.support.helpers import new_events
from tests.support.peer import ADMIN, ANONYMOUS, Call, Peer, open_to
from tests.support.serving import OPS, Server
from trio_extreme import (
    END,
    START,
    DeleteResult,
    InvalidArgument,
    NewEvent,
    OutcomeUnknown,
    Position,
    Unsupported,
    messages,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def collect(events):
    return [event async for event in events]


async def test_it_shows_where_it_goes_and_no_password():
    async with open_to(Peer(), ADMIN.replace(host="db.example", port=1234)) as conn:
        assert repr(conn) == "<Connection to db.example:1234>"


async def test_a_url_instead_of_settings(monkeypatch):
    asked = []

    async def connect(host, port):
        asked.append((host, port))
        return await Peer().connect(host, port)

    async with open_connection("eventstore://db.example:1234", connect=connect) as conn:
        await conn.ping()
    async with open_connection("db.example:1235", connect=connect):
        pass
    assert asked == [("db.example", 1234), ("db.example", 1235)]
    async with open_admin("db.example") as admin:
        assert repr(admin) == "<Admin of db.example:2113>"


@pytest.mark.parametrize("open_it", [open_connection, open_admin])
async def test_settings_of_a_wrong_type(open_it):
    with pytest.raises(InvalidArgument, match=r"^settings must be Settings or a URL .*, not dict"):
        async with open_it({"host": "h"}):
            pytest.fail("it was opened")


@pytest.mark.parametrize("open_it", [open_connection, open_admin])
def test_under_asyncio(open_it):
    async def main():
        async with open_it(ANONYMOUS):
            pytest.fail("it was opened")

    with pytest.raises(RuntimeError, match=r"start your program with trio\.run\(main\), not with asyncio\.run"):
        asyncio.run(main())


# --- anything


async def test_ping_takes_its_time(nursery):
    peer = Peer()

    async def late(request):
        await trio.sleep(0.3)
        peer.send(Command.PONG, request.correlation)

    peer.handlers[Command.PING] = lambda request: nursery.start_soon(late, request)
    async with open_to(peer) as conn:
        assert await conn.ping(credentials=OPS) == pytest.approx(0.3)
        assert peer.log[-1].credentials == OPS


async def test_any_message():
    answer = schema.ReadEventCompleted(result=schema.ReadEventCompleted.ReadEventResult.NotFound)
    peer = Server(Command.READ_EVENT, answer)
    async with open_to(peer, ADMIN) as conn:
        request = messages.ReadEvent(event_stream_id="s", event_number=7)
        # Whatever its result says.
        reply = await conn.execute(request, credentials=OPS)
        assert reply.result == answer.result
        assert peer.last.event_number == 7
        assert peer.log[-1].credentials == OPS
        with pytest.raises(InvalidArgument, match="command"):
            await conn.execute(messages.ReadStreamEvents(event_stream_id="s"))


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "5.0"])
async def test_a_message_of_later_servers(conn):
    message = messages.FilteredReadAllEvents(filter=messages.Filter(data=["a"]))
    with pytest.raises(Unsupported, match="filtered reads and subscriptions") as caught:
        await conn.execute(message, command=Command.FILTERED_READ_ALL_EVENTS_FORWARD)
    assert caught.value.since == "20.6.0"


async def test_statistics_count():
    peer = Peer()
    async with open_to(peer) as conn:
        before = conn.statistics()
        await conn.ping()
        now = conn.statistics()
        assert (now.frames_sent - before.frames_sent, now.frames_received - before.frames_received) == (1, 1)
        assert (now.bytes_sent - before.bytes_sent, now.bytes_received - before.bytes_received) == (23, 22)


# --- writing


@pytest.mark.parametrize("events", [new_events(3), tuple(new_events(3)), iter(new_events(3))])
async def test_append_several(events):
    peer = Server(Command.WRITE_EVENTS, written(5, 7))
    async with open_to(peer) as conn:
        result = await conn.append("s", events, expected=4, require_master=False, credentials=OPS)
    assert (result.first, result.last) == (5, 7)
    assert [event.data for event in peer.last.events] == [b"0", b"1", b"2"]
    assert (peer.last.expected_version, peer.last.require_master) == (4, False)
    assert peer.log[-1].credentials == OPS


async def test_an_error_while_events_are_made_is_the_callers():
    def make():
        yield NewEvent("t")
        raise TypeError("mine")

    async with open_to(Peer()) as conn:
        with pytest.raises(TypeError, match="mine"):
            await conn.append("s", make())


@pytest.mark.parametrize("hard", [False, True])
async def test_delete(hard):
    answer = schema.DeleteStreamCompleted(result=Written.Success, commit_position=3, prepare_position=3)
    peer = Server(Command.DELETE_STREAM, answer)
    async with open_to(peer) as conn:
        result = await conn.delete_stream("s", expected=7, hard=hard, credentials=OPS)
    assert result == DeleteResult(Position(3, 3))
    sent = peer.last
    assert (sent.event_stream_id, sent.expected_version, sent.hard_delete, sent.require_master) == ("s", 7, hard, True)
    assert peer.log[-1].credentials == OPS


async def test_a_scavenge_that_takes_longer_than_a_call_may(nursery):
    """It has no attempt timeout, and the server goes on after the call has given up."""
    peer = Peer()
    settings = ANONYMOUS.replace(attempt_timeout=1, operation_timeout=20)
    async with open_to(peer, settings) as conn:
        call = Call(nursery, conn.scavenge)
        assert isinstance(await call.error(), OutcomeUnknown)
        assert trio.current_time() == pytest.approx(20)
    assert peer.commands() == [Command.SCAVENGE_DATABASE]


@pytest.mark.parametrize("version", ["22.10", "23.10"])
async def test_a_scavenge_without_the_right_to_it(version):
    """The server is silent. It would have answered at once if it had begun, so waiting longer is in vain."""
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings.replace(username="", password=""), connect=node.connect) as conn,
    ):
        with pytest.raises(OutcomeUnknown, match="do not answer users who may not scavenge"):
            await conn.scavenge()
        assert trio.current_time() < 8


# --- reading


@pytest.mark.parametrize(("number", "wanted"), [(3, 3), (START, 0), (END, -1)])
async def test_read_one(number, wanted):
    peer = Server(Command.READ_EVENT, event_read(3, b"hello"))
    async with open_to(peer) as conn:
        event = await conn.read_event("s", number, resolve_links=False, require_master=True, credentials=OPS)
    assert (event.number, event.data) == (3, b"hello")
    sent = peer.last
    assert (sent.event_stream_id, sent.event_number) == ("s", wanted)
    assert (sent.resolve_link_tos, sent.require_master) == (False, True)
    assert peer.log[-1].credentials == OPS


@pytest.mark.parametrize(
    ("options", "command", "start"),
    [
        ({}, Command.READ_STREAM_EVENTS_FORWARD, 0),
        ({"start": START}, Command.READ_STREAM_EVENTS_FORWARD, 0),
        ({"start": 5}, Command.READ_STREAM_EVENTS_FORWARD, 5),
        ({"backwards": True}, Command.READ_STREAM_EVENTS_BACKWARD, -1),
        ({"backwards": True, "start": END}, Command.READ_STREAM_EVENTS_BACKWARD, -1),
        ({"backwards": True, "start": START}, Command.READ_STREAM_EVENTS_BACKWARD, 0),
        ({"backwards": True, "start": 0}, Command.READ_STREAM_EVENTS_BACKWARD, 0),
    ],
)
async def test_where_reading_a_stream_begins(options, command, start):
    peer = Server(command, page([7], -1, end=True))
    async with open_to(peer) as conn:
        assert len(await collect(conn.read_stream("s", **options))) == 1
    assert (peer.last.event_stream_id, peer.last.from_event_number) == ("s", start)
    assert (peer.last.resolve_link_tos, peer.last.require_master) == (True, False)


async def test_options_of_reading_a_stream():
    peer = Server(Command.READ_STREAM_EVENTS_FORWARD, page([7], -1, end=True))
    async with open_to(peer) as conn:
        reader = conn.read_stream("s", resolve_links=False, require_master=True, page_size=3, credentials=OPS)
        await collect(reader)
    assert (peer.last.resolve_link_tos, peer.last.require_master, peer.last.max_count) == (False, True, 3)
    assert peer.log[-1].credentials == OPS


async def test_the_page_size_of_the_settings():
    peer = Server(Command.READ_STREAM_EVENTS_FORWARD, page([7], -1, end=True))
    async with open_to(peer, ANONYMOUS.replace(page_size=5)) as conn:
        await collect(conn.read_stream("s"))
    assert peer.last.max_count == 5


@pytest.mark.parametrize(
    ("options", "command", "start"),
    [
        ({}, Command.READ_ALL_EVENTS_FORWARD, 0),
        ({"start": START}, Command.READ_ALL_EVENTS_FORWARD, 0),
        ({"start": Position(5, 5)}, Command.READ_ALL_EVENTS_FORWARD, 5),
        ({"backwards": True}, Command.READ_ALL_EVENTS_BACKWARD, -1),
        ({"backwards": True, "start": END}, Command.READ_ALL_EVENTS_BACKWARD, -1),
        ({"backwards": True, "start": START}, Command.READ_ALL_EVENTS_BACKWARD, 0),
    ],
)
async def test_where_reading_the_log_begins(options, command, start):
    peer = Server(command, log_page([], max(start, 0), max(start, 0)))
    async with open_to(peer) as conn:
        assert await collect(conn.read_all(**options)) == []
    assert (peer.last.commit_position, peer.last.prepare_position) == (start, start)
    # With projections each event would come again through its links.
    assert (peer.last.resolve_link_tos, peer.last.require_master) == (False, False)


async def test_options_of_reading_the_log():
    peer = Server(Command.READ_ALL_EVENTS_FORWARD, log_page([], 0, 0))
    async with open_to(peer) as conn:
        await collect(conn.read_all(resolve_links=True, require_master=True, page_size=3, credentials=OPS))
    assert (peer.last.resolve_link_tos, peer.last.require_master, peer.last.max_count) == (True, True, 3)
    assert peer.log[-1].credentials == OPS


async def test_the_last_number():
    peer = Server(Command.READ_STREAM_EVENTS_BACKWARD, page([7], 6, last=7))
    async with open_to(peer) as conn:
        assert await conn.last_number("s", require_master=True, credentials=OPS) == 7
    sent = peer.last
    assert (sent.from_event_number, sent.max_count, sent.resolve_link_tos, sent.require_master) == (-1, 1, False, True)
    assert peer.log[-1].credentials == OPS


async def test_the_end_of_the_log():
    peer = Server(Command.READ_ALL_EVENTS_FORWARD, log_page([], 500, 500))
    async with open_to(peer) as conn:
        head = await conn.head(require_master=True, credentials=OPS)
    # It is inclusive, because the next event may be written exactly there.
    assert head == Position(500, 500, inclusive=True)
    assert (peer.last.commit_position, peer.last.max_count, peer.last.require_master) == (-1, 1, True)
    assert peer.log[-1].credentials == OPS


@pytest.mark.parametrize("settings", [ANONYMOUS, ADMIN])
async def test_every_verb_is_a_checkpoint(settings):
    """Also where the answer was there before anybody waited for it."""
    peer = Server(Command.READ_STREAM_EVENTS_BACKWARD, page([7], 6))
    async with open_to(peer, settings) as conn:
        for verb in (conn.ping, lambda: conn.last_number("s")):
            with trio.testing.assert_checkpoints():
                await verb()


# --- subscribing from the end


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
    """Entering requests the last event number, with the options of the subscription."""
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
    """A read at -1 returns the end of the log, and the first page begins there."""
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
