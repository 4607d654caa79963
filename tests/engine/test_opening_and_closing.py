"""Opening and closing a connection."""

import logging
import os
import socket
from importlib.metadata import version

import pytest
import trio
import trio.testing

from tests.support.answers import NotHandled, not_handled
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.lost import lose, warnings
from tests.support.peer import ADMIN, ANONYMOUS, Call, Network, Peer, answering, open_to
from trio_extreme import (
    BadRequest,
    ConnectFailed,
    ConnectionClosed,
    ConnectionLost,
    Credentials,
    FrameTooLarge,
    NotAuthenticated,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    ProtocolError,
    TrioExtremeError,
    Unsupported,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

pytestmark = pytest.mark.usefixtures("autojump_clock")


async def fail_to_open(settings, connect):
    """The error that opening a connection raises."""
    with pytest.raises(TrioExtremeError) as info:
        async with open_connection(settings, connect=connect.connect):
            pytest.fail("it was opened")
    return info.value


# --- the handshake


async def test_it_says_who_it_is():
    peer = Peer()
    async with open_to(peer):
        assert peer.log[0].message == schema.IdentifyClient(
            version=1, connection_name=f"{socket.gethostname()}:{os.getpid()}"
        )
        # An anonymous client pings too, to see that the peer answers.
        assert [request.command for request in peer.log] == [Command.IDENTIFY_CLIENT, Command.PING]
        assert [request.credentials for request in peer.log] == [None, None]


async def test_a_name_of_its_own_and_credentials_that_are_tried():
    peer = Peer()
    async with open_to(peer, ADMIN.replace(connection_name="my-app")):
        identify, ping = peer.log
        assert identify.message.connection_name == "my-app"
        assert (ping.command, len(ping.payload)) == (Command.PING, 1)
        assert ping.credentials == Credentials("admin", "changeit")


@pytest.mark.parametrize("settings", [ANONYMOUS, ADMIN])
async def test_a_server_that_does_not_know_identify(settings, caplog):
    caplog.set_level(logging.INFO)
    peer = Peer()
    peer.handlers[Command.IDENTIFY_CLIENT] = answering(Command.BAD_REQUEST, b"what?")(peer)
    async with open_to(peer, settings):
        assert trio.current_time() == 0
    assert "older than 3.9.4" in caplog.text


async def test_a_server_that_is_silent_to_identify():
    peer = Peer(mute=[Command.IDENTIFY_CLIENT])
    async with open_to(peer, ADMIN) as conn:
        assert trio.current_time() == ADMIN.identify_timeout
        identify = await peer.receive(Command.IDENTIFY_CLIENT)
        # The late answer is ignored.
        peer.send(Command.CLIENT_IDENTIFIED, identify.correlation)
        await trio.sleep(0.1)
        assert conn.statistics().stray_frames == 1


# --- failures to connect


async def test_refused(caplog):
    refused = Network(ConnectionRefusedError(111, "Connection refused"))
    settings = ANONYMOUS.replace(host="db.example", port=1234, first_attempts=3)
    error = await fail_to_open(settings, refused)
    assert isinstance(error, ConnectFailed)
    assert len(error.attempts) == len(refused.times) == 3
    assert error.__cause__ is error.attempts[-1]
    assert all(isinstance(attempt, ConnectionLost) for attempt in error.attempts)
    assert isinstance(error.attempts[0].__cause__, ConnectionRefusedError)
    assert "db.example:1234 in 3 attempts" in str(error)
    said = warnings(caplog)
    assert len(said) == 3
    for number, line in enumerate(said, start=1):
        assert f"attempt {number} to connect to db.example:1234 failed" in line
        assert "[Errno 111] Connection refused" in line
        assert "is the server up" in line
    assert "next in 0." in said[0]
    assert said[-1].endswith("it was the last")


@pytest.mark.parametrize("settings", [ADMIN, ADMIN.replace(first_attempts=None)])
async def test_a_wrong_password_is_refused_at_once(settings, caplog):
    peer = Peer()
    peer.handlers[Command.PING] = answering(Command.NOT_AUTHENTICATED, b"Not Authenticated")(peer)
    error = await fail_to_open(settings, peer)
    assert isinstance(error, NotAuthenticated)
    assert "changeit" not in str(error)
    assert warnings(caplog) == []
    assert peer.closed


@pytest.mark.parametrize("command", [Command.IDENTIFY_CLIENT, Command.PING])
async def test_a_node_that_is_not_ready_is_tried_again(command):
    starting = Peer()
    answer = not_handled(NotHandled.NotReady)
    starting.handlers[command] = answering(Command.NOT_HANDLED, answer)(starting)
    network = Network(starting, Peer())
    async with open_connection(ADMIN, connect=network.connect) as conn:
        await conn.ping()
    assert starting.closed
    failed = await fail_to_open(ADMIN.replace(first_attempts=1), Network(not_ready_peer()))
    assert isinstance(failed.attempts[0], NotReady)


def not_ready_peer():
    peer = Peer()
    peer.handlers[Command.PING] = answering(Command.NOT_HANDLED, not_handled(NotHandled.NotReady))(peer)
    return peer


@pytest.mark.parametrize("settings", [ANONYMOUS, ADMIN])
async def test_a_silent_peer(settings):
    peer = Peer(mute=[Command.IDENTIFY_CLIENT, Command.PING])
    failed = await fail_to_open(settings.replace(first_attempts=1), peer)
    assert isinstance(failed.attempts[0], OperationTimedOut)
    assert "answers nothing: is it the TCP port (1113)" in str(failed)
    assert trio.current_time() == pytest.approx(ADMIN.identify_timeout + ADMIN.attempt_timeout)


async def test_a_handshake_that_is_none():
    peer = Peer()
    peer.handlers[Command.PING] = answering(Command.CLIENT_IDENTIFIED)(peer)
    failed = await fail_to_open(ADMIN.replace(first_attempts=1), peer)
    assert isinstance(failed.attempts[0], ProtocolError)


@pytest.mark.parametrize(
    ("payload", "kind", "words"),
    [(b"what?\n\x1b[31m", BadRequest, "what? [31m"), (bytes(5000), FrameTooLarge, "5,018 bytes")],
)
async def test_a_refusal_of_the_handshake_is_a_failed_attempt(payload, kind, words, caplog):
    """A node that is starting may say anything; the next attempt may find it ready."""
    refusing = Peer()
    refusing.handlers[Command.PING] = answering(Command.BAD_REQUEST, payload)(refusing)
    settings = ANONYMOUS.replace(first_attempts=2, max_frame_size=1024)
    async with open_connection(settings, connect=Network(refusing, Peer()).connect) as conn:
        await conn.ping()
    assert refusing.closed
    (line,) = warnings(caplog)
    assert words in line
    refusing = Peer()
    refusing.handlers[Command.PING] = answering(Command.BAD_REQUEST, payload)(refusing)
    failed = await fail_to_open(settings.replace(first_attempts=1), refusing)
    assert isinstance(failed, ConnectFailed)
    assert isinstance(failed.attempts[0], kind)


async def test_failed_attempts_keep_no_sessions():
    """The frames of a traceback would hold the session, and all that its buffer had got."""
    peers = [Peer() for _ in range(3)]
    for peer in peers:
        peer.send_bytes(b"\x01\0\0\0")
    failed = await fail_to_open(ANONYMOUS.replace(first_attempts=3), Network(*peers))
    assert len(failed.attempts) == 3
    for attempt in failed.attempts:
        error = attempt
        while error is not None:
            assert error.__traceback__ is None
            error = error.__cause__ or error.__context__


# --- leaving the block


async def test_a_dead_peer_is_left_in_time():
    peer = Peer()
    async with open_to(peer):
        peer.hold()
        left = trio.current_time()
    assert trio.current_time() - left == pytest.approx(ANONYMOUS.close_timeout)


async def test_a_peer_that_hangs_up_is_not_waited_for():
    peer = Peer()
    async with trio.open_nursery() as nursery:
        async with open_connection(ANONYMOUS, connect=peer.connect):
            peer.hold()
            nursery.start_soon(hang_up_after, peer, 0.1)
            left = trio.current_time()
        assert trio.current_time() - left == pytest.approx(0.1)


async def hang_up_after(peer, seconds):
    await trio.sleep(seconds)
    peer.hang_up()


async def raise_inside(conn_to, error):
    async with open_connection(ANONYMOUS, connect=conn_to.connect):
        conn_to.hold()
        raise error


@pytest.mark.parametrize("error", [KeyError("mine"), KeyboardInterrupt(), ConnectionLost("mine too")])
async def test_an_error_of_the_body_is_bare_and_leaves_in_a_hurry(error):
    peer = Peer()
    with pytest.raises(type(error)) as info:
        await raise_inside(peer, error)
    assert info.value.args == error.args
    assert trio.current_time() == pytest.approx(ANONYMOUS.close_timeout / 3)
    assert peer.closed


async def test_a_cancelled_body_leaves_in_a_hurry():
    peer = Peer()
    with trio.move_on_after(1) as scope:
        async with open_connection(ANONYMOUS, connect=peer.connect):
            peer.hold()
            await trio.sleep_forever()
    assert scope.cancelled_caught
    assert trio.current_time() == pytest.approx(1 + ANONYMOUS.close_timeout / 3)


async def test_a_bug_of_ours_is_bare_and_ends_the_body():
    with pytest.raises(ZeroDivisionError):
        await break_both(Peer(), None)


async def break_both(peer, mine):
    async with open_connection(ANONYMOUS, connect=peer.connect):
        await trio.testing.wait_all_tasks_blocked()
        peer.break_reading(ZeroDivisionError())
        try:
            await trio.sleep_forever()
        finally:
            if mine is not None:
                raise mine


async def test_two_real_errors_are_a_group():
    with pytest.RaisesGroup(ZeroDivisionError, KeyError):
        await break_both(Peer(), KeyError())


async def test_who_still_calls_when_the_block_is_left(nursery):
    peer = Peer()
    async with open_connection(ANONYMOUS.replace(max_in_flight=3), connect=peer.connect) as conn:
        read, append = Call(nursery, conn.read_event, "s", 0), Call(nursery, conn.append, "s", new_events(1))
        subscription = Call(nursery, conn.subscribe_live("s").__aenter__)
        await trio.testing.wait_all_tasks_blocked()
        in_the_limiter = Call(nursery, conn.append, "s", new_events(1))
        await trio.testing.wait_all_tasks_blocked()
    for call in (read, subscription, in_the_limiter):
        assert isinstance(await call.error(), ConnectionClosed)
    unknown = await append.error()
    assert isinstance(unknown, OutcomeUnknown)
    assert isinstance(unknown.__cause__, ConnectionClosed)
    with pytest.raises(ConnectionClosed):
        await conn.ping()
    assert_nothing_left(conn)


# --- bearer tokens


SHORT = ANONYMOUS.replace(token="t" * 100, first_attempts=2)


async def open_and_leave(settings, connect):
    async with open_connection(settings, connect=connect):
        pytest.fail("it was opened")


def old_peer():
    """It says what it has to say to the connection as a whole, and closes."""
    peer = Peer()
    peer.handlers[Command.PING] = lambda _: hang_up(peer, b"Login length is too big, it doesn't fit into TcpPackage.")
    return peer


def hang_up(peer, text=b""):
    if text:
        peer.send(Command.BAD_REQUEST, NO_CORRELATION, text)
    peer.hang_up()


async def test_a_server_that_hangs_up_over_it_is_too_old():
    """A retry would not help."""
    network = Network(old_peer())
    with pytest.raises(Unsupported, match=r"bearer tokens: servers have it since 20\.6\.0") as caught:
        await open_and_leave(SHORT, network.connect)
    # `Nursery.start` of Trio before 0.34 drops the cause of what it raises.
    if tuple(map(int, version("trio").split(".")[:2])) >= (0, 34):
        assert isinstance(caught.value.__cause__, ConnectionLost)
    assert len(network.times) == 1


async def test_a_server_that_hangs_up_without_a_word_may_be_too_old():
    peers = [Peer(), Peer()]
    for peer in peers:
        peer.handlers[Command.PING] = lambda _, peer=peer: hang_up(peer)
    with pytest.raises(
        ConnectFailed, match=r"or it knows no bearer tokens: servers have them since 20\.6\.0"
    ) as caught:
        await open_and_leave(SHORT, Network(*peers).connect)
    assert [type(attempt) for attempt in caught.value.attempts] == [ConnectionLost, ConnectionLost]


async def test_a_server_that_refuses_it_may_be_too_old():
    peer = Peer()
    peer.handlers[Command.PING] = answering(Command.NOT_AUTHENTICATED, b"no")(peer)
    with pytest.raises(NotAuthenticated, match=r"or it knows no bearer tokens"):
        await open_and_leave(SHORT, peer.connect)


async def test_with_a_password_nobody_talks_of_tokens():
    settings = ANONYMOUS.replace(username="admin", password="wrong", first_attempts=1)
    with pytest.raises(ConnectFailed) as failed:
        await open_and_leave(settings, old_peer().connect)
    assert "token" not in str(failed.value)


async def test_later_it_is_a_failed_attempt(caplog):
    """The node may have been replaced by an older one, and will be again."""
    peer, last = Peer(), Peer()
    async with open_connection(SHORT, connect=Network(peer, old_peer(), last).connect) as conn:
        await lose(peer)
        await conn.ping()
    assert "this server does not know bearer tokens" in caplog.text


async def test_an_embedded_server_of_that_age():
    async with open_node(port=None, version="4.1.1") as node:
        with pytest.raises(Unsupported, match="bearer tokens"):
            await open_and_leave(SHORT, node.connect)
