"""Faults that kill, pause, refuse and half-open connections."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.embedded.talk import (
    ADMIN,
    append,
    is_alive,
    new_event,
    new_events,
    pack,
    read_event,
    read_stream,
    subscribe,
    talk_through_socket,
    talk_to,
)
from trio_extreme.embedded import open_node
from trio_extreme.wire.commands import Command

MIB = 1024 * 1024
FORWARD = Command.READ_STREAM_EVENTS_FORWARD


# Killed connections


async def test_what_a_killed_connection_has_sent_is_not_done(node):
    talk = await talk_to(node)
    await is_alive(talk)
    await talk.tell(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    node.faults.kill_connections()
    assert await talk.hear() is None
    assert node.store.last_number("people") == -1


async def test_a_connection_that_was_just_made_is_killed_too(node):
    talk = await talk_to(node)
    node.faults.kill_connections()
    assert await talk.hear() is None


# A paused node


async def test_a_paused_node_is_silent_and_then_goes_on(node):
    talk = await talk_to(node)
    assert await is_alive(talk)
    node.faults.pause()
    await talk.tell(Command.PING, b"first")
    await talk.tell(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    assert await talk.hear_for(60) == []
    assert node.store.last_number("people") == -1
    node.faults.resume()
    replies = await talk.hear_for(1)
    assert [reply and reply.command for reply in replies] == [Command.PONG, Command.WRITE_EVENTS_COMPLETED]
    assert node.store.last_number("people") == 0


async def test_a_client_that_was_silent_in_a_pause_is_asked_for_a_sign_of_life(node):
    talk = await talk_to(node)
    await trio.sleep(1)
    with node.faults.pause(10):
        assert await talk.hear_for(9.9) == []
        (question,) = await talk.hear_for(0.2)
        assert question.command == Command.HEARTBEAT_REQUEST
        await talk.tell(Command.HEARTBEAT_RESPONSE)
    assert await is_alive(talk)


async def test_a_client_that_has_sent_something_in_a_pause_is_alive(node):
    talk = await talk_to(node)
    with node.faults.pause(10):
        await talk.tell(Command.PING, b"echo")
        # Some versions also send a heartbeat.
        heard = [reply and reply.command for reply in await talk.hear_for(11)]
        assert Command.PONG in heard
        assert None not in heard


async def test_a_page_half_sent_stops_in_a_pause(node):
    talk = await talk_to(node)
    await talk.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(MIB))]))
    await talk.tell(FORWARD, read_stream("people"), ADMIN)
    await wait_all_tasks_blocked()
    with node.faults.pause():
        assert await talk.hear_for(1) == []
        assert await talk.hear_for(1) == []
    page = await talk.hear()
    assert len(page.message.events[0].event.data) == MIB


async def test_a_client_that_leaves_in_a_pause_is_noticed_after_it(node):
    talk = await talk_to(node)
    await talk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    with node.faults.pause():
        await talk.stream.aclose()
        await trio.sleep(60)
        assert repr(node._service.hub) == "<Hub: 1 subscriptions>"
    await trio.sleep(1)
    assert repr(node._service.hub) == "<Hub: 0 subscriptions>"


async def test_leaving_a_paused_node_says_goodbye(autojump_clock):
    async with open_node(port=None) as node:
        talk = await talk_to(node)
        await talk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
        node.faults.pause()
        await talk.tell(Command.PING)
    replies = await talk.hear_for(1)
    assert [reply and reply.command for reply in replies] == [Command.SUBSCRIPTION_DROPPED, None]
    assert trio.current_time() < 0.1


# Refused connections


async def test_new_connections_are_refused_and_others_live_on(node):
    talk = await talk_to(node)
    node.faults.refuse()
    with pytest.raises(ConnectionRefusedError, match=r"in-memory.invalid:1113: .* refuses"):
        await node.connect(node.host, node.port)
    assert await is_alive(talk)
    node.faults.accept()
    assert await is_alive(await talk_to(node))


async def test_new_sockets_are_reset():
    async with open_node() as node:
        talk = await talk_through_socket(node)
        assert await is_alive(talk)
        with node.faults.refuse():
            refused = await talk_through_socket(node)
            with pytest.raises(trio.BrokenResourceError):
                await refused.hear()
            await refused.stream.aclose()
            assert await is_alive(talk)
        again = await talk_through_socket(node)
        assert await is_alive(again)
        for one in (talk, again):
            await one.stream.aclose()


# Connections that are half open


async def test_a_half_open_connection_says_nothing_any_more(node):
    talk, writer = await talk_to(node), await talk_to(node)
    await talk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    await writer.ask(Command.READ_EVENT, read_event("people", 0))
    await talk.tell(Command.WRITE_EVENTS, append("people", new_events(1)), ADMIN)
    node.faults.half_open()
    assert f"{node!r} {node._service.hub!r}".endswith("0 connections> <Hub: 0 subscriptions>")
    # Larger than any buffer, and discarded without blocking.
    await talk.stream.send_all(pack(Command.PING, bytes(4 * MIB)))
    assert await talk.hear_for(600) == []
    assert node.store.last_number("people") == -1

    again = await talk_to(node)
    await again.ask(Command.WRITE_EVENTS, append("people", new_events(1)))
    assert await talk.hear_for(600) == []


async def test_what_was_sent_before_it_was_half_open_arrives(node):
    talk = await talk_to(node)
    await talk.ask(Command.WRITE_EVENTS, append("people", [new_event(data=bytes(MIB))]))
    await talk.tell(Command.PING, b"echo")
    await talk.tell(FORWARD, read_stream("people"), ADMIN)
    await wait_all_tasks_blocked()
    node.faults.half_open()
    (pong,) = await talk.hear_for(600)
    assert pong.message == b"echo"


async def test_a_killed_connection_is_not_half_open(node):
    talk = await talk_to(node)
    assert await is_alive(talk)
    node.faults.kill_connections()
    node.faults.half_open()
    assert await talk.hear_for(1) == [None]


async def test_a_half_open_connection_ends_with_its_client(autojump_clock):
    async with open_node(port=None) as node:
        talk = await talk_to(node)
        await is_alive(talk)
        tasks = trio.lowlevel.current_statistics().tasks_living
        node.faults.half_open()
        await talk.stream.aclose()
        await wait_all_tasks_blocked()
        # A connection is four tasks.
        assert trio.lowlevel.current_statistics().tasks_living == tasks - 4


async def test_half_open_connections_end_with_the_node(autojump_clock):
    async with open_node(port=None) as node:
        talks = [await talk_to(node) for _ in range(2)]
        node.faults.half_open()
        node.faults.kill_connections()
        assert await talks[0].hear_for(60) == []
    assert [await talk.hear() for talk in talks] == [None, None]
