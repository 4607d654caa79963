"""The methods of a connection: their arguments, their requests and their results."""

import asyncio
from inspect import isawaitable

import pytest
import trio
import trio.testing

from tests.support.answers import Written, event_read, log_page, page, written
from tests.support.helpers import new_events
from tests.support.lost import answer_all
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
    WriteResult,
    messages,
    open_admin,
    open_connection,
)
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


STREAM_FORWARD, STREAM_BACKWARD = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_BACKWARD
LOG_FORWARD, LOG_BACKWARD = Command.READ_ALL_EVENTS_FORWARD, Command.READ_ALL_EVENTS_BACKWARD
LAST_PAGE = page([7], -1, end=True, last=7)


async def exchange(command, answer, method, *args, **options):
    """Call a method as another user, with a server that gives this answer. Return its result and its request."""
    peer = Server(command, answer)
    async with open_to(peer, ADMIN.replace(page_size=5)) as conn:
        with trio.testing.assert_checkpoints():
            called = getattr(conn, method)(*args, **options, credentials=OPS)
            result = await called if isawaitable(called) else [event async for event in called]
    assert peer.log[-1].credentials == OPS
    return result, peer.last


async def test_repr_shows_only_the_address():
    async with open_to(Peer(), ADMIN.replace(host="db.example", port=1234, tls=False)) as conn:
        assert repr(conn) == "<Connection to db.example:1234>"


async def test_a_url_instead_of_settings():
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
def test_opening_under_asyncio_says_to_use_trio(open_it):
    async def main():
        async with open_it(ANONYMOUS):
            pytest.fail("it was opened")

    with pytest.raises(RuntimeError, match=r"start your program with trio\.run\(main\), not with asyncio\.run"):
        asyncio.run(main())


async def test_execute_returns_the_reply_even_if_it_is_a_failure():
    answer = schema.ReadEventCompleted(result=schema.ReadEventCompleted.ReadEventResult.NotFound)
    reply, sent = await exchange(Command.READ_EVENT, answer, "execute", messages.ReadEvent(event_number=7))
    assert (reply, sent.event_number) == (answer, 7)


async def test_ping_returns_the_round_trip_time(nursery):
    peer = Peer()

    async def late(request):
        await trio.sleep(0.3)
        peer.send(Command.PONG, request.correlation)

    peer.handlers[Command.PING] = lambda request: nursery.start_soon(late, request)
    async with open_to(peer) as conn:
        assert await conn.ping(credentials=OPS) == pytest.approx(0.3)
        assert peer.log[-1].credentials == OPS


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "5.0"])
async def test_execute_raises_unsupported_for_an_unknown_command(conn):
    message = messages.FilteredReadAllEvents(filter=messages.Filter(data=["a"]))
    with pytest.raises(Unsupported, match="filtered reads and subscriptions") as caught:
        await conn.execute(message, command=Command.FILTERED_READ_ALL_EVENTS_FORWARD)
    assert caught.value.since == "20.6.0"


async def test_statistics_count_frames_and_bytes():
    peer = Peer()
    async with open_to(peer) as conn:
        before = conn.statistics()
        with trio.testing.assert_checkpoints():
            await conn.ping()
        now = conn.statistics()
        assert (now.frames_sent - before.frames_sent, now.frames_received - before.frames_received) == (1, 1)
        assert (now.bytes_sent - before.bytes_sent, now.bytes_received - before.bytes_received) == (23, 22)


# --- writing


@pytest.mark.parametrize("events", [new_events(3), tuple(new_events(3)), iter(new_events(3))])
async def test_append_accepts_any_iterable(events):
    options = {"expected": 4, "require_master": False}
    result, sent = await exchange(Command.WRITE_EVENTS, written(5, 7), "append", "s", events, **options)
    assert result == WriteResult(5, 7, Position(9, 9))
    assert [event.data for event in sent.events] == [b"0", b"1", b"2"]
    assert (sent.expected_version, sent.require_master) == (4, False)


@pytest.mark.parametrize("hard", [False, True])
async def test_delete_stream_sends_its_options(hard):
    answer = schema.DeleteStreamCompleted(result=Written.Success, commit_position=3, prepare_position=3)
    result, sent = await exchange(Command.DELETE_STREAM, answer, "delete_stream", "s", expected=7, hard=hard)
    assert result == DeleteResult(Position(3, 3))
    assert sent == schema.DeleteStream(event_stream_id="s", expected_version=7, hard_delete=hard, require_master=True)


async def test_an_error_of_the_events_iterator_propagates():
    def make():
        yield NewEvent("t")
        raise TypeError("mine")

    async with open_to(Peer()) as conn:
        with pytest.raises(TypeError, match="mine"):
            await conn.append("s", make())


async def test_a_slow_scavenge_raises_outcome_unknown_at_the_deadline(nursery):
    """It has no attempt timeout, and the server goes on after the call has given up."""
    peer = Peer()
    settings = ANONYMOUS.replace(attempt_timeout=1, operation_timeout=20)
    async with open_to(peer, settings) as conn:
        call = Call(nursery, conn.scavenge)
        assert isinstance(await call.error(), OutcomeUnknown)
        assert trio.current_time() == pytest.approx(20)
    assert peer.commands() == [Command.SCAVENGE_DATABASE]


@pytest.mark.parametrize("version", ["22.10", "23.10"])
async def test_an_ignored_scavenge_raises_outcome_unknown_early(node):
    """The server is silent. It answers at once if it starts a scavenge, so the client waits for one attempt only."""
    async with open_connection(node.settings.replace(username="", password=""), connect=node.connect) as conn:
        with pytest.raises(OutcomeUnknown, match="do not answer users who may not scavenge"):
            await conn.scavenge()
        assert trio.current_time() < 8


# --- reading


@pytest.mark.parametrize(("number", "wanted"), [(3, 3), (START, 0), (END, -1)])
async def test_read_event_sends_its_options(number, wanted):
    options = {"resolve_links": False, "require_master": True}
    event, sent = await exchange(Command.READ_EVENT, event_read(3, b"hello"), "read_event", "s", number, **options)
    assert (event.number, event.data) == (3, b"hello")
    assert (sent.event_stream_id, sent.event_number) == ("s", wanted)
    assert (sent.resolve_link_tos, sent.require_master) == (False, True)


FORWARD_STARTS = [(False, None, 0), (False, START, 0), (False, 5, 5)]
BACKWARD_STARTS = [(True, None, -1), (True, END, -1), (True, START, 0), (True, 0, 0)]
each_start = pytest.mark.parametrize(("backwards", "start", "wanted"), FORWARD_STARTS + BACKWARD_STARTS)


@each_start
async def test_the_first_request_of_read_stream(backwards, start, wanted):
    command = STREAM_BACKWARD if backwards else STREAM_FORWARD
    events, sent = await exchange(command, LAST_PAGE, "read_stream", "s", backwards=backwards, start=start)
    assert (len(events), sent.event_stream_id, sent.from_event_number) == (1, "s", wanted)
    assert (sent.resolve_link_tos, sent.require_master, sent.max_count) == (True, False, 5)


@each_start
async def test_the_first_request_of_read_all(backwards, start, wanted):
    command, answer = LOG_BACKWARD if backwards else LOG_FORWARD, log_page([], max(wanted, 0), max(wanted, 0))
    start = Position(start, start) if isinstance(start, int) else start
    events, sent = await exchange(command, answer, "read_all", backwards=backwards, start=start)
    assert (events, sent.commit_position, sent.prepare_position) == ([], wanted, wanted)
    # With projections each event would come again through its links.
    assert (sent.resolve_link_tos, sent.require_master) == (False, False)


async def test_readers_send_their_options():
    options = {"require_master": True, "page_size": 3}
    _, sent = await exchange(STREAM_FORWARD, LAST_PAGE, "read_stream", "s", resolve_links=False, **options)
    assert (sent.resolve_link_tos, sent.require_master, sent.max_count) == (False, True, 3)
    _, sent = await exchange(LOG_FORWARD, log_page([], 0, 0), "read_all", resolve_links=True, **options)
    assert (sent.resolve_link_tos, sent.require_master, sent.max_count) == (True, True, 3)


async def test_last_number_reads_one_event():
    number, sent = await exchange(STREAM_BACKWARD, LAST_PAGE, "last_number", "s", require_master=True)
    assert number == 7
    assert (sent.from_event_number, sent.max_count, sent.resolve_link_tos, sent.require_master) == (-1, 1, False, True)


async def test_head_is_inclusive_because_the_next_event_may_be_there():
    head, sent = await exchange(LOG_FORWARD, log_page([], 500, 500), "head", require_master=True)
    assert head == Position(500, 500, inclusive=True)
    assert (sent.commit_position, sent.max_count, sent.require_master) == (-1, 1, True)


# --- subscribing from the end


@pytest.mark.parametrize(
    ("end", "wanted"),
    [
        (page([7], 6, last=7), 8),
        (schema.ReadStreamEventsCompleted(result=1, last_event_number=-1), 0),
        # A soft-deleted stream continues its numbering.
        (schema.ReadStreamEventsCompleted(result=1, last_event_number=7), 8),
    ],
)
async def test_subscribe_from_the_end_starts_after_the_last_event(end, wanted):
    """Entering requests the last event number, with the options of the subscription."""
    peer = Server(STREAM_BACKWARD, end)
    answer_all(peer, STREAM_FORWARD, (STREAM_FORWARD + 1, page([9], 10)))
    async with open_to(peer) as conn, conn.subscribe("s", start=END, require_master=True, credentials=OPS) as events:
        await anext(events)
    last, first, *_ = [request for request in peer.log if request.command in (STREAM_BACKWARD, STREAM_FORWARD)]
    assert (last.message.from_event_number, last.message.max_count, last.message.require_master) == (-1, 1, True)
    assert (last.credentials, first.message.from_event_number) == (OPS, wanted)


async def test_subscribe_all_from_the_end_starts_at_the_head():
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
