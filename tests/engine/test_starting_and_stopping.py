"""Servers that have just started refuse or ignore requests for some seconds."""

from contextlib import nullcontext
from functools import partial

import pytest
import trio

from tests.engine.scripting import NOT_AUTHENTICATED, fail_to_open
from tests.support import grouping
from tests.support.lost import AT_ONCE, open_over
from tests.support.peer import ADMIN, ANONYMOUS, Network, Peer, answering, ignore, open_to
from trio_extreme import GroupExists, PersistentSettings, open_connection
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")


def after(seconds, late, early):
    """Answer with `early` until this many seconds have passed."""
    return lambda request: late(request) if trio.current_time() >= seconds else early(request)


# --- opening


@pytest.mark.parametrize("seconds", [0.5, 30])
@pytest.mark.parametrize("how", ["refused", "no connection", "no answer to a ping"])
async def test_opening_ends_at_opening_timeout(how, seconds, caplog):
    outcomes = {"no connection": None, "no answer to a ping": Peer(mute=[Command.PING])}
    network = Network(outcomes.get(how, ConnectionRefusedError("refused")))
    await fail_to_open(ANONYMOUS.replace(opening_timeout=seconds), network.connect, match=f"within {seconds:g} s")
    assert seconds - 5 <= trio.current_time() <= seconds
    assert "attempt 1 to connect" in caplog.text


@pytest.mark.parametrize("ignored", [0, 0.3, 2.3])
async def test_handshake_waits_until_the_server_has_its_users(ignored, peer):
    """It ignores credentials, then refuses them, then accepts them (starting.jsonl)."""
    accept = peer.handlers[Command.PING]
    refuse = answering(*NOT_AUTHENTICATED)(peer)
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


async def test_consumer_waits_until_the_server_has_loaded_its_groups(peer):
    confirm = partial(peer.reply, message=grouping.confirmed())
    peer.handlers[grouping.CONNECT] = after(5.5, confirm, ignore)
    peer.handlers[Command.UNSUBSCRIBE_FROM_STREAM] = ignore
    async with open_to(peer) as conn, conn.subscribe_persistent("s", "g"):
        # The attempts wait longer and longer, so that a slow server can answer one.
        assert trio.current_time() <= 1 + 1.5 + 2.25 + 3.375


@pytest.mark.parametrize("exists", [False, True])
async def test_a_group_is_created_on_a_server_that_has_not_loaded_its_groups(exists, conn, peer):
    """That the server ignores the request shows that it was not executed, so the later answer is the truth."""
    result = schema.CreatePersistentSubscriptionCompleted(result=1 if exists else 0, reason="it exists")
    answer = partial(peer.reply, message=result)
    peer.handlers[Command.CREATE_PERSISTENT_SUBSCRIPTION] = after(6, answer, ignore)
    with pytest.raises(GroupExists) if exists else nullcontext():
        await conn.create_persistent("s", "g", PersistentSettings(start_from=0))
    assert trio.current_time() <= 8


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_each_start_of_a_server_may_refuse_the_password_for_a_moment(node):
    async with open_connection(node.settings.replace(max_attempts=1), connect=node.connect) as conn:
        for _ in range(2):
            node.faults.restart()
            node.faults.starting(silent=0, refusing=1)
            await trio.sleep(10)
            await conn.ping()
        assert conn.statistics().reconnects == 2
