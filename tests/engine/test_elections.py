"""Writes while a cluster elects a master: its nodes swallow them, or send them from one to the other."""

import pytest
import trio

from tests.engine.test_discovery import Web, answer, gossip
from tests.engine.test_nodes import SEED, WRITE, accept, not_master, refuse, slaves
from tests.support.peer import Peer
from trio_extreme import NO_STREAM, NewEvent, open_connection
from trio_extreme.messages import Command
from trio_extreme.wire import schema
from trio_extreme.wire.commands import decode_payload

pytestmark = pytest.mark.usefixtures("autojump_clock")

READ, HAVE_READ = Command.READ_STREAM_EVENTS_BACKWARD, Command.READ_STREAM_EVENTS_BACKWARD_COMPLETED
MASTER = answer(gossip(("Master", "n1", 1113)))


def ids_of(request):
    return tuple(event.event_id for event in decode_payload(WRITE, request.payload).events)


def know_no_stream(peer):
    """Answer every read with NoStream."""
    missing = schema.ReadStreamEventsCompleted(result=1, next_event_number=-1, last_event_number=-1)
    peer.handlers[READ] = lambda request: peer.send(HAVE_READ, request.correlation, missing)
    return peer


@pytest.mark.parametrize("expected", [0, NO_STREAM])
async def test_a_swallowed_append_is_sent_again_soon(nursery, expected):
    """The first write of a connection gets no answer, but the next one does (electing.jsonl)."""
    peer = know_no_stream(Peer())

    def swallow(_):
        accept(peer)

    peer.handlers[WRITE] = swallow
    async with open_connection(SEED, connect=Web(nursery, {"s": MASTER}, {"n1": peer}).connect) as conn:
        await conn.append("orders", NewEvent("OrderPlaced"), expected=expected)
    assert trio.current_time() < 1.1


async def test_an_old_connection_to_a_replica_sends_it_again_as_soon(nursery):
    peer = Peer()
    peer.handlers[WRITE] = lambda _: accept(peer)
    web = Web(nursery, {"s": slaves("n1")}, {"n1": peer})
    async with open_connection(SEED.replace(mode="read"), connect=web.connect) as conn:
        await trio.sleep(60)
        with trio.fail_after(1.1):
            await conn.append("orders", NewEvent("OrderPlaced"), expected=0)


async def test_retries_are_ignored_until_something_else_is_written(nursery):
    """After an election, 5.0 has the events and commits them with the next write."""
    peer = accept(Peer())
    take = peer.handlers[WRITE]
    written = []

    def write(request):
        written.append(ids_of(request))
        if () in written:
            take(request)

    peer.handlers[WRITE] = write
    async with open_connection(SEED, connect=Web(nursery, {"s": MASTER}, {"n1": peer}).connect) as conn:
        await conn.append("orders", NewEvent("OrderPlaced"), expected=0)
    assert trio.current_time() < 4
    assert len(set(written)) == 2


async def test_a_search_goes_from_node_to_node_until_one_is_the_master(nursery):
    """The dead master may have written the events, and each node redirects to another."""
    dying, *lost, master = Peer(), Peer(), Peer(), Peer(), know_no_stream(accept(Peer()))
    dying.handlers[WRITE] = lambda _: dying.hang_up()
    for number, peer in enumerate(lost, 2):
        refuse(peer, not_master(f"n{number + 1}", 1113), READ)
    told = [MASTER, slaves("n2")]
    nodes = {f"n{number}": peer for number, peer in enumerate([dying, *lost, master], 1)}
    async with open_connection(SEED, connect=Web(nursery, {"s": told}, nodes).connect) as conn:
        await conn.append("orders", NewEvent("OrderPlaced"), expected=NO_STREAM)
    assert all(peer.closed for peer in lost)
