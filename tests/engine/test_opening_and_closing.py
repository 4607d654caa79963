"""Opening and closing a connection."""

import logging
import os
import socket

import pytest
import trio

from tests.engine.scripting import NOT_AUTHENTICATED, NOT_READY, answering_ping, fail_to_open, start
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.lost import lose, open_over, settle, warnings
from tests.support.peer import ADMIN, ANONYMOUS, Call, Network, Peer, answering, open_to
from trio_extreme import (
    BadRequest,
    ConnectFailed,
    ConnectionClosed,
    ConnectionLost,
    FrameTooLarge,
    NotAuthenticated,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    ProtocolError,
    Unsupported,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

pytestmark = pytest.mark.usefixtures("autojump_clock")


# --- the handshake


@pytest.mark.parametrize("settings", [ANONYMOUS, ADMIN.replace(connection_name="my-app")])
async def test_each_session_identifies_itself_and_pings_with_the_credentials(settings, peer, second):
    async with open_over(peer, second, settings=settings):
        await lose(peer)
        await trio.sleep(1)
    name = settings.connection_name or f"{socket.gethostname()}:{os.getpid()}"
    for identify, ping in (peer.log, second.log):
        assert (identify.message, identify.credentials) == (
            schema.IdentifyClient(version=1, connection_name=name),
            None,
        )
        assert (ping.command, ping.credentials) == (Command.PING, settings.credentials)
        assert len(ping.payload) == 1


@pytest.mark.parametrize("settings", [ANONYMOUS, ADMIN])
async def test_handshake_accepts_a_server_without_identify(settings, caplog, peer):
    caplog.set_level(logging.INFO)
    peer.handlers[Command.IDENTIFY_CLIENT] = answering(Command.BAD_REQUEST, b"what?")(peer)
    async with open_to(peer, settings):
        assert trio.current_time() == 0
    assert "older than 3.9.4" in caplog.text


async def test_handshake_goes_on_if_identify_gets_no_answer():
    peer = Peer(mute=[Command.IDENTIFY_CLIENT])
    async with open_to(peer, ADMIN) as conn:
        assert trio.current_time() == ADMIN.identify_timeout
        identify = await peer.receive(Command.IDENTIFY_CLIENT)
        # The late answer is ignored.
        peer.send(Command.CLIENT_IDENTIFIED, identify.correlation)
        await trio.sleep(0.1)
        assert conn.statistics().stray_frames == 1


# --- failures to connect


async def test_refused_attempts_are_logged_and_kept_in_the_error(caplog):
    refused = Network(ConnectionRefusedError(111, "Connection refused"))
    settings = ANONYMOUS.replace(host="db.example", port=1234, first_attempts=3)
    error = await fail_to_open(settings, refused.connect)
    assert len(error.attempts) == len(refused.times) == 3
    assert error.__cause__ is error.attempts[-1]
    assert all(isinstance(attempt, ConnectionLost) for attempt in error.attempts)
    assert isinstance(error.attempts[0].__cause__, ConnectionRefusedError)
    assert "db.example:1234 in 3 attempts" in str(error)
    lines = warnings(caplog)
    assert len(lines) == 3
    for number, line in enumerate(lines, start=1):
        assert f"attempt {number} to connect to db.example:1234 failed" in line
        assert "[Errno 111] Connection refused" in line
        assert "is the server up" in line
    assert "next in 0." in lines[0]
    assert lines[-1].endswith("it was the last")


@pytest.mark.parametrize("settings", [ADMIN, ADMIN.replace(first_attempts=None)])
async def test_a_wrong_password_is_refused_at_once(settings, caplog):
    peer = answering_ping(NOT_AUTHENTICATED)
    error = await fail_to_open(settings, peer.connect, NotAuthenticated)
    assert "changeit" not in str(error)
    assert warnings(caplog) == []
    assert peer.closed


@pytest.mark.parametrize(
    ("command", "answer", "error", "words"),
    [
        (Command.IDENTIFY_CLIENT, NOT_READY, NotReady, "the node is not ready"),
        (Command.PING, NOT_READY, NotReady, "the node is not ready"),
        (Command.PING, (Command.CLIENT_IDENTIFIED, b""), ProtocolError, "CLIENT_IDENTIFIED came as the answer to PING"),
        (Command.PING, (Command.BAD_REQUEST, b"what?\n\x1b[31m"), BadRequest, "what? [31m"),
        (Command.PING, (Command.BAD_REQUEST, bytes(5000)), FrameTooLarge, "5,018 bytes"),
    ],
)
async def test_failed_handshake_is_retried_in_every_session(command, answer, error, words, *, peer, second, caplog):
    failing = [Peer() for _ in range(3)]
    for each in failing:
        each.always(command, *answer)
    settings = ADMIN.replace(max_frame_size=1024)
    async with open_over(failing[0], peer, failing[1], second, settings=settings) as conn:
        await lose(peer)
        await conn.ping()
    assert [words in line for line in warnings(caplog)] == [True, False, True]
    failed = await fail_to_open(settings.replace(first_attempts=1), failing[2].connect)
    assert isinstance(failed.attempts[0], error)


@pytest.mark.parametrize("settings", [ANONYMOUS, ADMIN])
async def test_handshake_with_a_silent_peer_times_out(settings):
    peer = Peer(mute=[Command.IDENTIFY_CLIENT, Command.PING])
    failed = await fail_to_open(settings.replace(first_attempts=1), peer.connect)
    assert isinstance(failed.attempts[0], OperationTimedOut)
    assert "answers nothing: is it the TCP port (1113)" in str(failed)
    assert trio.current_time() == pytest.approx(ADMIN.identify_timeout + ADMIN.attempt_timeout)


async def test_failed_attempts_keep_no_sessions():
    """The frames of a traceback would hold the session, and all that its buffer had got."""
    peers = [Peer() for _ in range(3)]
    for peer in peers:
        peer.send_bytes(b"\x01\0\0\0")
    failed = await fail_to_open(ANONYMOUS.replace(first_attempts=3), Network(*peers).connect)
    assert len(failed.attempts) == 3
    for attempt in failed.attempts:
        error = attempt
        while error is not None:
            assert error.__traceback__ is None
            error = error.__cause__ or error.__context__


# --- leaving the block


async def test_closing_waits_for_close_timeout_at_most(peer):
    async with open_to(peer):
        peer.hold()
        left = trio.current_time()
    assert trio.current_time() - left == pytest.approx(ANONYMOUS.close_timeout)


async def test_a_peer_that_hangs_up_is_not_waited_for(peer):
    async with trio.open_nursery() as nursery:
        async with open_connection(ANONYMOUS, connect=peer.connect):
            peer.hold()
            nursery.start_soon(hang_up_after, peer, 0.1)
            left = trio.current_time()
        assert trio.current_time() - left == pytest.approx(0.1)


async def hang_up_after(peer, seconds):
    await trio.sleep(seconds)
    peer.hang_up()


async def raise_inside(peer, error):
    async with open_connection(ANONYMOUS, connect=peer.connect):
        peer.hold()
        raise error


@pytest.mark.parametrize("error", [KeyError("mine"), KeyboardInterrupt(), ConnectionLost("mine too")])
async def test_error_in_the_block_is_unwrapped_and_shortens_closing(error, peer):
    with pytest.raises(type(error)) as info:
        await raise_inside(peer, error)
    assert info.value.args == error.args
    assert trio.current_time() == pytest.approx(ANONYMOUS.close_timeout / 3)
    assert peer.closed


async def test_cancellation_shortens_closing(peer):
    with trio.move_on_after(1) as scope:
        async with open_connection(ANONYMOUS, connect=peer.connect):
            peer.hold()
            await trio.sleep_forever()
    assert scope.cancelled_caught
    assert trio.current_time() == pytest.approx(1 + ANONYMOUS.close_timeout / 3)


async def test_bug_in_the_engine_cancels_the_block_and_is_unwrapped():
    with pytest.raises(ZeroDivisionError):
        await break_both(Peer(), None)


async def break_both(peer, own_error):
    async with open_connection(ANONYMOUS, connect=peer.connect):
        await settle()
        peer.break_reading(ZeroDivisionError())
        try:
            await trio.sleep_forever()
        finally:
            if own_error is not None:
                raise own_error


async def test_two_real_errors_are_a_group():
    with pytest.RaisesGroup(ZeroDivisionError, KeyError):
        await break_both(Peer(), KeyError())


async def test_closing_fails_pending_and_later_calls(nursery, peer):
    async with open_connection(ANONYMOUS.replace(max_in_flight=3), connect=peer.connect) as conn:
        read, append = Call(nursery, conn.read_event, "s", 0), Call(nursery, conn.append, "s", new_events(1))
        subscription = await start(nursery, conn.subscribe_live("s").__aenter__)
        in_the_limiter = await start(nursery, conn.append, "s", new_events(1))
    for call in (read, subscription, in_the_limiter):
        assert isinstance(await call.error(), ConnectionClosed)
    unknown = await append.error()
    assert isinstance(unknown, OutcomeUnknown)
    assert isinstance(unknown.__cause__, ConnectionClosed)
    with pytest.raises(ConnectionClosed):
        await conn.ping()
    assert_nothing_left(conn)


# --- bearer tokens


WITH_TOKEN = ANONYMOUS.replace(token="t" * 100, first_attempts=2)


def old_peer(text=b"Login length is too big, it doesn't fit into TcpPackage."):
    """Return a peer that takes a token for a user name, and closes the connection."""

    def hang_up(_):
        if text:
            peer.send(Command.BAD_REQUEST, NO_CORRELATION, text)
        peer.hang_up()

    peer = Peer()
    peer.handlers[Command.PING] = hang_up
    return peer


async def test_bad_request_for_a_token_raises_unsupported_at_once():
    network = Network(old_peer())
    error = await fail_to_open(
        WITH_TOKEN, network.connect, Unsupported, match=r"bearer tokens: servers have it since 20\.6\.0"
    )
    assert isinstance(error.__cause__, ConnectionLost)
    assert len(network.times) == 1


async def test_hang_up_after_a_token_hints_at_an_old_server():
    error = await fail_to_open(WITH_TOKEN, Network(old_peer(b""), old_peer(b"")).connect)
    assert "or it knows no bearer tokens: servers have them since 20.6.0" in str(error)
    assert [type(attempt) for attempt in error.attempts] == [ConnectionLost, ConnectionLost]


async def test_refused_token_hints_at_an_old_server():
    peer = answering_ping(NOT_AUTHENTICATED)
    await fail_to_open(WITH_TOKEN, peer.connect, NotAuthenticated, match=r"or it knows no bearer tokens")


async def test_error_for_a_password_mentions_no_token():
    settings = ANONYMOUS.replace(username="admin", password="wrong", first_attempts=1)
    error = await fail_to_open(settings, old_peer().connect, ConnectFailed)
    assert "token" not in str(error)


async def test_unsupported_token_is_retried_when_reconnecting(caplog):
    """The node may have been replaced by an older one, and will be again."""
    peer, last = Peer(), Peer()
    async with open_connection(WITH_TOKEN, connect=Network(peer, old_peer(), last).connect) as conn:
        await lose(peer)
        await conn.ping()
    assert "this server does not know bearer tokens" in caplog.text


async def test_old_embedded_node_supports_no_tokens():
    async with open_node(port=None, version="4.1.1") as node:
        await fail_to_open(WITH_TOKEN, node.connect, Unsupported, match="bearer tokens")
