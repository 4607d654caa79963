"""Servers that have just started refuse or ignore requests for some seconds."""

import pytest
import trio

from tests.support.following import ignore
from tests.support.lost import AT_ONCE, open_over
from tests.support.peer import ADMIN, ANONYMOUS, Network, Peer, answering, open_to
from trio_extreme import (
    ConnectFailed,
    GroupExists,
    open_connection,
)
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


def after(seconds, late, early):
    """Answer with `early` until this many seconds have passed."""

    def answer(request):
        (late if trio.current_time() >= seconds else early)(request)

    return answer


# --- opening


@pytest.mark.parametrize("seconds", [0.5, 30])
@pytest.mark.parametrize("how", ["refused", "no connection", "no answer to a ping"])
async def test_opening_is_tried_for_a_time(how, seconds, caplog):
    outcomes = {"no connection": None, "no answer to a ping": Peer(mute=[Command.PING])}
    network = Network(outcomes.get(how, ConnectionRefusedError("refused")))
    with pytest.raises(ConnectFailed, match=f"within {seconds:g} s"):
        async with open_connection(ANONYMOUS.replace(opening_timeout=seconds), connect=network.connect):
            pytest.fail("it was opened")
    assert seconds - 5 <= trio.current_time() <= seconds
    assert "attempt 1 to connect" in caplog.text


@pytest.mark.parametrize("ignored", [0, 0.3, 2.3])
async def test_a_server_that_does_not_know_its_users_yet(ignored):
    """It ignores credentials, then refuses them, then accepts them (starting.jsonl)."""
    peer = Peer()
    accept = peer.handlers[Command.PING]

    def refuse(request):
        peer.send(Command.NOT_AUTHENTICATED, request.correlation, b"Not Authenticated")

    peer.handlers[Command.PING] = after(ignored + 0.4, accept, after(ignored, refuse, ignore))
    async with open_to(peer, ADMIN):
        assert trio.current_time() < ignored + 0.4 + 1


async def test_earlier_failures_do_not_use_up_the_retries_of_refused_credentials():
    starting, peer = Peer(), Peer()
    starting.handlers[Command.PING] = lambda _: starting.hang_up()
    refuse = answering(Command.NOT_AUTHENTICATED)(peer)
    peer.handlers[Command.PING] = after(AT_ONCE.connect_timeout + 0.4, peer.handlers[Command.PING], refuse)
    async with open_over(starting, None, peer) as conn:
        await conn.ping()


# --- groups


GROUP = Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION


async def test_a_consumer_of_a_group_that_is_not_loaded_yet():
    peer = Peer()

    def confirm(request):
        confirmation = schema.PersistentSubscriptionConfirmation(
            last_commit_position=1, subscription_id="s::g", last_event_number=1
        )
        peer.send(Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION, request.correlation, confirmation)

    peer.handlers[GROUP] = after(5.5, confirm, ignore)
    peer.handlers[Command.UNSUBSCRIBE_FROM_STREAM] = ignore
    async with open_to(peer) as conn, conn.subscribe_persistent("s", "g"):
        assert trio.current_time() <= 6.5


@pytest.mark.parametrize("exists", [False, True])
async def test_a_group_is_created_on_a_server_that_has_not_loaded_its_groups(exists):
    """That the server ignores the request shows that it was not executed, so the later answer is the truth."""
    peer = Peer()
    result = schema.CreatePersistentSubscriptionCompleted(result=1 if exists else 0, reason="it exists")

    def answer(request):
        peer.send(Command.CREATE_PERSISTENT_SUBSCRIPTION_COMPLETED, request.correlation, result)

    peer.handlers[Command.CREATE_PERSISTENT_SUBSCRIPTION] = after(6, answer, ignore)
    async with open_to(peer) as conn:
        if exists:
            with pytest.raises(GroupExists):
                await conn.create_persistent("s", "g")
        else:
            await conn.create_persistent("s", "g")
        assert trio.current_time() <= 8
