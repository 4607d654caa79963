"""Refused retries of writes whose first attempt may have been executed."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.answers import NotHandled, Written, event_read, not_handled, not_written, page
from tests.support.helpers import assert_nothing_left
from tests.support.kinds import (
    EVENTS,
    KINDS,
    NO_STREAM_YET,
    READ_BACKWARD,
    each,
    each_kind,
    of_kind,
    refusing,
    sample,
    send,
)
from tests.support.lost import (
    AT_ONCE,
    MUCH_LATER,
    answer_all,
    asked,
    block_writer,
    lose,
    not_handled_by,
    open_over,
    settle,
)
from tests.support.peer import Call, Network, Peer
from trio_extreme import (
    AccessDenied,
    BadRequest,
    ConnectionClosed,
    DeleteResult,
    NotAuthenticated,
    NotMaster,
    NotReady,
    OutcomeUnknown,
    StreamDeleted,
    WriteResult,
    WrongExpectedVersion,
    open_connection,
)
from trio_extreme.operations.resending import Resend
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

WRITES = [kind for kind in KINDS if kind.resend in {Resend.SAME_IDS, Resend.LOOK_UP}]
APPENDS = [kind for kind in WRITES if kind.command in {Command.WRITE_EVENTS, Command.TRANSACTION_COMMIT}]
"""This includes commits."""
DELETES = [kind for kind in WRITES if kind.command == Command.DELETE_STREAM]
each_append = sample([kind for kind in APPENDS if kind.event_ids])
each_delete = sample(DELETES)

REFUSALS = [
    (Written.StreamDeleted, StreamDeleted),
    (Written.AccessDenied, AccessDenied),
    (Written.WrongExpectedVersion, WrongExpectedVersion),
    ((Command.NOT_HANDLED, not_handled(NotHandled.NotMaster)), NotMaster),
    ((Command.NOT_HANDLED, not_handled(NotHandled.IsReadOnly)), NotMaster),
    ((Command.BAD_REQUEST, b"what?"), BadRequest),
    ((Command.NOT_AUTHENTICATED, b"who?"), NotAuthenticated),
]

each_refusal = pytest.mark.parametrize(("answer", "error"), REFUSALS, ids=lambda value: getattr(value, "__name__", ""))

each_doubt = pytest.mark.parametrize("doubt", ["lost", "overdue", "not agreed"])


SMALL = AT_ONCE.replace(max_frame_size=10_000)


class Resent:
    """A write that was sent once, may have been executed, and has been sent again."""

    def __init__(self, call, peer, request):
        self.call = call
        self.peer = peer
        self._request = request

    def answer(self, kind, answer):
        command, payload = answer if isinstance(answer, tuple) else refusing(kind, answer)
        self.peer.send(command, self._request.correlation, payload)


@asynccontextmanager
async def resent(kind, doubt, nursery):
    """Retry a write after a lost session, a missing answer or a CommitTimeout."""
    peer = Peer()
    peers = (peer, Peer()) if doubt == "lost" else (peer,)
    answer_all(peers[-1], READ_BACKWARD, NO_STREAM_YET)
    async with open_over(*peers, settings=SMALL) as conn:
        call, request = await send(nursery, conn, peer, kind)
        if doubt == "lost":
            peer.hang_up()
        elif doubt == "not agreed":
            command, payload = refusing(kind, Written.CommitTimeout)
            peer.send(command, request.correlation, payload)
        yield Resent(call, peers[-1], await peers[-1].receive(kind.command))


@each_doubt
@each_append
@each_refusal
async def test_an_append_that_is_refused_when_sent_again(kind, doubt, answer, error, nursery):
    """Whatever the server says now, the first attempt may have been executed before."""
    async with resent(kind, doubt, nursery) as write:
        answer_all(write.peer, READ_BACKWARD, (Command.BAD_REQUEST, b"not now"))
        write.answer(kind, answer)
        unknown = await write.call.error()
        assert isinstance(unknown, OutcomeUnknown)
        assert isinstance(unknown.__cause__, error)
        assert kind.writes(unknown.event_ids)


@each_doubt
@each_append
async def test_a_wrong_version_and_the_events_are_not_there(kind, doubt, nursery):
    """No attempt was executed. None can be, where the stream is beyond the number: then it is the truth.

    Without a number one may be: NO_STREAM is right again once the stream is deleted softly.
    """
    async with resent(kind, doubt, nursery) as write:
        others = page(range(5, -1, -1), -1, end=True, last=5)
        for event in others.events:
            event.event.event_id = bytes([event.event.event_number + 100]) * 16
        answer_all(write.peer, READ_BACKWARD, (READ_BACKWARD + 1, others))
        write.answer(kind, Written.WrongExpectedVersion)
        is_protected = kind.name.endswith("at a number")
        assert type(await write.call.error()) is (WrongExpectedVersion if is_protected else OutcomeUnknown)
    # The write is not sent a third time.
    assert asked(write.peer)[-1].command == READ_BACKWARD


@each_doubt
@each_append
async def test_a_wrong_version_that_may_come_yet(kind, doubt, nursery):
    """The first attempt may still be queued in the server, after a write that brings the stream to that version."""
    async with resent(kind, doubt, nursery) as write:
        write.answer(kind, Written.WrongExpectedVersion)
        unknown = await write.call.error()
        assert isinstance(unknown, OutcomeUnknown)
        assert isinstance(unknown.__cause__, WrongExpectedVersion)
    assert asked(write.peer)[-1].command == READ_BACKWARD


@each_doubt
@each_append
async def test_a_wrong_version_and_the_events_are_there(kind, doubt, nursery):
    """The first attempt was executed, which made the expected version wrong."""
    async with resent(kind, doubt, nursery) as write:
        stored = page([8, 7, 6], 5, last=8)
        for event, new in zip(reversed(stored.events[1:]), EVENTS, strict=True):
            event.event.event_id = new.id_bytes
        answer_all(write.peer, READ_BACKWARD, (READ_BACKWARD + 1, stored))
        write.answer(kind, Written.WrongExpectedVersion)
        assert await write.call.value() == WriteResult(6, 7, None)


@each_doubt
@each_delete
async def test_a_hard_delete_that_finds_its_own_tombstone(kind, doubt, nursery):
    """The delete succeeds, but its position is unknown."""
    async with resent(kind, doubt, nursery) as write:
        write.answer(kind, Written.StreamDeleted)
        assert await write.call.value() == DeleteResult(None)


@each_doubt
@each_delete
@pytest.mark.parametrize(
    ("answer", "error"), [case for case in REFUSALS if case[1] not in {StreamDeleted, WrongExpectedVersion}]
)
async def test_a_hard_delete_that_is_refused_when_sent_again(kind, doubt, answer, error, nursery):
    async with resent(kind, doubt, nursery) as write:
        write.answer(kind, answer)
        unknown = await write.call.error()
        assert isinstance(unknown, OutcomeUnknown)
        assert isinstance(unknown.__cause__, error)


@each_doubt
@each_delete
async def test_a_hard_delete_that_finds_a_wrong_version(kind, doubt, nursery):
    """It is that of a stream that is not hard-deleted: no attempt was executed."""
    async with resent(kind, doubt, nursery) as write:
        write.answer(kind, Written.WrongExpectedVersion)
        assert isinstance(await write.call.error(), WrongExpectedVersion)


@each_doubt
@each(Resend.SAME_IDS, Resend.LOOK_UP)
async def test_a_second_attempt_that_never_gets_through(kind, doubt, nursery):
    """NotReady until the deadline proves nothing about the first attempt."""
    async with resent(kind, doubt, nursery) as write:
        answer_all(write.peer, kind.command, (Command.NOT_HANDLED, not_handled(NotHandled.NotReady)))
        write.answer(kind, (Command.NOT_HANDLED, not_handled(NotHandled.NotReady)))
        unknown = await write.call.error()
        assert isinstance(unknown, OutcomeUnknown)
        assert isinstance(unknown.__cause__, NotReady)


@each_doubt
@each(Resend.SAME_IDS, Resend.LOOK_UP)
@pytest.mark.parametrize("when", ["waits", "was sent"])
async def test_the_block_is_left_after_a_first_attempt(kind, doubt, when, nursery):
    first, second = Peer(), Peer()
    network = Network(first, second)
    for peer in (first, second):
        answer_all(peer, READ_BACKWARD, NO_STREAM_YET)
    settings = MUCH_LATER if when == "waits" else AT_ONCE
    async with open_connection(settings, connect=network.connect) as conn:
        call, request = await send(nursery, conn, first, kind)
        if doubt == "overdue":
            await trio.sleep(settings.attempt_timeout + 0.1)
        elif doubt == "not agreed":
            command, payload = refusing(kind, Written.CommitTimeout)
            first.send(command, request.correlation, payload)
            await settle()
        if when == "waits" or doubt == "lost":
            await lose(first)
    error = await call.error()
    assert isinstance(error, OutcomeUnknown)
    assert isinstance(error.__cause__, ConnectionClosed)
    assert kind.writes(error.event_ids)
    assert_nothing_left(conn)


@each_append
@pytest.mark.parametrize("turns", range(5))
async def test_the_block_is_left_when_a_refusal_comes(kind, turns, nursery):
    """The connection closes just before or after the refusal arrives, so no search is possible."""
    peer = Peer()
    async with open_connection(AT_ONCE, connect=Network(peer, second := Peer()).connect) as conn:
        answer_all(second, READ_BACKWARD, NO_STREAM_YET)
        call, _ = await send(nursery, conn, peer, kind)
        peer.hang_up()
        again = await second.receive(kind.command)
        command, payload = refusing(kind, Written.WrongExpectedVersion)
        second.send(command, again.correlation, payload)
        del second.handlers[READ_BACKWARD]
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
    assert isinstance(await call.error(), OutcomeUnknown)
    assert_nothing_left(conn)


# --- first attempts that were not executed


@sample([*APPENDS, *DELETES])
@pytest.mark.parametrize(("answer", "error"), REFUSALS)
async def test_the_first_attempt_was_not_handled(kind, answer, error, nursery):
    """It was turned away for certain, and the second too."""
    async with open_over(peer := Peer()) as conn:
        call, request = await send(nursery, conn, peer, kind)
        not_handled_by(peer, request, NotHandled.NotReady)
        Resent(call, peer, await peer.receive(kind.command)).answer(kind, answer)
        assert isinstance(await call.error(), error)


@sample([*APPENDS, *DELETES])
@pytest.mark.parametrize(("answer", "error"), REFUSALS)
async def test_the_first_attempt_was_not_sent(kind, answer, error, nursery):
    peer, second = Peer(), Peer()
    async with open_over(peer, second) as conn:
        await block_writer(peer)
        call = Call(nursery, kind.verb, conn)
        await lose(peer)
        Resent(call, second, await second.receive(kind.command)).answer(kind, answer)
        assert isinstance(await call.error(), error)


@each_kind
async def test_not_ready_until_the_deadline(kind, nursery):
    """No attempt was executed, so there is nothing unknown about it."""
    peer = Peer()
    async with open_over(peer, settings=AT_ONCE.replace(operation_timeout=2)) as conn:
        answer_all(peer, kind.command, (Command.NOT_HANDLED, not_handled(NotHandled.NotReady)))
        with pytest.raises(NotReady):
            await kind.verb(conn)
        assert 1.5 <= trio.current_time() <= 2


@each_kind
@pytest.mark.parametrize("lost", [False, True])
async def test_the_block_is_left_after_it_was_not_handled(kind, lost, nursery):
    peer = Peer()
    async with open_connection(MUCH_LATER, connect=peer.connect) as conn:
        call, request = await send(nursery, conn, peer, kind)
        not_handled_by(peer, request, NotHandled.NotReady)
        await settle()
        if lost:
            await lose(peer)
    assert isinstance(await call.error(), ConnectionClosed)
    assert len(of_kind(peer, kind)) == 1


async def test_the_last_answer_before_the_end_counts(nursery):
    """Sending fails, but answers that the peer has already sent are still read."""
    peer, second = Peer(), Peer()
    answer_all(second, Command.READ_EVENT, (Command.READ_EVENT_COMPLETED, event_read(7)))
    async with open_over(peer, second) as conn:
        call, request = await send(nursery, conn, peer, APPENDS[0])
        peer.break_sending()
        read = Call(nursery, conn.read_event, "s", 0)
        await trio.sleep(0.1)
        peer.send(Command.WRITE_EVENTS_COMPLETED, request.correlation, not_written(Written.AccessDenied))
        peer.hang_up()
        assert isinstance(await call.error(), AccessDenied)
        assert (await read.value()).number == 7
    assert second.commands() == [Command.READ_EVENT]
