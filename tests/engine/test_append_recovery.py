"""Searching a stream for the events of an append whose outcome is unknown.

The verdicts are tested in tests/operations/test_append_lookup.py.
"""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.answers import NotHandled, Read, not_handled, page, written
from tests.support.helpers import new_events
from tests.support.kinds import NO_STREAM_YET, READ_BACKWARD
from tests.support.lost import AT_ONCE, answer_all, asked, open_over
from tests.support.peer import Call, Peer
from trio_extreme import (
    Credentials,
    OutcomeUnknown,
    WriteResult,
)
from trio_extreme.client.connection import open_engine
from trio_extreme.engine.engine import Engine
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

PAGE_DONE = READ_BACKWARD + 1
WRITE_DONE = Command.WRITE_EVENTS_COMPLETED
OPS = Credentials("ops", "secret")


def stored(numbers, ours=None, *, end=False, last=None):
    """Return a backward page with these numbers. `ours` has our events by number."""
    numbers = list(numbers)
    message = page(numbers, numbers[-1] - 1, end=end, last=numbers[0] if last is None else last)
    for number, found in zip(numbers, message.events, strict=True):
        new = ours.get(number) if ours else None
        found.event.event_id = new.id_bytes if new is not None else b"somebody else's "
    return message


class Doubtful:
    """An append that got no answer, and the peer on which its events are searched for."""

    def __init__(self, conn, peer, call, first, events):
        self.conn = conn
        self.peer = peer
        self.call = call
        self.first = first
        self.events = events

    @property
    def pages(self):
        """How many events were asked for each time."""
        messages = [request.message for request in asked(self.peer) if request.command == READ_BACKWARD]
        return [message.max_count for message in messages]

    @property
    def again(self):
        """The appends that were sent after the first one."""
        appends = [request for request in asked(self.peer) if request.command == Command.WRITE_EVENTS]
        return [request for request in appends if request.correlation != self.first.correlation]


@asynccontextmanager
async def doubtful(how, nursery, settings=AT_ONCE, **options):
    """Append two events without an answer, because the attempt times out or the session is lost."""
    peers = (Peer(),) if how == "overdue" else (Peer(), Peer())
    events = new_events(2)
    async with open_over(*peers, settings=settings) as conn:
        call = Call(nursery, conn.append, "s", events, **options)
        first = await peers[0].receive(Command.WRITE_EVENTS)
        if how == "lost":
            peers[0].hang_up()
        yield Doubtful(conn, peers[-1], call, first, events)


each_doubt = pytest.mark.parametrize("how", ["lost", "overdue"])


# --- the search and its result


@each_doubt
async def test_what_is_asked_for(how, nursery):
    """The search reads backwards on the master, with the append's credentials, and resolves no links."""
    async with doubtful(how, nursery, credentials=OPS) as append:
        request = await append.peer.receive(READ_BACKWARD)
        assert request.message == schema.ReadStreamEvents(
            event_stream_id="s", from_event_number=-1, max_count=8, resolve_link_tos=False, require_master=True
        )
        assert request.credentials == OPS
        append.peer.send(*as_answer(request, NO_STREAM_YET[1]))
        again = await append.peer.receive(Command.WRITE_EVENTS)
        append.peer.send(WRITE_DONE, again.correlation, written(4, 5))
        await append.call.value()


def as_answer(request, message):
    return request.command + 1, request.correlation, message


async def test_it_goes_on_where_a_page_ended(nursery):
    """Pages grow if the events are small."""
    async with doubtful("lost", nursery) as append:
        first, second = append.events
        append.peer.send(*as_answer(await append.peer.receive(READ_BACKWARD), stored(range(999, 991, -1))))
        request = await append.peer.receive(READ_BACKWARD)
        message = request.message
        assert (message.from_event_number, message.max_count) == (991, 64)
        assert message.require_master
        append.peer.send(*as_answer(request, stored(range(991, 927, -1), {991: second, 990: first})))
        assert await append.call.value() == WriteResult(990, 991, None)


NOW = 1_700_000_000.0


@pytest.mark.parametrize(("age", "sure"), [(301, True), (299, False)])
async def test_an_event_older_than_the_call(age, sure, nursery):
    """It must be five minutes older, because the server's clock may differ from ours."""
    peer = Peer()
    engine = Engine(AT_ONCE, peer.connect, now=lambda: NOW + trio.current_time())
    async with open_engine(engine) as conn:
        await trio.sleep(1000)
        append = Call(nursery, conn.append, "s", new_events(1))
        answer_all(peer, READ_BACKWARD, (PAGE_DONE, written_at(NOW + 1000 - age)))
        await peer.receive(Command.WRITE_EVENTS)
        if sure:
            again = await peer.receive(Command.WRITE_EVENTS)
            peer.send(WRITE_DONE, again.correlation, written(11, 11))
            assert (await append.value()).first == 11
        else:
            assert isinstance(await append.error(), OutcomeUnknown)
            assert trio.current_time() == pytest.approx(1000 + AT_ONCE.attempt_timeout)


def written_at(seconds):
    """A page of the last event of a long stream."""
    message = stored([10], end=True)
    message.events[0].event.created_epoch = int(seconds * 1000)
    return message


# --- inconclusive searches


UNSURE = {
    "not the master": (Command.NOT_HANDLED, not_handled(NotHandled.NotMaster)),
    "access denied": schema.ReadStreamEventsCompleted(result=Read.AccessDenied),
    "an error": schema.ReadStreamEventsCompleted(result=Read.Error, error="no"),
    "hard-deleted": schema.ReadStreamEventsCompleted(result=Read.StreamDeleted),
    "soft-deleted": schema.ReadStreamEventsCompleted(result=Read.NoStream, last_event_number=7),
    "a server that does not say": schema.ReadStreamEventsCompleted(result=Read.NoStream),
    "bad request": (Command.BAD_REQUEST, b"what?"),
    "not authenticated": (Command.NOT_AUTHENTICATED, b"who?"),
    "cut short": stored([8, 7], end=True),
    "an event missing on the way": stored([8, 7, 5, 4, 3, 2, 1, 0], end=True),
    "the last event missing": stored([7, 6, 5, 4, 3, 2, 1, 0], last=8, end=True),
}


@each_doubt
@pytest.mark.parametrize("answer", UNSURE)
async def test_not_sure(how, answer, nursery):
    async with doubtful(how, nursery) as append:
        message = UNSURE[answer]
        answer_all(append.peer, READ_BACKWARD, message if isinstance(message, tuple) else (PAGE_DONE, message))
        await check_unknown(append)
        # The connection goes on: nothing was wrong with it.
        await append.conn.ping()
        assert append.conn.statistics().reconnects == (how == "lost")


async def check_unknown(append):
    error = await append.call.error()
    assert isinstance(error, OutcomeUnknown)
    assert error.event_ids == tuple(event.id for event in append.events)
    assert append.again == []


@each_doubt
async def test_too_many_events_to_look_through(how, nursery):
    async with doubtful(how, nursery) as append:
        append.peer.handlers[READ_BACKWARD] = lambda request: answer_page(append.peer, request)
        await check_unknown(append)
        assert append.pages == [8, 64, 512, 3512]


def answer_page(peer, request, size=0):
    """Answer with a full page of an endless stream."""
    message = request.message
    first = 100_000 if message.from_event_number == -1 else message.from_event_number
    answer = stored(range(first, first - message.max_count, -1))
    for found in answer.events:
        found.event.data = bytes(size)
    peer.send(*as_answer(request, answer))


@each_doubt
async def test_a_page_that_is_too_large(how, nursery):
    """A smaller one may be had."""
    settings = AT_ONCE.replace(max_frame_size=2000)
    async with doubtful(how, nursery, settings) as append:
        append.peer.handlers[READ_BACKWARD] = lambda request: answer_page(append.peer, request, 900)
        first, second = append.events
        for count in (8, 2):
            request = await take(append, count)
            append.peer.send(*as_answer(request, b"x" * 3000))
        request = await take(append, 1)
        append.peer.send(*as_answer(request, stored([5], {5: second})))
        request = await append.peer.receive(READ_BACKWARD)
        append.peer.send(*as_answer(request, stored([4], {4: first})))
        assert await append.call.value() == WriteResult(4, 5, None)


async def take(append, count):
    append.peer.handlers.pop(READ_BACKWARD, None)
    request = await append.peer.receive(READ_BACKWARD)
    assert request.message.max_count == count
    return request


@each_doubt
async def test_an_event_that_is_too_large(how, nursery):
    async with doubtful(how, nursery, AT_ONCE.replace(max_frame_size=2000)) as append:
        answer_all(append.peer, READ_BACKWARD, (PAGE_DONE, b"x" * 3000))
        await check_unknown(append)
        assert append.pages == [8, 2, 1]
