"""Searching a stream for the events of an append whose outcome is unknown.

The verdicts are tested in tests/engine/test_append_lookup.py.
"""

from typing import NamedTuple

import pytest
import trio

from tests.engine.scripting import SEARCH, SEARCH_DONE, WRITE, stored
from tests.support.answers import NotHandled, Read, not_handled, written
from tests.support.helpers import new_events
from tests.support.lost import AT_ONCE, open_over
from tests.support.peer import Call, Peer
from tests.support.serving import OPS
from trio_extreme import Connection, OutcomeUnknown, WriteResult
from trio_extreme.client.connection import open_engine
from trio_extreme.engine.engine import Engine
from trio_extreme.tcp.transport import TcpTransport
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


EVENTS = new_events(2)
TOO_LARGE = bytes(500_000)


class Unanswered(NamedTuple):
    conn: Connection
    call: Call
    #: The peer that gets the search.
    peer: Peer

    @property
    def page_sizes(self):
        return [request.message.max_count for request in self.peer.requests(SEARCH)]


@pytest.fixture(params=["lost", "overdue"])
async def append(request, nursery):
    """An append of two events that gets no answer, and must not be sent again."""
    peers = (Peer(),) if request.param == "overdue" else (Peer(), Peer())
    async with open_over(*peers, settings=AT_ONCE.replace(max_frame_size=len(TOO_LARGE))) as conn:
        call = Call(nursery, conn.append, "s", EVENTS, credentials=OPS)
        await peers[0].receive(WRITE)
        if request.param == "lost":
            peers[0].hang_up()
        yield Unanswered(conn, call, peers[-1])
        await conn.ping()
        assert conn.statistics().reconnects == len(peers) - 1
    assert sum(len(peer.requests(WRITE)) for peer in peers) == 1


# --- the search and its result


async def test_search_reads_growing_pages_from_the_master_with_the_credentials_of_the_append(append):
    for first, count, message in (
        (-1, 8, stored(range(99, 91, -1))),
        (91, 64, stored(range(91, 27, -1), EVENTS[::-1])),
    ):
        request = await append.peer.receive(SEARCH)
        assert request.message == schema.ReadStreamEvents(
            event_stream_id="s", from_event_number=first, max_count=count, resolve_link_tos=False, require_master=True
        )
        assert request.credentials == OPS
        append.peer.reply(request, message)
    assert await append.call.value() == WriteResult(90, 91, None)


async def test_search_shrinks_pages_that_are_too_large(append):
    for message in (TOO_LARGE, TOO_LARGE, stored([5], EVENTS[1:]), stored([4], EVENTS[:1])):
        append.peer.reply(await append.peer.receive(SEARCH), message)
    assert await append.call.value() == WriteResult(4, 5, None)
    assert append.page_sizes[:3] == [8, 2, 1]


NOW = 1_700_000_000.0


@pytest.mark.parametrize(("age", "is_retried"), [(301, True), (299, False)])
@pytest.mark.slow
async def test_much_older_event_proves_that_the_append_is_missing(age, is_retried, nursery, peer):
    """It must be five minutes older, because the server's clock may differ from ours."""
    last_event = stored([10], end=True)
    last_event.events[0].event.created_epoch = int((NOW + 1000 - age) * 1000)
    engine = Engine(AT_ONCE, peer.connect, TcpTransport(), now=lambda: NOW + trio.current_time())
    async with open_engine(engine) as conn:
        await trio.sleep(1000)
        append = Call(nursery, conn.append, "s", new_events(1))
        peer.always(SEARCH, SEARCH_DONE, last_event)
        await peer.receive(WRITE)
        if is_retried:
            again = await peer.receive(WRITE)
            peer.reply(again, written(11, 11))
            assert (await append.value()).first == 11
        else:
            assert isinstance(await append.error(), OutcomeUnknown)
            assert trio.current_time() == pytest.approx(1000 + AT_ONCE.attempt_timeout)


# --- inconclusive searches


INCONCLUSIVE = {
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


async def assert_unknown(append):
    error = await append.call.error()
    assert isinstance(error, OutcomeUnknown)
    assert error.event_ids == tuple(event.id for event in EVENTS)


@pytest.mark.parametrize("answer", INCONCLUSIVE.values(), ids=INCONCLUSIVE.keys())
async def test_inconclusive_answer_raises_outcome_unknown(answer, append):
    append.peer.always(SEARCH, *(answer if isinstance(answer, tuple) else (SEARCH_DONE, answer)))
    await assert_unknown(append)


async def test_search_gives_up_after_4096_events(append):
    last = 100_000
    for count in (8, 64, 512, 3512):
        append.peer.reply(await append.peer.receive(SEARCH), stored(range(last, last - count, -1)))
        last -= count
    await assert_unknown(append)
    assert append.page_sizes == [8, 64, 512, 3512]


async def test_search_gives_up_at_an_event_that_is_too_large(append):
    append.peer.always(SEARCH, SEARCH_DONE, TOO_LARGE)
    await assert_unknown(append)
    assert append.page_sizes == [8, 2, 1]
