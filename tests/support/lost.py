"""Connections that are lost and made again, one peer after another."""

import logging
from contextlib import asynccontextmanager

import trio
import trio.testing

from tests.support.answers import not_handled
from tests.support.helpers import assert_nothing_left
from tests.support.peer import ANONYMOUS, Network, Peer, ignore
from trio_extreme import open_connection
from trio_extreme.wire.commands import Command

AT_ONCE = ANONYMOUS.replace(reconnect_delay=0, max_reconnect_delay=0)
"""Connects again without a delay, so that the clock shows what else takes time."""

MUCH_LATER = AT_ONCE.replace(reconnect_delay=1e9, max_reconnect_delay=1e9)
"""Does not connect again while anybody waits for it."""

_HEARTBEATS = {Command.HEARTBEAT_REQUEST, Command.HEARTBEAT_RESPONSE}


@asynccontextmanager
async def open_over(*outcomes, settings=AT_ONCE):
    """A connection to these peers, one after another. All must have been used, and nothing be left."""
    network = Network(*outcomes)
    async with open_connection(settings, connect=network.connect) as conn:
        yield conn
        await settle()
        assert_nothing_left(conn)
    assert len(network.times) >= len(outcomes)
    assert all(peer.closed for peer in outcomes if isinstance(peer, Peer))


@asynccontextmanager
async def open_in_turn(*outcomes, settings):
    """Like `open_over`, but peers may stay unused, and attempts after the last one hang."""
    async with open_connection(settings, connect=Network(*outcomes, None).connect) as conn:
        # Mock seconds; a test that waits for longer waits for ever.
        with trio.fail_after(10_000):
            yield conn
            await settle()
        assert_nothing_left(conn)


async def settle():
    await trio.testing.wait_all_tasks_blocked()


def answer_all(peer, command, answer):
    """From now on each request of a command gets this answer."""
    peer.always(command, *answer)


def not_handled_by(peer, request, reason):
    peer.send(Command.NOT_HANDLED, request.correlation, not_handled(reason))


async def block_writer(peer):
    """Nothing is sent from now on: the answer to a heartbeat is under way, and does not arrive."""
    peer.hold()
    peer.handlers[Command.HEARTBEAT_RESPONSE] = ignore
    peer.send(Command.HEARTBEAT_REQUEST, bytes(range(16)))
    await settle()


async def lose(peer):
    peer.hang_up()
    await settle()


def asked(peer):
    """All requests that came to a peer after the two of the handshake, in order."""
    return [request for request in peer.log[2:] if request.command not in _HEARTBEATS]


def warnings(caplog):
    return [entry.getMessage() for entry in caplog.records if entry.levelno == logging.WARNING]
