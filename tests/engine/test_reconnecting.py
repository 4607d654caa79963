"""Reconnecting: the end of a session, the attempts to open the next one, and their limit."""

from contextlib import suppress
from itertools import pairwise

import pytest
import trio

from tests.engine.scripting import NOT_AUTHENTICATED, NOT_READY, READ, answering_ping, serve, start
from tests.sessions.scenario import client_tasks
from tests.support.answers import confirm
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.lost import AT_ONCE, MUCH_LATER, lose, open_over, warnings
from tests.support.peer import ADMIN, ANONYMOUS, Call, Network, Peer, encode
from trio_extreme import (
    Closed,
    Connected,
    ConnectFailed,
    ConnectionClosed,
    ConnectionLost,
    Lost,
    NotAuthenticated,
    NotReady,
    OutcomeUnknown,
    ProtocolError,
    Reconnecting,
    open_connection,
)
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

pytestmark = pytest.mark.usefixtures("autojump_clock")


# --- the end of a session


def break_sending(peer):
    peer.break_sending()
    peer.send(Command.HEARTBEAT_REQUEST, bytes(range(16)))


@pytest.mark.parametrize(
    ("end", "error", "words", "seconds"),
    [
        (Peer.hang_up, ConnectionLost, "the server closed it", 0),
        (lambda peer: peer.send(Command.BAD_REQUEST, NO_CORRELATION, b"Bad"), ConnectionLost, "server says: Bad", 0),
        (break_sending, ConnectionLost, "it broke while sending", 0.2),
        (lambda peer: peer.break_reading(trio.BrokenResourceError("reset")), ConnectionLost, "it broke", 0),
        (lambda peer: peer.handlers.clear(), ConnectionLost, "was silent for 5 s", 5),
        (lambda peer: peer.send_bytes(bytes(4)), ProtocolError, "length 0", 0),
        (lambda peer: peer.send_bytes(b"\xff\xff\xff\x7f" + bytes(18)), ProtocolError, "unasked", 0),
    ],
)
async def test_ended_session_is_replaced(end, error, words, seconds, *, nursery, conn, peer, second):
    """Pending calls continue in the new session, and `changes()` reports the reason."""
    serve(second, READ)
    changes = conn.changes()
    read = Call(nursery, conn.read_event, "s", 0)
    await peer.receive(READ)
    end(peer)
    assert (await read.value()).number == 7
    assert trio.current_time() == pytest.approx(seconds)
    assert conn.statistics().reconnects == 1
    up, lost, reconnecting, up_again = [await anext(changes) for _ in range(4)]
    assert up == up_again == Connected("localhost", 1113)
    assert type(lost.reason) is error
    assert words in str(lost.reason)
    assert reconnecting == Reconnecting(1, 0, lost.reason)


async def test_session_that_ends_right_after_its_handshake_is_replaced(peer, second):

    def answer_and_hang_up(request):
        peer.reply(request)
        peer.hang_up()

    peer.handlers[Command.PING] = answer_and_hang_up
    async with open_over(peer, second) as conn:
        await conn.ping()
        assert conn.statistics().reconnects == 1


async def test_requests_wait_for_the_handshake(nursery):
    peer, second = Peer(), Peer(mute=[Command.PING])
    serve(second, READ)
    async with open_over(peer, second) as conn:
        await lose(peer)
        read = Call(nursery, conn.read_event, "s", 0)
        ping = await second.receive(Command.PING)
        await trio.sleep(3)
        assert [request.command for request in second.log[:2]] == [Command.IDENTIFY_CLIENT, Command.PING]
        assert second.commands() == []
        second.reply(ping)
        await read.value()


async def test_nothing_of_a_session_is_left_when_the_next_begins():
    """No task, stream, partial frame or correlation id survives."""
    peers = [Peer() for _ in range(3)]
    network = Network(*peers)
    tasks = []

    async def connect(host, port):
        tasks.append(client_tasks())
        used = len(network.times)
        assert all(peer.closed for peer in peers[:used])
        return await network.connect(host, port)

    async with open_connection(AT_ONCE, connect=connect) as conn:
        before = client_tasks()
        for peer in peers[:2]:
            # Half a frame: with the rest of another one it would be a whole.
            peer.send_bytes(encode(Command.PONG, bytes(16))[:-8])
            await lose(peer)
        await conn.ping()
        assert client_tasks() == before
    assert tasks[1] == tasks[2]
    assert not any("session" in name for name in tasks[1])
    prefixes = {request.correlation[:8] for peer in peers for request in peer.log}
    assert len(prefixes) == 3


async def test_statistics_add_up_over_sessions(conn, peer, second):
    before = conn.statistics()
    assert before.reconnects == 0
    await lose(peer)
    now = conn.statistics()
    assert now.reconnects == 1
    assert (now.frames_sent, now.frames_received) == (2 * before.frames_sent, 2 * before.frames_received)
    assert (now.bytes_sent, now.bytes_received) == (2 * before.bytes_sent, 2 * before.bytes_received)


# --- attempts


DOWN = ConnectionRefusedError(111, "Connection refused")
BACKING_OFF = ANONYMOUS.replace(reconnect_delay=0.1, max_reconnect_delay=5, operation_timeout=1000)
LONG_TIMEOUTS = AT_ONCE.replace(connect_timeout=100, identify_timeout=100, attempt_timeout=100)


async def test_delays_are_drawn_below_a_ceiling_that_doubles():
    """The backoff is reset after each successful attempt."""
    peers = [Peer() for _ in range(3)]
    network = Network(peers[0], *[DOWN] * 12, peers[1], *[DOWN] * 12, peers[2])
    async with open_connection(BACKING_OFF, connect=network.connect) as conn:
        changes = conn.changes()
        for peer in peers[:2]:
            await lose(peer)
            await conn.ping()
    attempts = [change async for change in changes if isinstance(change, Reconnecting)]
    delays = [change.delay for change in attempts]
    ceilings = [min(5, 0.1 * 2**number) for number in range(13)] * 2
    assert len(delays) == 26
    assert all(delay <= ceiling for delay, ceiling in zip(delays, ceilings, strict=True))
    assert max(delays) > 2.5
    assert [change.attempt for change in attempts] == [*range(1, 14)] * 2
    assert [later - earlier for earlier, later in pairwise(network.times)] == pytest.approx(delays)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: DOWN, "Connection refused"),
        (lambda: answering_ping(NOT_AUTHENTICATED), "does not accept the credentials"),
        (lambda: Peer(mute=[Command.PING]), "answers nothing"),
    ],
)
async def test_an_attempt_that_fails_is_followed_by_another(make, words, caplog):
    """Errors that are final when opening may be temporary later, for example while a password is changed."""
    peer, failing, third = Peer(), make(), Peer()
    serve(third, READ)
    settings = ADMIN.replace(reconnect_delay=0, max_reconnect_delay=0, heartbeat_interval=100)
    async with open_over(peer, failing, third, settings=settings) as conn:
        await lose(peer)
        assert (await conn.read_event("s", 0)).number == 7
    lost, failed = warnings(caplog)
    assert "connecting again" in lost
    assert "attempt 1 to connect to localhost:1113 failed" in failed
    assert words in failed
    assert failed.endswith("next in 0.00 s")
    assert "changeit" not in failed


async def test_first_attempts_does_not_limit_reconnecting():
    network = Network(peer := Peer(), DOWN)
    async with open_connection(ANONYMOUS.replace(first_attempts=1), connect=network.connect):
        await lose(peer)
        await trio.sleep(600)
        assert len(network.times) > 120


# --- attempts that run out


THREE_ATTEMPTS = AT_ONCE.replace(max_attempts=3)


async def test_every_call_fails_after_max_attempts(nursery, caplog):
    """Each caller gets its own error, and the body is not cancelled."""
    network = Network(peer := Peer(), DOWN, answering_ping(NOT_READY), answering_ping(NOT_AUTHENTICATED), Peer())
    settings = THREE_ATTEMPTS.replace(max_in_flight=4)
    async with open_connection(settings, connect=network.connect) as conn:
        changes = conn.changes()
        nursery.start_soon(confirm, peer)
        async with conn.subscribe_live("live") as events:
            calls = [Call(nursery, conn.read_event, "s", number) for number in range(3)]
            append = Call(nursery, conn.append, "s", new_events(1))
            following = await start(nursery, anext, events)
            in_the_limiter = await start(nursery, conn.append, "s", new_events(1))
            await lose(peer)
            for call in (*calls, in_the_limiter, following):
                check_failed(await call.error())
            unknown = await append.error()
            assert isinstance(unknown, OutcomeUnknown)
            check_failed(unknown.__cause__)
            late = (conn.ping, conn.ping, conn.read_stream("s").__anext__, conn.subscribe_live("s").__aenter__)
            errors = [await Call(nursery, function).error() for function in (*late, events.__anext__)]
            assert {type(error) for error in errors} == {ConnectFailed}
            # One for each caller, or their tracebacks would grow into each other.
            assert errors[0] is not errors[1]
            await trio.sleep(100)
        assert_nothing_left(conn)
    seen = [change async for change in changes]
    assert len(network.times) == 4
    assert [type(change) for change in seen] == [Connected, Lost, *[Reconnecting] * 3, Closed]
    check_failed(seen[-1].reason)
    # That remains the reason, though the block was left since.
    check_failed((await anext(conn.changes())).reason)
    assert warnings(caplog)[-1].endswith("it was the last")


def check_failed(error):
    assert isinstance(error, ConnectFailed)
    assert [type(attempt) for attempt in error.attempts] == [ConnectionLost, NotReady, NotAuthenticated]
    assert "could not connect to localhost:1113 in 3 attempts" in str(error)


async def test_attempts_are_counted_again_after_each_session():
    network = Network(first := Peer(), DOWN, DOWN, second := Peer(), DOWN, DOWN, Peer())
    async with open_connection(THREE_ATTEMPTS, connect=network.connect) as conn:
        for peer in (first, second):
            await lose(peer)
            await conn.ping()


async def test_max_attempts_does_not_limit_opening():
    network = Network(DOWN, DOWN, DOWN, DOWN, Peer())
    async with open_connection(THREE_ATTEMPTS.replace(max_attempts=1), connect=network.connect) as conn:
        await conn.ping()


@pytest.mark.parametrize("where", ["offline", "connecting", Command.IDENTIFY_CLIENT, Command.PING])
@pytest.mark.parametrize("how", ["left", "raised", "cancelled"])
async def test_closing_while_reconnecting_takes_no_time_and_fails_pending_calls(where, how, nursery):
    peers = [Peer(), Peer(mute=[where])] if isinstance(where, Command) else [Peer()]
    network = Network(*peers, None)
    settings = MUCH_LATER if where == "offline" else LONG_TIMEOUTS
    with trio.CancelScope() as scope, suppress(KeyError):
        async with open_connection(settings, connect=network.connect) as conn:
            changes = conn.changes()
            await lose(peers[0])
            calls = [Call(nursery, conn.read_event, "s", 0), Call(nursery, conn.append, "s", new_events(1))]
            await trio.sleep(1)
            if how == "raised":
                raise KeyError
            if how == "cancelled":
                scope.cancel()
                await trio.sleep_forever()
    assert trio.current_time() == 1
    for call in calls:
        assert isinstance(await call.error(), ConnectionClosed)
    assert all(peer.closed for peer in peers)
    seen = [change async for change in changes]
    assert isinstance(seen[-1], Closed)
    assert isinstance(seen[-1].reason, ConnectionClosed)
    assert client_tasks() == []


async def test_zero_max_reconnections_does_not_mean_unlimited():
    network = Network(peer := Peer(), DOWN)
    async with open_connection("ConnectTo=tcp://h;MaxReconnections=0", connect=network.connect) as conn:
        await lose(peer)
        with pytest.raises(ConnectFailed):
            await conn.ping()
    assert len(network.times) <= 2
