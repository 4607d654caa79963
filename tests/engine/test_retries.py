"""Retries within a session: after NotHandled, a server's timeout, or no answer."""

from traceback import format_exception

import pytest
import trio

from tests.support.answers import NotHandled, Written, event_read, not_handled, written
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.kinds import (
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
from tests.support.lost import AT_ONCE, answer_all, asked, block_writer, not_handled_by, open_over, settle
from tests.support.peer import ANONYMOUS, Call, Peer, open_to
from trio_extreme import ConnectionClosed, NotReady, OperationTimedOut, OutcomeUnknown, open_connection
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.operations.resending import Resend
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

READ_DONE = Command.READ_EVENT_COMPLETED
WRITE_DONE = Command.WRITE_EVENTS_COMPLETED
ATTEMPT = AT_ONCE.attempt_timeout

WRITES = [
    kind for kind in KINDS if kind.command in {Command.WRITE_EVENTS, Command.DELETE_STREAM, Command.TRANSACTION_COMMIT}
]
AGREEING = [kind for kind in WRITES if not kind.name.startswith("execute")]
"""The calls that interpret the result. `execute` returns it unchanged."""

each_disagreement = pytest.mark.parametrize(
    "result", [Written.PrepareTimeout, Written.CommitTimeout, Written.ForwardTimeout]
)


# --- not handled


@each_kind
async def test_what_was_not_handled_is_sent_again(kind, nursery):
    peer = Peer()
    async with open_over(peer) as conn:
        call, request = await send(nursery, conn, peer, kind)
        for reason in (NotHandled.NotReady, NotHandled.TooBusy):
            not_handled_by(peer, request, reason)
            request = await peer.receive(kind.command)
        assert trio.current_time() == pytest.approx(2 * RETRY_DELAY)
        peer.send(kind.answer[0], request.correlation, kind.answer[1])
        await call.value()
        requests = of_kind(peer, kind)
        assert len({request.correlation for request in requests}) == len(requests) == 3
        assert len({request.payload for request in requests}) == 1


async def test_not_ready_until_the_deadline():
    peer = Peer()
    answer_all(peer, Command.READ_EVENT, (Command.NOT_HANDLED, not_handled(NotHandled.NotReady)))
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=2)) as conn:
        with pytest.raises(NotReady) as info:
            await conn.read_event("s", 0)
        assert 1.5 <= trio.current_time() <= 2
    # The internal exception must not show in tracebacks.
    assert "RetryLater" not in "".join(format_exception(info.value))


# --- servers that did not agree in time: it may have happened


@each_disagreement
@sample(AGREEING)
async def test_servers_that_did_not_agree_in_time(kind, result, nursery):
    peer = Peer()
    answer_all(peer, READ_BACKWARD, NO_STREAM_YET)
    async with open_over(peer) as conn:
        call, request = await send(nursery, conn, peer, kind)
        command, answer = refusing(kind, result)
        peer.send(command, request.correlation, answer)
        if kind.resend is Resend.NEVER:
            assert isinstance(await call.error(), OutcomeUnknown)
            assert trio.current_time() == 0
        else:
            again = await peer.receive(kind.command)
            assert trio.current_time() == pytest.approx(RETRY_DELAY)
            assert again.payload == request.payload
            peer.send(kind.answer[0], again.correlation, kind.answer[1])
            await call.value()
    looks = [READ_BACKWARD] if kind.resend is Resend.LOOK_UP else []
    again_too = [] if kind.resend is Resend.NEVER else [kind.command]
    assert peer.commands() == [kind.command, *looks, *again_too]


@each(Resend.SAME_IDS, Resend.LOOK_UP)
async def test_servers_that_never_agree(kind):
    """The outcome is still unknown at the deadline."""
    peer = Peer()
    answer_all(peer, READ_BACKWARD, NO_STREAM_YET)
    answer_all(peer, kind.command, refusing(kind, Written.CommitTimeout))
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=2)) as conn:
        with pytest.raises(OutcomeUnknown) as info:
            await kind.verb(conn)
        assert kind.writes(info.value.event_ids)
        assert len(of_kind(peer, kind)) > 5


# --- no answer within attempt_timeout


@each(Resend.AGAIN, Resend.AS_ONCE, Resend.SAME_IDS)
async def test_no_answer_to_an_attempt_and_one_to_the_next(kind, nursery):
    peer = Peer()
    async with open_over(peer) as conn:
        call, first = await send(nursery, conn, peer, kind)
        if kind.is_feed:
            # The server may have opened it, so the client unsubscribes.
            assert (await peer.receive(Command.UNSUBSCRIBE_FROM_STREAM)).correlation == first.correlation
        second = await peer.receive(kind.command)
        assert trio.current_time() == pytest.approx(kind.patience or ATTEMPT)
        assert first.payload == second.payload
        # A server that was only slow to change a group would refuse to do it twice, so its first answer counts.
        counts = kind.patience is not None and not kind.is_feed
        assert (first.correlation == second.correlation) == counts
        peer.send(kind.answer[0], first.correlation, kind.answer[1])
        await settle()
        assert call.done == counts
        peer.send(kind.answer[0], second.correlation, kind.answer[1])
        await call.value()
        await settle()
        assert conn.statistics().stray_frames == 1


@each(Resend.NEVER)
async def test_no_answer_to_what_is_sent_once(kind, nursery):
    """It is given up with its one attempt; a scavenge has all the time of the call, and so have groups."""
    peer = Peer()
    async with open_over(peer) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        error = await call.error()
        assert isinstance(error, OutcomeUnknown)
        assert isinstance(error.__cause__, OperationTimedOut)
        has_time = kind.is_slow or kind.patience
        assert trio.current_time() == pytest.approx(AT_ONCE.operation_timeout if has_time else ATTEMPT)
    assert set(peer.commands()) == {kind.command}
    assert (len(peer.commands()) == 1) == (kind.patience is None)


# --- no answer at all


@each_kind
@pytest.mark.parametrize("attempt", [7, 100])
async def test_no_answer_at_all(kind, attempt, nursery):
    peer = Peer()
    answer_all(peer, READ_BACKWARD, NO_STREAM_YET)
    async with open_to(peer, ANONYMOUS.replace(attempt_timeout=attempt, operation_timeout=20)) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        error = await call.error()
        assert isinstance(error, OperationTimedOut if kind.resend is Resend.AGAIN else OutcomeUnknown)
        once = kind.resend is Resend.NEVER and not kind.is_slow and not kind.patience
        assert trio.current_time() == pytest.approx(min(attempt, 20) if once else 20)


async def test_time_runs_out_before_it_was_sent(nursery):
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=2, operation_timeout=5, heartbeat_timeout=60)) as conn:
        peer.hold()
        sent = Call(nursery, conn.append, "s", new_events(1))
        await settle()
        queued = Call(nursery, conn.append, "s", new_events(1))
        await settle()
        in_the_limiter = Call(nursery, conn.append, "s", new_events(1))
        assert isinstance(await queued.error(), OperationTimedOut)
        assert isinstance(await in_the_limiter.error(), OperationTimedOut)
        assert isinstance(await sent.error(), OutcomeUnknown)
        assert trio.current_time() == pytest.approx(5)
        peer.release()
    # Requests that timed out in the queue are not sent afterwards.
    assert peer.commands() == [Command.WRITE_EVENTS]


async def test_a_short_deadline_among_long_ones(nursery):
    """The sweeper sleeps until the next deadline there is, whenever a call begins."""
    peer = Peer()
    async with open_to(peer, ANONYMOUS.replace(attempt_timeout=3, operation_timeout=5)) as conn:
        ends = []

        async def read():
            with pytest.raises(OperationTimedOut):
                await conn.read_event("s", 0)
            ends.append(trio.current_time())

        for _ in range(7):
            nursery.start_soon(read)
            await trio.sleep(0.9)
        await trio.sleep(6)
        assert ends == pytest.approx([5 + 0.9 * number for number in range(7)])


async def test_the_deadline_of_a_page_is_that_of_the_first_attempt(nursery):
    """Retries with smaller pages do not extend it."""
    peer, second = Peer(), Peer()
    async with open_over(peer, second, settings=AT_ONCE.replace(operation_timeout=20)) as conn:
        page = Call(nursery, anext, conn.read_stream("s"))
        await trio.sleep(14.5)
        peer.hang_up()
        assert isinstance(await page.error(), OperationTimedOut)
        assert trio.current_time() == pytest.approx(20)


async def test_an_attempt_counts_from_when_it_was_sent(nursery):
    """A request that waits for a blocked writer is not overdue."""
    peer = Peer()
    answer_all(peer, Command.READ_EVENT, (READ_DONE, event_read(7)))
    async with open_to(peer, ANONYMOUS.replace(heartbeat_timeout=100)) as conn:
        await block_writer(peer)
        read = Call(nursery, conn.read_event, "s", 0)
        await trio.sleep(ATTEMPT + 3)
        peer.release()
        assert (await read.value()).number == 7
    assert len(asked(peer)) == 1


# --- cancellation and closing


def expire_attempts(conn):
    """Time out all current attempts now, as the sweeper would later."""
    calls = conn._engine.requests
    for slot in calls._requests:
        calls._expire(slot, slot.expires)


@sample([kind for kind in KINDS if not kind.is_page and kind.resend != Resend.NEVER])
async def test_the_block_is_left_when_an_attempt_expires(kind, nursery):
    peer = Peer()
    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        expire_attempts(conn)
    error = await call.error()
    assert isinstance(error, ConnectionClosed if kind.resend is Resend.AGAIN else OutcomeUnknown)
    assert isinstance(error.__cause__ or error, ConnectionClosed)
    assert len(of_kind(peer, kind)) == 1
    assert_nothing_left(conn)


@each(Resend.AGAIN, Resend.AS_ONCE, Resend.SAME_IDS, Resend.LOOK_UP)
async def test_cancelled_when_an_attempt_expires(kind, nursery):
    """The retry may or may not have been sent. Either way no request is left."""
    peer = Peer()
    async with open_to(peer) as conn:
        peer.handlers.pop(kind.command, None)
        for _ in range(20):
            call = Call(nursery, kind.verb, conn)
            await peer.receive(kind.command)
            expire_attempts(conn)
            call.scope.cancel()
            await settle()
            peer.unanswered()
            assert_nothing_left(conn)


async def test_an_answer_in_time_is_no_expired_attempt(nursery):
    """After a blocked event loop, the answer and the timeout are seen together. The answer wins."""
    peer = Peer()
    async with open_to(peer) as conn:
        append = Call(nursery, conn.append, "s", new_events(1))
        request = await peer.receive()
        (slot,) = conn._engine.requests._requests
        slot.deliver((WRITE_DONE, 0, request.correlation, [written().SerializeToString()]))
        expire_attempts(conn)
        assert (await append.value()).last == 0
