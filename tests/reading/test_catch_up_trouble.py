"""Catch-up subscriptions in trouble: servers that stop, stall or do not answer, and what became of the stream."""

import pytest
import trio

from tests.support.answers import NotHandled, not_handled
from tests.support.following import (
    READ,
    SUBSCRIBE,
    append,
    confirm_now,
    followed,
    give,
    open_to_each,
    play,
    push,
    unsubscribed,
)
from tests.support.peer import ANONYMOUS, Peer, open_to
from trio_extreme import (
    CaughtUp,
    ConnectionLost,
    Reconnected,
)
from trio_extreme.wire.commands import Command

pytestmark = pytest.mark.usefixtures("autojump_clock")

BACK = Reconnected(gap_possible=False)


# --- a server that does not answer


async def test_one_event_of_which_sessions_die_by_chance():
    """Fewer than ten in a row are no proof, and what comes makes up for them."""
    peers = [Peer() for _ in range(19)]
    play(peers[-1], 2)
    async with open_to_each(*peers) as conn, followed(conn.subscribe("s", page_size=1)) as consumer:
        await give(peers[0], 0)
        for peer in peers[:9]:
            await peer.receive(READ)
            peer.hang_up()
        await give(peers[9], 1)
        for peer in peers[9:-1]:
            await peer.receive(READ)
            peer.hang_up()
        await trio.sleep(30)
        assert [one for one in consumer.seen if one != BACK] == [0, 1, 2, CaughtUp()]


async def test_one_event_of_which_ten_sessions_die():
    """Then it is what breaks the server, and everybody else goes on."""
    peers = [Peer() for _ in range(11)]
    async with open_to_each(*peers) as conn, followed(conn.subscribe("s", page_size=1)) as consumer:
        await give(peers[0], 0)
        for peer in peers[:10]:
            await peer.receive(READ)
            peer.hang_up()
        await trio.sleep(30)
        assert consumer.seen == [0]
        assert type(consumer.error) is ConnectionLost
        await conn.ping()


async def test_sessions_that_die_while_it_waits_behind_the_end(conn, node):
    """There is no event to blame, so that may be chance: each answer clears it, and so do five deaths in a row."""
    async with followed(conn.subscribe("s")) as consumer:
        await append(conn, 3)
        await trio.sleep(1)
        for deaths in (2, 2, 5):
            node.faults.drop_reply(READ, count=deaths, kill=True)
            node.faults.kill_connections()
            await trio.sleep(60)
        await append(conn, 1, first=3)
        await trio.sleep(1)
        assert consumer.numbers == [0, 1, 2, 3]


async def test_sessions_that_die_of_something_behind_the_end(conn, node):
    """Many in a row are no chance any more, and nobody waits for ever."""
    async with followed(conn.subscribe("s")) as consumer:
        await append(conn, 3)
        await trio.sleep(1)
        node.faults.drop_reply(READ, count=30, kill=True)
        node.faults.kill_connections()
        await trio.sleep(60)
        assert type(consumer.error) is ConnectionLost
        assert consumer.numbers == [0, 1, 2]


async def test_a_confirmation_that_does_not_come():
    """It is asked for again, for as long as it takes, each time under another id; the earlier ones are taken back."""
    first, second = Peer(), Peer()
    async with open_to_each(first, second) as conn, followed(conn.subscribe("s")) as consumer:
        await give(first, 0, end=True)
        asked = [await first.receive(SUBSCRIBE) for _ in range(5)]
        assert trio.current_time() == 4 * ANONYMOUS.attempt_timeout
        assert unsubscribed(first) == [request.correlation for request in asked[:4]]
        first.hang_up()
        for _ in range(5):
            request = await second.receive(SUBSCRIBE)
        second.send(Command.NOT_HANDLED, request.correlation, not_handled(NotHandled.NotReady))
        await push(second, request, 1)
        await confirm_now(second, 0, then=[1])
        # What the first session said of its end need not be true of the second's.
        await give(second, end=True)
        assert consumer.seen == [0, BACK, CaughtUp(), 1]


async def test_a_node_that_is_not_ready_for_long():
    peer = Peer()
    play(peer)
    play_read = peer.handlers[READ]
    peer.handlers[READ] = lambda request: peer.send(
        Command.NOT_HANDLED, request.correlation, not_handled(NotHandled.NotReady)
    )
    async with open_to(peer) as conn, followed(conn.subscribe("s")) as consumer:
        await trio.sleep(ANONYMOUS.operation_timeout * 2)
        assert consumer.seen == []
        peer.handlers[READ] = play_read
        await trio.sleep(1)
        assert consumer.seen == [0, 1, 2, 3, 4, CaughtUp()]
