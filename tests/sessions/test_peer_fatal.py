"""A scripted server with faults that end the session."""

import struct

import pytest
import trio

from tests.sessions.scripted import (
    answer_read,
    answered,
    check_alive,
    cut,
    garbage,
    open_in_turn,
    raw,
    reply_to,
    stop_talking,
)
from tests.support.answers import log_page, written
from tests.support.kinds import NO_STREAM_YET, READ_BACKWARD
from tests.support.lost import answer_all
from tests.support.peer import Peer, encode
from trio_extreme import ConnectionLost, NewEvent, OutcomeUnknown, ProtocolError
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

# Invalid answers: the call raises, and is not retried.
INVALID = [
    pytest.param(garbage, "1 bytes", id="garbage payload"),
    pytest.param(answered(Command.PONG), "PONG came as the answer to", id="answer of the wrong type"),
    pytest.param(answered(0x99), "0x99 came as the answer to", id="unknown command"),
]
each_invalid = pytest.mark.parametrize(("reply", "text"), INVALID)

# These end the session, and pending requests are retried.
FATAL = [
    pytest.param(raw(bytes(4)), ProtocolError, "length 0", id="length 0"),
    pytest.param(raw(struct.pack("<i", 17)), ProtocolError, "length 17", id="length 17"),
    pytest.param(raw(struct.pack("<i", -1)), ProtocolError, "length -1", id="length -1"),
    pytest.param(raw(struct.pack("<i", 2**31 - 1) + bytes(18)), ProtocolError, "unasked", id="2 GB"),
    pytest.param(raw(b"HTTP/1.1 400 Bad Request\r\n\r\n"), ProtocolError, "max_frame_size", id="text"),
    pytest.param(cut, ConnectionLost, "the server closed it", id="cut frame"),
    pytest.param(stop_talking, ConnectionLost, "silent for 5 s", id="silence"),
    pytest.param(
        raw(encode(Command.BAD_REQUEST, NO_CORRELATION, b"Connection queue size is too large\r\n")),
        ConnectionLost,
        "the server says: Connection queue size is too large",
        id="bad request for all",
    ),
    pytest.param(
        raw(encode(Command.BAD_REQUEST, NO_CORRELATION, b"no\nERROR: a lie\x1b[31m")),
        ConnectionLost,
        r"the server says: no ERROR: a lie \[31m$",
        id="bad request for all that looks like a log",
    ),
]
each_fatal = pytest.mark.parametrize(("reply", "error", "text"), FATAL)


def scripted(command, reply):
    """Return a server that uses this reply for the command, and whose streams are empty."""
    peer = Peer()
    answer_all(peer, READ_BACKWARD, NO_STREAM_YET)
    reply_to(peer, command, reply)
    return peer


@each_invalid
async def test_an_invalid_answer_to_a_read_raises_protocol_error(reply, text, autojump_clock):
    good = Peer()
    async with open_in_turn(scripted(Command.READ_EVENT, reply), good) as conn:
        with trio.fail_after(1), pytest.raises(ProtocolError, match=text):
            await conn.read_event("s", 0)
        await check_alive(conn, good)
    assert good.commands() == [Command.READ_EVENT]


@each_invalid
async def test_an_invalid_answer_to_a_write_raises_outcome_unknown(reply, text, autojump_clock):
    """The next server could not say whether the write succeeded."""
    good, event = Peer(), NewEvent("t")
    async with open_in_turn(scripted(Command.WRITE_EVENTS, reply), good) as conn:
        with trio.fail_after(1), pytest.raises(OutcomeUnknown, match=text) as caught:
            await conn.append("s", event)
        assert caught.value.event_ids == (event.id,)
        assert isinstance(caught.value.__cause__, ProtocolError)
        await check_alive(conn, good)
    assert good.commands() == [Command.READ_EVENT]


@each_fatal
async def test_a_read_that_ends_one_session_is_retried(reply, error, text, autojump_clock):
    good = scripted(Command.READ_EVENT, answer_read)
    async with open_in_turn(scripted(Command.READ_EVENT, reply), good) as conn:
        assert (await conn.read_event("s", 7)).number == 7


@each_fatal
async def test_a_read_that_ends_two_sessions_fails(reply, error, text, autojump_clock):
    good = Peer()
    bad = [scripted(Command.READ_EVENT, reply) for _ in range(2)]
    async with open_in_turn(*bad, good) as conn:
        with trio.fail_after(20), pytest.raises(error, match=text):
            await conn.read_event("s", 0)
        await check_alive(conn, good)
    assert good.commands() == [Command.READ_EVENT]


@each_fatal
async def test_a_write_that_ends_two_sessions_raises_outcome_unknown(reply, error, text, autojump_clock):
    """The outcome is unknown, regardless of the cause."""
    good, event = Peer(), NewEvent("t")
    bad = [scripted(Command.WRITE_EVENTS, reply) for _ in range(2)]
    async with open_in_turn(*bad, good) as conn:
        with trio.fail_after(20), pytest.raises(OutcomeUnknown, match=text) as caught:
            await conn.append("s", event)
        assert caught.value.event_ids == (event.id,)
        assert isinstance(caught.value.__cause__, error)
        await check_alive(conn, good)
    assert good.commands() == [Command.READ_EVENT]


async def test_each_waiting_call_gets_its_own_error(autojump_clock):
    errors = []

    async def ask(conn):
        with pytest.raises(ProtocolError) as caught:
            await conn.read_event("s", 0)
        errors.append(caught.value)

    *bad, good = Peer(), Peer(), Peer()
    async with open_in_turn(*bad, good) as conn, trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(ask, conn)
        for peer in bad:
            for _ in range(5):
                await peer.receive(Command.READ_EVENT)
            peer.send_bytes(bytes(4))
    # Each caller needs its own error, because raising changes the traceback.
    assert len({id(error) for error in errors}) == 5


async def test_an_answer_before_garbage_counts(autojump_clock):
    """The answer counts even if the garbage arrives in the same chunk."""

    def answer_and_break(peer, request):
        peer.send_bytes(encode(Command.WRITE_EVENTS_COMPLETED, request.correlation, written(7, 7)) + bytes(4))

    good = Peer()
    async with open_in_turn(scripted(Command.WRITE_EVENTS, answer_and_break), good) as conn:
        assert (await conn.append("s", NewEvent("t"))).last == 7
        await check_alive(conn, good)


@pytest.mark.parametrize("backwards", [False, True])
async def test_a_page_without_progress_raises_protocol_error(*, backwards, autojump_clock):
    """Otherwise a reader would return the same events forever."""

    def same_page(peer, request):
        at, following = (51, 49) if backwards else (49, 51)
        peer.send(request.command + 1, request.correlation, log_page([50], at, following))

    command = Command.READ_ALL_EVENTS_BACKWARD if backwards else Command.READ_ALL_EVENTS_FORWARD
    good = Peer()
    async with open_in_turn(scripted(command, same_page), good) as conn:
        events = conn.read_all(backwards=backwards)
        assert (await anext(events)).position.commit == 50
        with pytest.raises(ProtocolError, match="so the read makes no progress"):
            await anext(events)
        await check_alive(conn, good)


async def test_a_page_with_too_many_events_raises_protocol_error(autojump_clock):
    """Events of two bytes, millions in one frame."""
    good = Peer()
    too_many = answered(0xB3, b"\x0a\x00" * 100_000)
    async with open_in_turn(scripted(Command.READ_STREAM_EVENTS_FORWARD, too_many), good) as conn:
        with pytest.raises(ProtocolError, match="a page of 100,000 events, but "):
            await anext(conn.read_stream("s"))
        await check_alive(conn, good)
