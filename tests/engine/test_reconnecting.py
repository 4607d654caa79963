"""Reconnecting: the end of a session, the attempts to open the next one, and their limit."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import pytest
import trio
import trio.testing

from tests.sessions.story import client_tasks
from tests.support.answers import NotHandled, confirm, event_read, not_handled
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.lost import AT_ONCE, MUCH_LATER, Watcher, answer_all, lose, open_over, settle, warnings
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
    TrioExtremeError,
    open_connection,
)
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

pytestmark = pytest.mark.usefixtures("autojump_clock")

READ, READ_DONE = Command.READ_EVENT, Command.READ_EVENT_COMPLETED

# --- the end of a session


def hang_up(peer):
    peer.hang_up()


def say_bad_request(peer):
    """Send a BadRequest without a correlation id, as servers do before they close."""
    peer.send(Command.BAD_REQUEST, NO_CORRELATION, b"Bad package")


def break_sending(peer):
    peer.break_sending()
    peer.send(Command.HEARTBEAT_REQUEST, bytes(range(16)))


def break_reading(peer):
    peer.break_reading(trio.BrokenResourceError("reset"))


def fall_silent(peer):
    peer.handlers.clear()


def send_garbage(peer):
    peer.send_bytes(bytes(4))


def send_something_huge(peer):
    peer.send_bytes(b"\xff\xff\xff\x7f" + bytes(18))


class End(NamedTuple):
    """How a session ends, the error that this is, and after how many seconds it is noticed."""

    bring: Callable[[Peer], None]
    kind: type[TrioExtremeError]
    words: str
    seconds: float = 0


ENDS = [
    End(hang_up, ConnectionLost, "the server closed it"),
    End(say_bad_request, ConnectionLost, "the server says: Bad package"),
    End(break_sending, ConnectionLost, "it broke while sending", 0.2),
    End(break_reading, ConnectionLost, "it broke"),
    End(fall_silent, ConnectionLost, "was silent for 5 s", 5),
    End(send_garbage, ProtocolError, "length 0"),
    End(send_something_huge, ProtocolError, "unasked"),
]
each_end = pytest.mark.parametrize("end", ENDS, ids=[end.bring.__name__ for end in ENDS])


@each_end
async def test_another_session_follows(end, nursery):
    """Pending calls continue in the new session, and `changes()` reports the reason."""
    peer, second = Peer(), Peer()
    answer_all(second, READ, (READ_DONE, event_read(7)))
    async with open_over(peer, second) as conn:
        changes = Watcher(nursery, conn)
        read = Call(nursery, conn.read_event, "s", 0)
        await peer.receive(READ)
        end.bring(peer)
        assert (await read.value()).number == 7
        assert trio.current_time() == pytest.approx(end.seconds)
        assert conn.statistics().reconnects == 1
        await settle()
        up, lost, reconnecting, up_again = changes.seen
        assert up == up_again == Connected("localhost", 1113)
        assert type(lost.reason) is end.kind
        assert end.words in str(lost.reason)
        assert reconnecting == Reconnecting(1, 0, lost.reason)


async def test_lost_in_the_moment_it_was_opened():
    peer, second = Peer(), Peer()
    peer.handlers[Command.PING] = partial(let_in_and_hang_up, peer)
    async with open_over(peer, second) as conn:
        await conn.ping()
        assert conn.statistics().reconnects == 1


def let_in_and_hang_up(peer, request):
    peer.send(Command.PONG, request.correlation)
    peer.hang_up()


# --- how a session begins


async def test_each_session_says_who_it_is_and_proves_it():
    peers = [Peer() for _ in range(3)]
    async with open_over(*peers, settings=AT_ONCE.replace(username="admin", password="changeit")) as conn:
        for peer in peers[:2]:
            await lose(peer)
        await conn.ping()
    for peer in peers:
        identify, ping = peer.log[:2]
        assert (identify.command, identify.payload) == (Command.IDENTIFY_CLIENT, peers[0].log[0].payload)
        assert (ping.command, ping.credentials) == (Command.PING, ADMIN.credentials)


async def test_nothing_goes_over_a_session_that_is_not_open_yet(nursery):
    peer, second = Peer(), Peer(mute=[Command.PING])
    answer_all(second, READ, (READ_DONE, event_read()))
    async with open_over(peer, second) as conn:
        await lose(peer)
        read = Call(nursery, conn.read_event, "s", 0)
        ping = await second.receive(Command.PING)
        await trio.sleep(3)
        assert [request.command for request in second.log[:2]] == [Command.IDENTIFY_CLIENT, Command.PING]
        assert second.commands() == []
        second.send(Command.PONG, ping.correlation)
        await read.value()


# --- nothing is left of the last one


async def test_nothing_of_a_session_is_left_when_the_next_begins():
    """No task, no stream, no frame that came to half, no id."""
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


async def test_statistics_go_on():
    peer, second = Peer(), Peer()
    async with open_over(peer, second) as conn:
        before = conn.statistics()
        assert before.reconnects == 0
        await lose(peer)
        now = conn.statistics()
        assert now.reconnects == 1
        assert (now.frames_sent, now.frames_received) == (2 * before.frames_sent, 2 * before.frames_received)
        assert (now.bytes_sent, now.bytes_received) == (2 * before.bytes_sent, 2 * before.bytes_received)


# --- attempts


DOWN = ConnectionRefusedError(111, "Connection refused")
ATTEMPTED = ANONYMOUS.replace(reconnect_delay=0.1, max_reconnect_delay=5, operation_timeout=1000)
PATIENT = AT_ONCE.replace(connect_timeout=100, identify_timeout=100, attempt_timeout=100)


# --- when the next attempt comes


async def test_delays_are_drawn_below_a_ceiling_that_doubles(nursery):
    """The backoff is reset after each successful attempt."""
    peers = [Peer() for _ in range(3)]
    network = Network(peers[0], *[DOWN] * 12, peers[1], *[DOWN] * 12, peers[2])
    async with open_connection(ATTEMPTED, connect=network.connect) as conn:
        changes = Watcher(nursery, conn)
        for peer in peers[:2]:
            await lose(peer)
            await conn.ping()
    delays = [change.delay for change in changes.seen if isinstance(change, Reconnecting)]
    ceilings = [min(5, 0.1 * 2**number) for number in range(13)] * 2
    assert len(delays) == 26
    assert all(delay <= ceiling for delay, ceiling in zip(delays, ceilings, strict=True))
    assert max(delays) > 2.5
    assert [change.attempt for change in changes.seen if isinstance(change, Reconnecting)] == [*range(1, 14)] * 2
    assert [later - earlier for earlier, later in pairwise(network.times)] == pytest.approx(delays)


# --- attempts that fail


def refuse_password(peer):
    answer_all(peer, Command.PING, (Command.NOT_AUTHENTICATED, b"Not Authenticated"))
    return peer


def not_ready(peer):
    answer_all(peer, Command.PING, (Command.NOT_HANDLED, not_handled(NotHandled.NotReady)))
    return peer


def not_ready_to_identify(peer):
    answer_all(peer, Command.IDENTIFY_CLIENT, (Command.NOT_HANDLED, not_handled(NotHandled.NotReady)))
    return peer


def answer_oddly(peer):
    answer_all(peer, Command.PING, (Command.CLIENT_IDENTIFIED, b""))
    return peer


def refuse_to_understand(peer):
    answer_all(peer, Command.PING, (Command.BAD_REQUEST, b"what?"))
    return peer


FAILURES = [
    (lambda: DOWN, "Connection refused"),
    (lambda: refuse_password(Peer()), "does not accept the credentials"),
    (lambda: not_ready(Peer()), "the node is not ready"),
    (lambda: not_ready_to_identify(Peer()), "the node is not ready"),
    (lambda: answer_oddly(Peer()), "CLIENT_IDENTIFIED came as the answer to PING"),
    (lambda: refuse_to_understand(Peer()), "what?"),
    (lambda: Peer(mute=[Command.PING]), "answers nothing"),
]


@pytest.mark.parametrize(("make", "words"), FAILURES)
async def test_an_attempt_that_fails_is_followed_by_another(make, words, nursery, caplog):
    """Errors that are final when opening may be temporary later, for example while a password is changed."""
    peer, failing, third = Peer(), make(), Peer()
    answer_all(third, Command.READ_EVENT, (Command.READ_EVENT_COMPLETED, event_read(7)))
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


async def test_for_ever(nursery):
    """`first_attempts` does not limit reconnecting."""
    network = Network(peer := Peer(), DOWN)
    async with open_connection(ANONYMOUS.replace(first_attempts=1), connect=network.connect):
        await lose(peer)
        await trio.sleep(600)
        assert len(network.times) > 120


# --- attempts that run out


RUNNING_OUT = AT_ONCE.replace(max_attempts=3)


async def test_attempts_run_out(nursery, caplog):
    """Each caller gets its own error, and the body is not cancelled."""
    network = Network(peer := Peer(), DOWN, not_ready(Peer()), refuse_password(Peer()), Peer())
    settings = RUNNING_OUT.replace(max_in_flight=4)
    async with open_connection(settings, connect=network.connect) as conn:
        changes = Watcher(nursery, conn)
        nursery.start_soon(confirm, peer)
        async with conn.subscribe_live("live") as events:
            calls = [Call(nursery, conn.read_event, "s", number) for number in range(3)]
            append = Call(nursery, conn.append, "s", new_events(1))
            following = Call(nursery, anext, events)
            await settle()
            in_the_limiter = Call(nursery, conn.append, "s", new_events(1))
            await settle()
            await lose(peer)
            for call in (*calls, in_the_limiter, following):
                check_failed(await call.error())
            unknown = await append.error()
            assert isinstance(unknown, OutcomeUnknown)
            check_failed(unknown.__cause__)
            errors = []
            for _ in range(2):
                with pytest.raises(ConnectFailed) as info:
                    await conn.ping()
                errors.append(info.value)
            # One for each caller, or their tracebacks would grow into each other.
            assert errors[0] is not errors[1]
            with pytest.raises(ConnectFailed):
                await anext(conn.read_stream("s"))
            with pytest.raises(ConnectFailed):
                await conn.subscribe_live("s").__aenter__()
            with pytest.raises(ConnectFailed):
                await anext(events)
            await trio.sleep(100)
        assert_nothing_left(conn)
    await settle()
    assert len(network.times) == 4
    assert [type(change) for change in changes.seen] == [Connected, Lost, *[Reconnecting] * 3, Closed]
    check_failed(changes.seen[-1].reason)
    # That remains the reason, though the block was left since.
    check_failed((await anext(conn.changes())).reason)
    assert warnings(caplog)[-1].endswith("it was the last")


def check_failed(error):
    assert isinstance(error, ConnectFailed)
    assert [type(attempt) for attempt in error.attempts] == [ConnectionLost, NotReady, NotAuthenticated]
    assert "could not connect to localhost:1113 in 3 attempts" in str(error)


async def test_attempts_are_counted_again_after_each_session():
    network = Network(first := Peer(), DOWN, DOWN, second := Peer(), DOWN, DOWN, Peer())
    async with open_connection(RUNNING_OUT, connect=network.connect) as conn:
        for peer in (first, second):
            await lose(peer)
            await conn.ping()


async def test_they_do_not_limit_the_opening():
    network = Network(DOWN, DOWN, DOWN, DOWN, Peer())
    async with open_connection(RUNNING_OUT.replace(max_attempts=1), connect=network.connect) as conn:
        await conn.ping()


# --- leaving meanwhile


def offline():
    return Network(Peer(), DOWN)


def connecting():
    return Network(Peer(), None)


def identifying():
    return Network(Peer(), Peer(mute=[Command.IDENTIFY_CLIENT]))


def proving():
    return Network(Peer(), Peer(mute=[Command.PING]))


@pytest.mark.parametrize("where", [offline, connecting, identifying, proving])
@pytest.mark.parametrize("how", ["left", "raised", "cancelled"])
async def test_the_block_is_left_meanwhile(where, how, nursery):
    """Closing without a session takes no time, and pending calls raise."""
    network = where()
    peers = [outcome for outcome in network._outcomes if isinstance(outcome, Peer)]
    settings = MUCH_LATER if where is offline else PATIENT
    calls = []
    with trio.CancelScope() as scope, suppress(KeyError):
        async with open_connection(settings, connect=network.connect) as conn:
            changes = Watcher(nursery, conn)
            await lose(peers[0])
            calls = [Call(nursery, conn.read_event, "s", 0), Call(nursery, conn.append, "s", new_events(1))]
            await trio.sleep(1)
            await leave(how, scope)
    assert trio.current_time() == 1
    for call in calls:
        assert isinstance(await call.error(), ConnectionClosed)
    assert all(peer.closed for peer in peers)
    await settle()
    assert isinstance(changes.seen[-1], Closed)
    assert isinstance(changes.seen[-1].reason, ConnectionClosed)
    assert client_tasks() == []


async def leave(how, scope):
    if how == "raised":
        raise KeyError
    if how == "cancelled":
        scope.cancel()
        await trio.sleep_forever()


async def test_a_limit_of_zero_reconnections_is_a_limit():
    network = Network(peer := Peer(), DOWN)
    async with open_connection("ConnectTo=tcp://h;MaxReconnections=0", connect=network.connect) as conn:
        await lose(peer)
        with pytest.raises(ConnectFailed):
            await conn.ping()
    assert len(network.times) <= 2
