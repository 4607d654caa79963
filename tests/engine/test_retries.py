"""Retries within a session: after NotHandled, a server's timeout, or no answer."""

from traceback import format_exception

import pytest
import trio

from tests.engine.scripting import NOT_READY, READ, SEARCH, WRITE, WRITE_DONE, serve, start
from tests.support.answers import NotHandled, Written, written
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.kinds import KINDS, each, each_kind, of_kind, refusal, sample, send
from tests.support.lost import AT_ONCE, asked, block_writer, not_handled_by, open_over, settle
from tests.support.peer import ANONYMOUS, Call, open_to
from trio_extreme import ConnectionClosed, NotReady, OperationTimedOut, OutcomeUnknown, open_connection
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.operations.resending import Resend
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

ATTEMPT = AT_ONCE.attempt_timeout

WRITE_COMMANDS = (WRITE, Command.DELETE_STREAM, Command.TRANSACTION_COMMIT)
WRITES = [kind for kind in KINDS if kind.command in WRITE_COMMANDS and not kind.name.startswith("execute")]
"""The calls that interpret the result of a write. `execute` returns it unchanged."""


# --- not handled


@each_kind
async def test_unhandled_request_is_retried(kind, nursery, conn, peer):
    call, request = await send(nursery, conn, peer, kind)
    for reason in (NotHandled.NotReady, NotHandled.TooBusy):
        not_handled_by(peer, request, reason)
        request = await peer.receive(kind.command)
    assert trio.current_time() == pytest.approx(2 * RETRY_DELAY)
    peer.reply(request, kind.message)
    await call.value()
    requests = of_kind(peer, kind)
    assert len({request.correlation for request in requests}) == len(requests) == 3
    assert len({request.payload for request in requests}) == 1


@each_kind
async def test_not_ready_is_raised_at_the_deadline(kind, peer):
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=2)) as conn:
        peer.always(kind.command, *NOT_READY)
        with pytest.raises(NotReady) as info:
            await kind.verb(conn)
        assert 1.5 <= trio.current_time() <= 2
    # The internal exception must not show in tracebacks.
    assert "RetryLater" not in "".join(format_exception(info.value))


# --- timeouts in the server: the write may have been executed


@pytest.mark.parametrize("result", [Written.PrepareTimeout, Written.CommitTimeout, Written.ForwardTimeout])
@sample(WRITES)
async def test_server_timeout_is_retried_if_that_is_safe(kind, result, nursery, peer):
    serve(peer, SEARCH)
    async with open_over(peer) as conn:
        call, request = await send(nursery, conn, peer, kind)
        peer.reply(request, refusal(kind, result))
        if kind.resend is Resend.NEVER:
            assert isinstance(await call.error(), OutcomeUnknown)
            assert trio.current_time() == 0
        else:
            again = await peer.receive(kind.command)
            assert trio.current_time() == pytest.approx(RETRY_DELAY)
            assert again.payload == request.payload
            peer.reply(again, kind.message)
            await call.value()
    searches = [SEARCH] if kind.resend is Resend.LOOK_UP else []
    retries = [] if kind.resend is Resend.NEVER else [kind.command]
    assert peer.commands() == [kind.command, *searches, *retries]


@each(Resend.SAME_IDS, Resend.LOOK_UP)
async def test_server_timeouts_until_the_deadline_raise_outcome_unknown(kind, peer):
    serve(peer, SEARCH)
    peer.always(kind.command, kind.command + 1, refusal(kind, Written.CommitTimeout))
    async with open_to(peer, ANONYMOUS.replace(operation_timeout=2)) as conn:
        with pytest.raises(OutcomeUnknown) as info:
            await kind.verb(conn)
        assert kind.writes(info.value.event_ids)
        assert len(of_kind(peer, kind)) > 5


# --- no answer


@each(Resend.AGAIN, Resend.AS_ONCE, Resend.SAME_IDS)
async def test_overdue_request_is_retried(kind, nursery, conn, peer):
    call, first = await send(nursery, conn, peer, kind)
    if kind.is_subscription:
        # The server may have opened it, so the client unsubscribes.
        assert (await peer.receive(Command.UNSUBSCRIBE_FROM_STREAM)).correlation == first.correlation
    second = await peer.receive(kind.command)
    assert trio.current_time() == pytest.approx(kind.ignored_after or ATTEMPT)
    assert first.payload == second.payload
    # A server that was only slow to change a group would refuse to do it twice, so its first answer counts.
    counts = kind.ignored_after is not None and not kind.is_subscription
    assert (first.correlation == second.correlation) == counts
    peer.reply(first, kind.message)
    await settle()
    assert call.done == counts
    peer.reply(second, kind.message)
    await call.value()
    await settle()
    assert conn.statistics().stray_frames == 1


@each_kind
@pytest.mark.parametrize("attempt", [7, 100])
async def test_unanswered_request_times_out(kind, attempt, nursery, peer):
    serve(peer, SEARCH)
    async with open_to(peer, ANONYMOUS.replace(attempt_timeout=attempt, operation_timeout=20)) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        error = await call.error()
        assert isinstance(error, OperationTimedOut if kind.resend is Resend.AGAIN else OutcomeUnknown)
        once = kind.resend is Resend.NEVER and not kind.is_slow and not kind.ignored_after
        assert trio.current_time() == pytest.approx(min(attempt, 20) if once else 20)
    if kind.resend is Resend.NEVER:
        assert isinstance(error.__cause__, OperationTimedOut)
        assert set(peer.commands()) == {kind.command}
        assert (len(peer.commands()) == 1) == (kind.ignored_after is None)


async def test_unsent_request_times_out_and_is_never_sent(nursery, peer):
    async with open_to(peer, ANONYMOUS.replace(max_in_flight=2, operation_timeout=5, heartbeat_timeout=60)) as conn:
        peer.hold()
        sent = await start(nursery, conn.append, "s", new_events(1))
        queued = await start(nursery, conn.append, "s", new_events(1))
        in_the_limiter = Call(nursery, conn.append, "s", new_events(1))
        assert isinstance(await queued.error(), OperationTimedOut)
        assert isinstance(await in_the_limiter.error(), OperationTimedOut)
        assert isinstance(await sent.error(), OutcomeUnknown)
        assert trio.current_time() == pytest.approx(5)
        peer.release()
    # Requests that timed out in the queue are not sent afterwards.
    assert peer.commands() == [WRITE]


async def test_each_call_times_out_at_its_own_deadline(nursery, peer):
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


async def test_the_deadline_of_a_page_is_that_of_the_first_attempt(nursery, peer, second):
    """Retries with smaller pages do not extend it."""
    async with open_over(peer, second, settings=AT_ONCE.replace(operation_timeout=20)) as conn:
        page = Call(nursery, anext, conn.read_stream("s"))
        await trio.sleep(14.5)
        peer.hang_up()
        assert isinstance(await page.error(), OperationTimedOut)
        assert trio.current_time() == pytest.approx(20)


async def test_an_attempt_counts_from_when_it_was_sent(nursery, peer):
    """A request that waits for a blocked writer is not overdue."""
    serve(peer, READ)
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
    requests = conn._engine.requests
    for pending in requests._requests:
        requests._expire(pending, pending.expires)


@sample([kind for kind in KINDS if not kind.is_page and kind.resend != Resend.NEVER])
async def test_closing_as_an_attempt_expires_sends_no_retry(kind, nursery, peer):
    async with open_connection(ANONYMOUS, connect=peer.connect) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        expire_attempts(conn)
    error = await call.error()
    assert isinstance(error, ConnectionClosed if kind.resend is Resend.AGAIN else OutcomeUnknown)
    assert isinstance(error.__cause__ or error, ConnectionClosed)
    assert len(of_kind(peer, kind)) == 1
    assert_nothing_left(conn)


@each(Resend.AGAIN, Resend.AS_ONCE, Resend.SAME_IDS, Resend.LOOK_UP)
async def test_cancelling_as_an_attempt_expires_leaves_nothing(kind, nursery, conn, peer):
    peer.handlers.pop(kind.command, None)
    for _ in range(20):
        call = Call(nursery, kind.verb, conn)
        await peer.receive(kind.command)
        expire_attempts(conn)
        call.scope.cancel()
        await settle()
        peer.unanswered()
        assert_nothing_left(conn)


async def test_answer_wins_over_a_simultaneous_timeout(nursery, conn, peer):
    """After a blocked event loop, the answer and the timeout are seen together. The answer wins."""
    append = Call(nursery, conn.append, "s", new_events(1))
    await peer.receive()
    (pending,) = conn._engine.requests._requests
    pending.deliver((WRITE_DONE, written().SerializeToString()))
    expire_attempts(conn)
    assert (await append.value()).last == 0
