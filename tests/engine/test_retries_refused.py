"""Refused retries of writes whose first attempt may have been executed."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest
import trio

from tests.engine.scripting import NOT_READY, READ, SEARCH, SEARCH_DONE, WRITE, serve, start, stored
from tests.support.answers import NotHandled, Written, not_handled, not_written
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.kinds import EVENTS, KINDS, each, each_kind, of_kind, refusal, sample, send
from tests.support.lost import AT_ONCE, MUCH_LATER, asked, block_writer, lose, not_handled_by, open_over, settle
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
APPENDS = [kind for kind in WRITES if kind.command in {WRITE, Command.TRANSACTION_COMMIT}]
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


@pytest.fixture(params=["lost", "overdue", "commit timeout"])
def doubt(request):
    """The reason why the outcome of the first attempt is unknown."""
    return request.param


def refuse(peer, request, kind, answer):
    command, payload = answer if isinstance(answer, tuple) else (kind.command + 1, refusal(kind, answer))
    peer.send(command, request.correlation, payload)
    if command == Command.NOT_HANDLED and answer != NOT_READY:
        # The client then asks the node to pass it on.
        peer.always(kind.command, command, payload)


class Retry(NamedTuple):
    call: Call
    peer: Peer
    refuse: Callable


@pytest.fixture
async def write(kind, doubt, peer, nursery):
    """A write whose retry has arrived at the peer."""
    peers = (peer, Peer()) if doubt == "lost" else (peer,)
    last = serve(peers[-1], SEARCH)
    async with open_over(*peers) as conn:
        call, request = await send(nursery, conn, peer, kind)
        if doubt == "lost":
            peer.hang_up()
        elif doubt == "commit timeout":
            refuse(peer, request, kind, Written.CommitTimeout)
        yield Retry(call, last, partial(refuse, last, await last.receive(kind.command), kind))


async def assert_unknown(call, kind, cause):
    error = await call.error()
    assert isinstance(error, OutcomeUnknown)
    assert isinstance(error.__cause__, cause)
    assert kind.writes(error.event_ids)


@each_append
@pytest.mark.parametrize(("answer", "error"), REFUSALS)
async def test_refused_retry_of_an_append_raises_outcome_unknown(kind, write, answer, error):
    if error is WrongExpectedVersion:
        write.peer.always(SEARCH, Command.BAD_REQUEST, b"not now")
    write.refuse(answer)
    await assert_unknown(write.call, kind, error)


@each_append
async def test_wrong_version_stands_if_the_stream_has_passed_the_number(kind, write):
    """Without a number, an attempt may still be executed: NO_STREAM is true again after a soft delete."""
    write.peer.always(SEARCH, SEARCH_DONE, stored(range(5, -1, -1), end=True))
    write.refuse(Written.WrongExpectedVersion)
    is_protected = kind.resend is Resend.SAME_IDS
    assert type(await write.call.error()) is (WrongExpectedVersion if is_protected else OutcomeUnknown)
    # The write is not sent a third time.
    await settle()
    assert asked(write.peer)[-1].command == SEARCH


@each_append
async def test_wrong_version_is_unknown_if_the_stream_may_still_reach_it(kind, write):
    """The first attempt may still be queued in the server, after a write that brings the stream to that version."""
    write.refuse(Written.WrongExpectedVersion)
    await assert_unknown(write.call, kind, WrongExpectedVersion)
    await settle()
    assert asked(write.peer)[-1].command == SEARCH


@each_append
async def test_wrong_version_is_success_if_the_events_are_found(kind, write):
    write.peer.always(SEARCH, SEARCH_DONE, stored([6, 5, 4], [*new_events(1), *EVENTS[::-1]]))
    write.refuse(Written.WrongExpectedVersion)
    assert await write.call.value() == WriteResult(4, 5, None)


@each_delete
async def test_hard_delete_succeeds_if_its_retry_finds_the_tombstone(kind, write):
    write.refuse(Written.StreamDeleted)
    assert await write.call.value() == DeleteResult(None)


@each_delete
@pytest.mark.parametrize(
    ("answer", "error"), [case for case in REFUSALS if case[1] not in {StreamDeleted, WrongExpectedVersion}]
)
async def test_refused_retry_of_a_hard_delete_raises_outcome_unknown(kind, write, answer, error):
    write.refuse(answer)
    await assert_unknown(write.call, kind, error)


@each_delete
async def test_wrong_version_stands_for_a_hard_delete(kind, write):
    """The stream is not hard-deleted, so no attempt was executed."""
    # The peer leads, so it commits the empty append that checks its refusal.
    serve(write.peer, WRITE)
    write.refuse(Written.WrongExpectedVersion)
    assert isinstance(await write.call.error(), WrongExpectedVersion)


@each(Resend.SAME_IDS, Resend.LOOK_UP)
async def test_retry_that_is_never_handled_raises_outcome_unknown(kind, write):
    write.peer.always(kind.command, *NOT_READY)
    write.refuse(NOT_READY)
    await assert_unknown(write.call, kind, NotReady)


@each(Resend.SAME_IDS, Resend.LOOK_UP)
@pytest.mark.parametrize("when", ["waits", "was sent"])
async def test_closing_after_a_first_attempt_raises_outcome_unknown(kind, doubt, when, nursery):
    first = serve(Peer(), SEARCH)
    network = Network(first, serve(Peer(), SEARCH))
    settings = MUCH_LATER if when == "waits" else AT_ONCE
    async with open_connection(settings, connect=network.connect) as conn:
        call, request = await send(nursery, conn, first, kind)
        if doubt == "overdue":
            await trio.sleep(settings.attempt_timeout + 0.1)
        elif doubt == "commit timeout":
            first.reply(request, refusal(kind, Written.CommitTimeout))
            await settle()
        if when == "waits" or doubt == "lost":
            await lose(first)
    await assert_unknown(call, kind, ConnectionClosed)
    assert_nothing_left(conn)


@each_append
@pytest.mark.parametrize("turns", range(5))
async def test_closing_as_a_retry_is_refused_raises_outcome_unknown(kind, turns, nursery, peer):
    """The connection closes just before or after the refusal arrives, so no search is possible."""
    async with open_connection(AT_ONCE, connect=Network(peer, second := Peer()).connect) as conn:
        serve(second, SEARCH)
        call, _ = await send(nursery, conn, peer, kind)
        peer.hang_up()
        again = await second.receive(kind.command)
        second.reply(again, refusal(kind, Written.WrongExpectedVersion))
        del second.handlers[SEARCH]
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
    assert isinstance(await call.error(), OutcomeUnknown)
    assert_nothing_left(conn)


# --- first attempts that were not executed


@sample(WRITES)
@pytest.mark.parametrize(("answer", "error"), REFUSALS)
async def test_refusal_stands_if_no_attempt_was_executed(kind, answer, error, *, nursery, conn, peer, second):
    await block_writer(peer)
    call = await start(nursery, kind.verb, conn)
    await lose(peer)
    refuse(second, await second.receive(kind.command), kind, NOT_READY)
    refuse(second, await second.receive(kind.command), kind, answer)
    if kind.command == WRITE and kind.event_ids == () and error in {StreamDeleted, WrongExpectedVersion}:
        # Without events, STREAM_EXISTS was sent in place of ANY, so this refusal leads to a second step.
        refuse(second, await second.receive(kind.command), kind, answer)
    elif error is WrongExpectedVersion:
        # The peer leads, so it commits the empty append that checks its refusal.
        serve(second, WRITE)
    assert isinstance(await call.error(), error)


@each_kind
@pytest.mark.parametrize("lost", [False, True])
async def test_closing_after_not_handled_raises_connection_closed(kind, lost, nursery, peer):
    async with open_connection(MUCH_LATER, connect=peer.connect) as conn:
        call, request = await send(nursery, conn, peer, kind)
        not_handled_by(peer, request, NotHandled.NotReady)
        await settle()
        if lost:
            await lose(peer)
    assert isinstance(await call.error(), ConnectionClosed)
    assert len(of_kind(peer, kind)) == 1


async def test_answers_are_still_read_after_sending_fails(nursery, peer, second):
    serve(second, READ)
    async with open_over(peer, second) as conn:
        call, request = await send(nursery, conn, peer, APPENDS[0])
        peer.break_sending()
        read = Call(nursery, conn.read_event, "s", 0)
        await trio.sleep(0.1)
        peer.reply(request, not_written(Written.AccessDenied))
        peer.hang_up()
        assert isinstance(await call.error(), AccessDenied)
        assert (await read.value()).number == 7
    assert second.commands() == [READ]
