"""A scripted server that misbehaves while a connection is opened or closed."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.sessions.scenario import client_tasks
from tests.sessions.scripted import SETTINGS, UNKNOWN_ID, answered, check_alive, open_scripted, reply_to
from tests.support.peer import ANONYMOUS, ANSWERS, Network, Peer, encode
from trio_extreme import (
    BadRequest,
    ConnectFailed,
    ConnectionClosed,
    FrameTooLarge,
    NewEvent,
    NotAuthenticated,
    OperationTimedOut,
    OutcomeUnknown,
    ProtocolError,
    open_connection,
)
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

# Opening.


each_login = pytest.mark.parametrize(
    "settings", [SETTINGS, ANONYMOUS.replace(first_attempts=1)], ids=["admin", "nobody"]
)


async def fail_to_open(peer, settings=SETTINGS):
    with trio.fail_after(20), pytest.raises(ConnectFailed) as caught:
        async with open_connection(settings, connect=peer.connect):
            pytest.fail("that was no server")
    assert len(caught.value.attempts) == 1
    assert client_tasks() == []
    return caught.value


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (bytes(4), "length 0"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "the port of the web interface"),
        (b"\x15\x03\x03\x00\x02\x02\x46" + bytes(22), "it speaks TLS"),
        (encode(Command.BAD_REQUEST, NO_CORRELATION, b"go away"), "go away"),
        (b"", "before it sent anything"),
    ],
)
async def test_connecting_to_another_service_says_what_it_is(data, text, autojump_clock):
    peer = Peer()
    peer.send_bytes(data)
    peer.hang_up()
    assert text in str(await fail_to_open(peer))


@each_login
async def test_connecting_to_a_silent_peer_fails(settings, autojump_clock):
    await fail_to_open(Peer(mute=ANSWERS), settings)


@each_login
@pytest.mark.parametrize("mute", [[Command.PING], [Command.IDENTIFY_CLIENT, Command.PING]], ids=["ping", "both"])
async def test_connecting_fails_if_only_heartbeats_are_answered(settings, mute, autojump_clock):
    """It answers heartbeats and no ping: no server is that old."""
    error = await fail_to_open(Peer(mute=mute), settings)
    assert isinstance(error.attempts[0], OperationTimedOut)


@pytest.mark.parametrize(
    ("reply", "kind"),
    [
        (answered(Command.BAD_REQUEST, b"no\nERROR: a lie\x1b[31m"), BadRequest),
        (answered(Command.PONG, bytes(10_000)), FrameTooLarge),
        (answered(Command.PONG + 100), ProtocolError),
    ],
)
async def test_connecting_fails_after_an_invalid_pong(reply, kind, autojump_clock):
    peer = Peer()
    reply_to(peer, Command.PING, reply)
    error = await fail_to_open(peer, SETTINGS.replace(max_frame_size=4096))
    assert isinstance(error.attempts[0], kind)
    assert str(error).isprintable()


async def test_a_wrong_password_is_reported_soon(autojump_clock):
    peer = Peer()
    reply_to(peer, Command.PING, answered(Command.NOT_AUTHENTICATED, b"Not Authenticated"))
    network = Network(peer)
    with pytest.raises(NotAuthenticated):
        async with open_connection(SETTINGS.replace(first_attempts=5), connect=network.connect):
            pytest.fail("the password is wrong")
    assert network.times == [0]
    assert trio.current_time() < 2


@pytest.mark.parametrize("reply", [answered(Command.BAD_REQUEST), lambda peer, request: None], ids=["no", "silence"])
async def test_servers_before_3_9_4_do_not_know_identify(reply, autojump_clock):
    """Pitfall 6."""
    peer = Peer()
    reply_to(peer, Command.IDENTIFY_CLIENT, reply)
    async with open_connection(SETTINGS, connect=peer.connect) as conn:
        await check_alive(conn, peer)


# Leaving.


@pytest.mark.parametrize("size", [0, 10_000_000])
@pytest.mark.parametrize("hurry", [False, True])
async def test_leaving_takes_less_than_a_second_though_the_peer_is_dead(*, size, hurry, autojump_clock):
    """Guarantee 1: nothing is read, messages are unread, a request is in the middle of being sent."""

    async def append(conn):
        with pytest.raises((OutcomeUnknown, ConnectionClosed)):
            await conn.append("s", NewEvent("t", bytes(size)))

    async with trio.open_nursery() as calls:
        with trio.CancelScope() as scope:
            async with open_scripted() as (conn, peer):
                peer.hold()
                calls.start_soon(append, conn)
                await wait_all_tasks_blocked()
                peer.send(Command.STREAM_EVENT_APPEARED, UNKNOWN_ID, bytes(100_000))
                left_at = trio.current_time()
                if hurry:
                    scope.cancel()
        assert trio.current_time() - left_at < 1
        assert client_tasks() == []
