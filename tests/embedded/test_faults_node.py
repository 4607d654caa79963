"""Faults that restart a node or keep it from being ready."""

from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.groups.competing import CONNECT, CREATE, DELETE, UPDATE, ack, connect, create, delete_group, update
from tests.embedded.talk import (
    ADMIN,
    append,
    begin,
    choose,
    commit,
    delete,
    is_alive,
    new_events,
    pack,
    read_event,
    read_filtered,
    read_log,
    read_stream,
    subscribe,
    subscribe_filtered,
    talk_to,
    write,
)
from trio_extreme.embedded import VERSIONS
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

FORWARD = Command.READ_STREAM_EVENTS_FORWARD


# Starting again


async def test_a_restart_keeps_what_was_written_and_does_no_more(node):
    talk = await talk_to(node)
    await talk.ask(Command.WRITE_EVENTS, append("people", new_events(3)))
    await talk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    await talk.tell(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    node.faults.restart()
    assert await talk.hear() is None
    page = await (await talk_to(node)).ask(FORWARD, read_stream("people"))
    assert len(page.message.events) == 3


async def test_a_node_that_was_killed_is_away_until_it_is_started(node):
    talk = await talk_to(node)
    await talk.ask(Command.WRITE_EVENTS, append("people", new_events(3)))
    for kill, end in (
        (node.faults.kill, node.faults.start),
        (partial(node.faults.kill, 5), partial(trio.sleep, 5.1)),
        (node.faults.kill, node.faults.clear),
    ):
        kill()
        assert await talk.hear() is None
        assert node.faults.is_away
        with pytest.raises(ConnectionRefusedError):
            await talk_to(node)
        ended = end()
        if ended is not None:
            await ended
        assert not node.faults.is_away
        talk = await talk_to(node)
        page = await talk.ask(FORWARD, read_stream("people"))
        assert len(page.message.events) == 3
    with node.faults.kill():
        pass
    assert await talk.hear() is None
    assert [name for _, name, _ in node.faults.history] == [*["kill", "restart", "restart"] * 4]


async def test_a_graceful_restart(node):
    talk, other, worker = await talk_to(node), await talk_to(node), await talk_to(node)
    await talk.ask(Command.WRITE_EVENTS, append("people", new_events(1)))
    await talk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    await worker.ask(CREATE, create())
    confirmed = await worker.ask(CONNECT, connect())
    assert confirmed is not None
    node.faults.restart(1, graceful=True)
    for one in (talk, worker):
        dropped = await one.hear()
        assert dropped.command == Command.SUBSCRIPTION_DROPPED
        assert dropped.message.reason == schema.SubscriptionDropped.SubscriptionDropReason.Unsubscribed
    acked = pack(Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, ack([bytes(16)]), correlation=confirmed.correlation)
    await worker.stream.send_all(acked)
    refused = await worker.hear()
    assert (refused.command, refused.correlation) == (Command.NOT_HANDLED, confirmed.correlation)
    assert await is_alive(other)
    for result in (schema.OperationResult.CommitTimeout, None):
        written = await other.ask(Command.WRITE_EVENTS, append("people", new_events(1)))
        assert (written.message.result if written.command == Command.WRITE_EVENTS_COMPLETED else None) == result
    for request, message in REQUESTS:
        reply = await other.ask(request, message)
        assert reply.command == Command.NOT_HANDLED
    assert [await one.hear() for one in (talk, other, worker)] == [None] * 3
    with pytest.raises(ConnectionRefusedError):
        await talk_to(node)
    await trio.sleep(1.1)
    page = await (await talk_to(node)).ask(FORWARD, read_stream("people"))
    assert len(page.message.events) == 2


async def test_a_node_that_is_killed_while_it_stops(node):
    node.faults.restart(graceful=True)
    node.faults.kill()
    await trio.sleep(1)
    assert node.faults.is_away
    node.faults.start()
    assert (await is_alive(await talk_to(node)), node.faults.deaths) == (True, 1)


async def test_being_down_and_refusing_end_each_for_itself(node):
    with node.faults.refuse():
        node.faults.restart(1)
        await trio.sleep(2)
        with pytest.raises(ConnectionRefusedError):
            await talk_to(node)
        node.faults.restart(1)
    with pytest.raises(ConnectionRefusedError):
        await talk_to(node)
    await trio.sleep(1.1)
    assert await is_alive(await talk_to(node))


async def test_a_paused_node_runs_when_it_was_started_again(node):
    talk = await talk_to(node)
    node.faults.pause()
    await talk.tell(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    await wait_all_tasks_blocked()
    node.faults.restart()
    assert await talk.hear() is None
    assert node.store.last_number("people") == -1
    assert await is_alive(await talk_to(node))


# A node that is not ready

REQUESTS = [
    (Command.WRITE_EVENTS, append("people", new_events(1))),
    (Command.DELETE_STREAM, delete("people")),
    (Command.READ_EVENT, read_event("people", 0)),
    (FORWARD, read_stream("people")),
    (Command.READ_STREAM_EVENTS_BACKWARD, read_stream("people")),
    (Command.READ_ALL_EVENTS_FORWARD, read_log()),
    (Command.READ_ALL_EVENTS_BACKWARD, read_log()),
    (Command.SUBSCRIBE_TO_STREAM, subscribe("people")),
    (Command.TRANSACTION_START, begin("people")),
    (Command.TRANSACTION_WRITE, write(1, [])),
    (Command.TRANSACTION_COMMIT, commit(1)),
    (CREATE, create()),
    (UPDATE, update()),
    (CONNECT, connect()),
    (DELETE, delete_group()),
]
FILTERED = [
    (Command.FILTERED_READ_ALL_EVENTS_FORWARD, read_filtered(choose("p"))),
    (Command.FILTERED_READ_ALL_EVENTS_BACKWARD, read_filtered(choose("p"))),
    (Command.FILTERED_SUBSCRIBE_TO_STREAM, subscribe_filtered(choose("p"))),
]


async def test_a_node_that_is_not_ready_refuses_each_request(node, version):
    requests = [request for request in REQUESTS + FILTERED if request[0] not in VERSIONS[version].lacks]
    assert {command for command, _ in requests} == node._service.requests
    talk = await talk_to(node)
    with node.faults.not_ready():
        for command, message in requests:
            reply = await talk.ask(command, message)
            assert reply.command == Command.NOT_HANDLED
            assert reply.message.HasField("reason") is not VERSIONS[version].omits_zeros
            assert reply.message.reason == schema.NotHandled.NotHandledReason.NotReady
    assert (node.store.last_number("people"), repr(node._service.hub)) == (-1, "<Hub: 0 subscriptions>")
    for command, message in requests:
        reply = await talk.ask(command, message)
        assert reply.command != Command.NOT_HANDLED


async def test_what_concerns_the_connection_goes_on_when_it_is_not_ready(node, version):
    scavenged = Command.SCAVENGE_DATABASE_COMPLETED if VERSIONS[version].answers_scavenges else None
    talk = await talk_to(node)
    await talk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    node.faults.not_ready()
    identity = schema.IdentifyClient(version=1, connection_name="test")
    for command, message, answer in (
        (Command.PING, b"echo", Command.PONG),
        (Command.HEARTBEAT_REQUEST, b"x", Command.HEARTBEAT_RESPONSE),
        (Command.AUTHENTICATE, b"x", Command.AUTHENTICATED),
        (Command.IDENTIFY_CLIENT, identity, Command.CLIENT_IDENTIFIED),
        (Command.UNSUBSCRIBE_FROM_STREAM, schema.UnsubscribeFromStream(), None),
        (Command.SCAVENGE_DATABASE, schema.ScavengeDatabase(), scavenged),
        (Command.CHECKPOINT_REACHED, schema.CheckpointReached(), Command.BAD_REQUEST),
    ):
        await talk.tell(command, message, ADMIN)
        assert [reply and reply.command for reply in await talk.hear_for(0.1)] == ([] if answer is None else [answer])


async def test_wrong_credentials_are_refused_before_it_is_ready(node):
    talk = await talk_to(node)
    node.faults.not_ready()
    reply = await talk.ask(FORWARD, read_stream("people"), Credentials("admin", "wrong"))
    assert reply.command == Command.NOT_AUTHENTICATED


# A node that has just started


async def test_a_starting_node(node, version):
    async def heard(command, message, credentials):
        talk = await talk_to(node)
        await talk.tell(command, message, credentials)
        replies = await talk.hear_for(0.1)
        return replies[0].command if replies and replies[0] else None

    async def look():
        return [
            await heard(Command.PING, b"x", None),
            await heard(FORWARD, read_stream("people"), None),
            await heard(Command.PING, b"x", ADMIN),
            await heard(CREATE, create(), ADMIN),
        ]

    node.faults.kill()
    node.faults.starting(silent=1, refusing=1, groupless=4)
    await trio.sleep(10)
    node.faults.start()
    early = Command.NOT_HANDLED if VERSIONS[version].refuses_early_logins else None
    read = Command.READ_STREAM_EVENTS_FORWARD_COMPLETED
    assert await look() == [Command.PONG, Command.NOT_HANDLED, early, early]
    await trio.sleep(1)
    assert await look() == [Command.PONG, read, Command.NOT_AUTHENTICATED, Command.NOT_AUTHENTICATED]
    await trio.sleep(1)
    assert await look() == [Command.PONG, read, Command.PONG, None]
    await trio.sleep(2)
    assert (await look())[-1] == Command.CREATE_PERSISTENT_SUBSCRIPTION_COMPLETED
    node.faults.starting()
    node.faults.clear()
    assert await heard(Command.PING, b"x", ADMIN) == Command.PONG
