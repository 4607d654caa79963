"""Servers that have just started, or are about to stop: for seconds they refuse and ignore what they otherwise do."""

import pytest
import trio

from tests.support.peer import ADMIN, ANONYMOUS, Network, Peer, open_to
from trio_extreme import (
    ConnectFailed,
    GroupExists,
    NewEvent,
    NotAuthenticated,
    PersistentSettings,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


def after(seconds, late, early):
    """Answer with `early` until so many seconds have passed."""

    def answer(request):
        (late if trio.current_time() >= seconds else early)(request)

    return answer


def ignore(_):
    pass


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


async def test_a_program_that_starts_before_its_server():
    began = ConnectionRefusedError("refused")
    network = Network(*[began] * 12, Peer())
    async with open_connection(ANONYMOUS, connect=network.connect):
        assert len(network.times) == 13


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


async def test_a_wrong_password_is_reported_soon():
    async with open_node(port=None) as node:
        with pytest.raises(NotAuthenticated):
            async with open_connection(node.settings.replace(password="wrong"), connect=node.connect):
                pytest.fail("it was opened")
        assert trio.current_time() < 2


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


# --- stopping


async def test_an_ack_to_a_server_that_stops():
    """It answers NotHandled under the subscription's id, and later ends the subscription. The next one goes on."""
    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as conn:
        await conn.create_persistent("s", "g", PersistentSettings(start_from=0))
        await conn.append("s", NewEvent("a"))
        async with conn.subscribe_persistent("s", "g") as events:
            event = await anext(events)
            session = conn._engine.current.alive
            assert session is not None
            (subscription,) = session.requests
            not_ready = schema.NotHandled(reason=0).SerializeToString()
            session._dispatch([(Command.NOT_HANDLED, 0, subscription.correlation, [not_ready])])
            await events.ack(event)
            node.faults.restart(graceful=True)
            await conn.append("s", NewEvent("b"))
            with trio.fail_after(10):
                while (await anext(events)).type != "b":
                    pass
