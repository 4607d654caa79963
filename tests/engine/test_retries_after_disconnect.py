"""The retry or the error of each kind of request after its session is lost."""

from functools import partial
from uuid import UUID

import pytest
import trio

from tests.engine.scripting import READ, SEARCH, WRITE, serve, start
from tests.support.answers import NotHandled, event_read
from tests.support.grouping import STORED
from tests.support.kinds import KINDS, each, each_kind, of_kind, ready, send
from tests.support.lost import AT_ONCE, asked, block_writer, lose, not_handled_by, open_over
from tests.support.peer import Call, Peer
from trio_extreme import ConnectionLost, OperationTimedOut, OutcomeUnknown, PersistentSettings
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.operations.resending import Resend
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def check_unknown(call, kind):
    error = await call.error()
    assert isinstance(error, OutcomeUnknown)
    assert kind.writes(error.event_ids)
    return error


@each_kind
async def test_queued_request_is_sent_by_the_next_session(kind, nursery):
    peer, second = Peer(), ready(kind)
    async with open_over(peer, second) as conn:
        await block_writer(peer)
        call = await start(nursery, kind.verb, conn)
        await lose(peer)
        await call.value()
    assert asked(peer) == []
    # After a reconnect, the answer that a group exists is confirmed by asking again.
    assert len(of_kind(second, kind)) == (2 if "AlreadyExists" in kind.name else 1)


@each(Resend.AGAIN, Resend.AS_ONCE, Resend.SAME_IDS, Resend.LOOK_UP, sampled=False)
async def test_safe_request_is_retried_with_the_same_bytes_and_a_new_id(kind, nursery):
    peer, second = Peer(), ready(kind)
    async with open_over(peer, second) as conn:
        call, request = await send(nursery, conn, peer, kind)
        await lose(peer)
        result = await call.value()
    again, *confirming = of_kind(second, kind)
    assert len(confirming) == ("AlreadyExists" in kind.name)
    assert again.payload == request.payload
    assert again.correlation[:8] != request.correlation[:8]
    if kind.resend is Resend.LOOK_UP:
        assert (second.commands(), result.last) == ([SEARCH, kind.command], 5)
    else:
        assert asked(second)[0] == again
    if kind.command == WRITE:
        assert kind.writes(tuple(UUID(bytes_le=event.event_id) for event in again.message.events))


@each(Resend.NEVER, sampled=False)
async def test_unsafe_request_raises_outcome_unknown(kind, nursery):
    peer, second = Peer(), ready(kind)
    async with open_over(peer, second) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        await lose(peer)
        error = await check_unknown(call, kind)
        assert isinstance(error.__cause__, ConnectionLost)
        await conn.ping()
    assert of_kind(second, kind) == []


async def test_update_persistent_repeats_its_read_but_not_its_update(nursery):
    first, second, third = Peer(), Peer(), Peer()
    async with open_over(first, second, third) as conn:
        call = Call(nursery, conn.update_persistent, "s", "g", PersistentSettings())
        await first.receive(Command.READ_EVENT)
        second.always(Command.READ_EVENT, Command.READ_EVENT_COMPLETED, event_read(data=STORED))
        await lose(first)
        await second.receive(Command.UPDATE_PERSISTENT_SUBSCRIPTION)
        await lose(second)
        assert isinstance(await call.error(), OutcomeUnknown)
        await conn.ping()
    assert [request.command for request in asked(third)] == [Command.PING]


@each(Resend.AGAIN, Resend.AS_ONCE, Resend.SAME_IDS, Resend.LOOK_UP)
async def test_retries_do_not_extend_the_deadline(kind, nursery, peer, second):
    settings = AT_ONCE.replace(operation_timeout=20, attempt_timeout=15)
    async with open_over(peer, second, settings=settings) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        await trio.sleep(12)
        if kind.command == Command.PING:
            second.handlers[Command.PING] = partial(answer_first_ping, second)
        peer.hang_up()
        assert isinstance(await call.error(), OperationTimedOut if kind.resend is Resend.AGAIN else OutcomeUnknown)
        assert trio.current_time() == pytest.approx(20)


# --- two lost sessions in a row


@each(Resend.AGAIN, Resend.AS_ONCE, Resend.SAME_IDS, Resend.LOOK_UP)
async def test_request_fails_after_two_lost_sessions(kind, nursery):
    """The request may be the cause, so it is not sent a third time. Other calls continue."""
    peers = peer, second, third = Peer(), Peer(), ready(kind)
    if kind.resend is Resend.LOOK_UP:
        serve(second, SEARCH)
    async with open_over(*peers) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        await lose_and_await_retry(peer, second, kind)
        await lose(second)
        if kind.is_subscription:
            await call.value()
        elif kind.resend is Resend.AGAIN:
            assert isinstance(await call.error(), ConnectionLost)
        else:
            await check_unknown(call, kind)
        await conn.ping()
    assert len(of_kind(third, kind)) == kind.is_subscription + (kind.command == Command.PING)


async def lose_and_await_retry(peer, following, kind):
    if kind.command == Command.PING:
        following.handlers[Command.PING] = partial(answer_first_ping, following)
    else:
        following.handlers.pop(kind.command, None)
    peer.hang_up()
    assert (await following.receive()).command == kind.command


def answer_first_ping(peer, request):
    """Answer only the ping of the handshake."""
    del peer.handlers[Command.PING]
    peer.reply(request)


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind.is_page], ids=str)
async def test_page_shrinks_to_one_event_before_it_fails(kind, nursery):
    peers = [Peer() for _ in range(5)]
    async with open_over(*peers) as conn:
        call = Call(nursery, kind.verb, conn)
        counts = []
        for peer in peers[:4]:
            counts.append((await peer.receive(kind.command)).message.max_count)
            await lose(peer)
        assert counts == [8, 2, 1, 1]
        assert type(await call.error()) is ConnectionLost
        await conn.ping()
    assert of_kind(peers[-1], kind) == []


@each(Resend.AGAIN, Resend.AS_ONCE, Resend.SAME_IDS, Resend.LOOK_UP)
async def test_answer_resets_the_count_of_lost_sessions(kind, nursery):
    peers = peer, second, third, fourth = Peer(), Peer(), Peer(), ready(kind)
    for follower in (second, third, fourth):
        if kind.resend is Resend.LOOK_UP:
            serve(follower, SEARCH)
    async with open_over(*peers) as conn:
        call, _ = await send(nursery, conn, peer, kind)
        await lose_and_await_retry(peer, second, kind)
        not_handled_by(second, of_kind(second, kind)[-1], NotHandled.NotReady)
        await lose_and_await_retry(second, third, kind)
        await lose(third)
        await call.value()


async def test_the_delay_of_a_node_that_was_not_ready_is_kept(nursery):
    """A reconnect neither shortens the delay nor causes a second retry."""
    kind = next(kind for kind in KINDS if kind.command == READ)
    peer, second = Peer(), ready(kind)
    async with open_over(peer, second) as conn:
        call, request = await send(nursery, conn, peer, kind)
        not_handled_by(peer, request, NotHandled.TooBusy)
        await lose(peer)
        await call.value()
        assert trio.current_time() == pytest.approx(RETRY_DELAY)
    assert len(asked(second)) == 1
