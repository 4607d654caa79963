"""Faults of connections and of the node's process."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.cluster.clustering import count_events
from tests.embedded.groups.competing import CONNECT, CREATE, DELETE, UPDATE, ack, connect, create, delete_group, update
from tests.embedded.raw_client import (
    ADMIN,
    append,
    begin,
    choose,
    commit,
    connect_raw,
    connect_raw_socket,
    delete,
    is_alive,
    new_event,
    new_events,
    pack,
    read_event,
    read_filtered,
    read_log,
    read_stream,
    subscribe,
    subscribe_filtered,
    write,
)
from tests.embedded.web.visiting import get
from tests.support.systems import WINE
from trio_extreme.embedded import VERSIONS, open_node
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

MIB = 1024 * 1024
FORWARD = Command.READ_STREAM_EVENTS_FORWARD


# Killed connections


@pytest.mark.parametrize("fault", ["kill_connections", "restart"])
async def test_a_cut_keeps_acknowledged_writes_and_discards_unread_requests(node, raw, fault):
    await raw.ask(Command.WRITE_EVENTS, append("people", new_events(3)))
    await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    getattr(node.faults, fault)()
    assert await raw.receive() is None
    assert await count_events(node) == 3


async def test_a_connection_that_was_just_made_is_killed_too(node):
    raw = await connect_raw(node)
    node.faults.kill_connections()
    assert await raw.receive() is None


# A paused node


async def test_a_paused_node_handles_requests_only_after_it_resumes(node, raw):
    assert await is_alive(raw)
    node.faults.pause()
    await raw.send(Command.PING, b"first")
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    await wait_all_tasks_blocked()
    # The reader wakes up into the next pause.
    node.faults.resume()
    node.faults.pause()
    assert await raw.receive_for(60) == []
    assert node.store.last_number("people") == -1
    node.faults.resume()
    replies = await raw.receive_for(1)
    assert [reply and reply.command for reply in replies] == [Command.PONG, Command.WRITE_EVENTS_COMPLETED]
    assert node.store.last_number("people") == 0


async def test_a_client_that_was_silent_during_a_pause_gets_a_heartbeat(node, raw):
    await trio.sleep(1)
    with node.faults.pause(10):
        assert await raw.receive_for(9.9) == []
        (question,) = await raw.receive_for(0.2)
        assert question.command == Command.HEARTBEAT_REQUEST
        await raw.send(Command.HEARTBEAT_RESPONSE)
    assert await is_alive(raw)


async def test_a_client_that_sent_data_during_a_pause_does_not_time_out(node, raw):
    with node.faults.pause(10):
        await raw.send(Command.PING, b"echo")
        # Some versions also send a heartbeat.
        received = [reply and reply.command for reply in await raw.receive_for(11)]
        assert Command.PONG in received
        assert None not in received


async def test_a_pause_interrupts_a_frame_that_is_being_sent(node, raw):
    await raw.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(MIB))]))
    await raw.send(FORWARD, read_stream("people"), ADMIN)
    await wait_all_tasks_blocked()
    with node.faults.pause():
        assert await raw.receive_for(1) == []
        assert await raw.receive_for(1) == []
    page = await raw.receive()
    assert len(page.message.events[0].event.data) == MIB


async def test_a_client_that_leaves_in_a_pause_is_noticed_after_it(node, raw):
    await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    with node.faults.pause():
        await raw.stream.aclose()
        await trio.sleep(60)
        assert repr(node._service.hub) == "<Hub: 1 subscriptions>"
    await trio.sleep(1)
    assert repr(node._service.hub) == "<Hub: 0 subscriptions>"


async def test_closing_a_paused_node_drops_its_subscriptions(autojump_clock):
    async with open_node(port=None) as node:
        raw = await connect_raw(node)
        await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
        node.faults.pause()
        await raw.send(Command.PING)
    replies = await raw.receive_for(1)
    assert [reply and reply.command for reply in replies] == [Command.SUBSCRIPTION_DROPPED, None]
    assert trio.current_time() < 0.1


# Refused connections


async def test_refuse_rejects_new_connections_on_both_ports_and_keeps_open_ones(node, raw):
    node.faults.refuse()
    for port in (1113, 2113):
        with pytest.raises(ConnectionRefusedError, match=f"in-memory.invalid:{port}: .* refuses"):
            await node.connect(node.host, port)
    assert await is_alive(raw)
    node.faults.accept()
    assert await is_alive(await connect_raw(node))
    assert (await get(node, "/ping")).status == 200


@pytest.mark.skipif(WINE, reason="Wine closes a socket in order, even if SO_LINGER asks for a reset")
async def test_refuse_resets_new_sockets():
    async with open_node() as node:
        raw = await connect_raw_socket(node)
        assert await is_alive(raw)
        with node.faults.refuse():
            refused = await connect_raw_socket(node)
            with pytest.raises(trio.BrokenResourceError):
                await refused.receive()
            await refused.stream.aclose()
            assert await is_alive(raw)
        again = await connect_raw_socket(node)
        assert await is_alive(again)
        for one in (raw, again):
            await one.stream.aclose()


# Connections that are half open


async def test_a_half_open_connection_loses_data_in_both_directions(node):
    raw, writer = await connect_raw(node), await connect_raw(node)
    await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    await writer.ask(Command.READ_EVENT, read_event("people", 0))
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    node.faults.half_open()
    assert f"{node!r} {node._service.hub!r}".endswith("0 connections> <Hub: 0 subscriptions>")
    # Larger than any buffer, and discarded without blocking.
    await raw.stream.send_all(pack(Command.PING, bytes(4 * MIB)))
    assert await raw.receive_for(600) == []
    assert node.store.last_number("people") == -1

    again = await connect_raw(node)
    await again.ask(Command.WRITE_EVENTS, append("people", new_events(1)))
    assert await raw.receive_for(600) == []


async def test_frames_sent_before_half_open_still_arrive(node, raw):
    await raw.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(MIB))]))
    await raw.send(Command.PING, b"echo")
    await raw.send(FORWARD, read_stream("people"), ADMIN)
    await wait_all_tasks_blocked()
    node.faults.half_open()
    (pong,) = await raw.receive_for(600)
    assert pong.message == b"echo"


async def test_a_killed_connection_is_not_half_open(node, raw):
    assert await is_alive(raw)
    node.faults.kill_connections()
    node.faults.half_open()
    assert await raw.receive_for(1) == [None]


async def test_a_half_open_connection_ends_with_its_client(node, raw):
    await is_alive(raw)
    tasks = trio.lowlevel.current_statistics().tasks_living
    node.faults.half_open()
    await raw.stream.aclose()
    await wait_all_tasks_blocked()
    # A connection is four tasks.
    assert trio.lowlevel.current_statistics().tasks_living == tasks - 4


async def test_half_open_connections_end_with_the_node(autojump_clock):
    async with open_node(port=None) as node:
        raws = [await connect_raw(node) for _ in range(2)]
        node.faults.half_open()
        node.faults.kill_connections()
        assert await raws[0].receive_for(60) == []
    assert [await raw.receive() for raw in raws] == [None, None]


# Restarts


@pytest.mark.parametrize("end", ["start", "clear", "timeout", "block"])
async def test_a_killed_node_is_down_until_the_fault_ends(node, raw, end):
    await raw.ask(Command.WRITE_EVENTS, append("people", new_events(3)))
    with node.faults.kill(5 if end == "timeout" else None):
        assert (await raw.receive(), node.faults.is_away) == (None, True)
        with pytest.raises(ConnectionRefusedError):
            await connect_raw(node)
        await trio.sleep(5.1)
        if end in ("start", "clear"):
            getattr(node.faults, end)()
        assert node.faults.is_away is (end == "block")
    assert await count_events(node) == 3
    assert [name for _, name, _ in node.faults.history] == ["kill", "restart", "restart"]


async def test_a_graceful_restart_drops_subscriptions_and_refuses_requests_before_it_closes(node):
    raw, other, worker = await connect_raw(node), await connect_raw(node), await connect_raw(node)
    await raw.ask(Command.WRITE_EVENTS, append("people", new_events(1)))
    await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    await worker.ask(CREATE, create())
    confirmed = await worker.ask(CONNECT, connect())
    node.faults.restart(1, graceful=True)
    for one in (raw, worker):
        dropped = await one.receive()
        assert dropped.command == Command.SUBSCRIPTION_DROPPED
        assert dropped.message.reason == schema.SubscriptionDropped.SubscriptionDropReason.Unsubscribed
    acked = pack(Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, ack([bytes(16)]), correlation=confirmed.correlation)
    await worker.stream.send_all(acked)
    refused = await worker.receive()
    assert (refused.command, refused.correlation) == (Command.NOT_HANDLED, confirmed.correlation)
    assert await is_alive(other)
    for result in (schema.OperationResult.CommitTimeout, None):
        written = await other.ask(Command.WRITE_EVENTS, append("people", new_events(1)))
        assert (written.message.result if written.command == Command.WRITE_EVENTS_COMPLETED else None) == result
    for request, message in REQUESTS:
        reply = await other.ask(request, message)
        assert reply.command == Command.NOT_HANDLED
    assert [await one.receive() for one in (raw, other, worker)] == [None] * 3
    with pytest.raises(ConnectionRefusedError):
        await connect_raw(node)
    await trio.sleep(1.1)
    assert await count_events(node) == 2


async def test_a_kill_cancels_a_graceful_restart(node):
    node.faults.restart(graceful=True)
    node.faults.kill()
    await trio.sleep(1)
    assert node.faults.is_away
    node.faults.start()
    assert (await is_alive(await connect_raw(node)), node.faults.deaths) == (True, 1)


async def test_restart_and_refuse_end_independently(node):
    with node.faults.refuse():
        node.faults.restart(1)
        await trio.sleep(2)
        with pytest.raises(ConnectionRefusedError):
            await connect_raw(node)
        node.faults.restart(1)
    with pytest.raises(ConnectionRefusedError):
        await connect_raw(node)
    await trio.sleep(1.1)
    assert await is_alive(await connect_raw(node))


async def test_a_restart_ends_a_pause(node, raw):
    node.faults.pause()
    await raw.send(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    await wait_all_tasks_blocked()
    node.faults.restart()
    assert await raw.receive() is None
    assert node.store.last_number("people") == -1
    assert await is_alive(await connect_raw(node))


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
    raw = await connect_raw(node)
    with node.faults.not_ready():
        for command, message in requests:
            reply = await raw.ask(command, message)
            assert reply.command == Command.NOT_HANDLED
            assert reply.message.HasField("reason") is not VERSIONS[version].omits_zeros
            assert reply.message.reason == schema.NotHandled.NotHandledReason.NotReady
        reply = await raw.ask(FORWARD, read_stream("people"), Credentials("admin", "wrong"))
        assert reply.command == Command.NOT_AUTHENTICATED
    assert (node.store.last_number("people"), repr(node._service.hub)) == (-1, "<Hub: 0 subscriptions>")
    for command, message in requests:
        reply = await raw.ask(command, message)
        assert reply.command != Command.NOT_HANDLED


async def test_a_node_that_is_not_ready_answers_pings_and_handshakes(node):
    raw = await connect_raw(node)
    await raw.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    node.faults.not_ready()
    identity = schema.IdentifyClient(version=1, connection_name="test")
    for command, message, answer in (
        (Command.PING, b"echo", Command.PONG),
        (Command.HEARTBEAT_REQUEST, b"x", Command.HEARTBEAT_RESPONSE),
        (Command.AUTHENTICATE, b"x", Command.AUTHENTICATED),
        (Command.IDENTIFY_CLIENT, identity, Command.CLIENT_IDENTIFIED),
        (Command.UNSUBSCRIBE_FROM_STREAM, schema.UnsubscribeFromStream(), None),
        (Command.SCAVENGE_DATABASE, schema.ScavengeDatabase(), Command.SCAVENGE_DATABASE_COMPLETED),
        (Command.CHECKPOINT_REACHED, schema.CheckpointReached(), Command.BAD_REQUEST),
    ):
        await raw.send(command, message, ADMIN)
        assert [reply and reply.command for reply in await raw.receive_for(0.1)] == ([] if answer is None else [answer])


# A node that has just started


async def test_a_starting_node_is_silent_then_refuses_logins_then_ignores_groups(node, version):
    async def reply_to(command, message, credentials):
        raw = await connect_raw(node)
        await raw.send(command, message, credentials)
        replies = await raw.receive_for(0.1)
        return replies[0].command if replies and replies[0] else None

    async def probe():
        return [
            await reply_to(Command.PING, b"x", None),
            await reply_to(FORWARD, read_stream("people"), None),
            await reply_to(Command.PING, b"x", ADMIN),
            await reply_to(CREATE, create(), ADMIN),
        ]

    node.faults.kill()
    node.faults.starting(silent=1, refusing=1, groupless=4)
    await trio.sleep(10)
    node.faults.start()
    early = Command.NOT_HANDLED if VERSIONS[version].refuses_early_logins else None
    read = Command.READ_STREAM_EVENTS_FORWARD_COMPLETED
    assert await probe() == [Command.PONG, Command.NOT_HANDLED, early, early]
    await trio.sleep(1)
    assert await probe() == [Command.PONG, read, Command.NOT_AUTHENTICATED, Command.NOT_AUTHENTICATED]
    await trio.sleep(1)
    assert await probe() == [Command.PONG, read, Command.PONG, None]
    await trio.sleep(2)
    assert (await probe())[-1] == Command.CREATE_PERSISTENT_SUBSCRIPTION_COMPLETED
    node.faults.starting()
    node.faults.clear()
    assert await reply_to(Command.PING, b"x", ADMIN) == Command.PONG
