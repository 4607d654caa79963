"""Failed attempts to connect: their errors, their delays and the memory that they keep."""

import socket
from contextlib import suppress
from random import Random

import pytest

from tests.support.peer import ANONYMOUS, Network
from trio_extreme import ConnectFailed, ConnectionLost, open_connection
from trio_extreme.engine.connecting import KEPT_ATTEMPTS, Backoff, ConnectAttempts, open_stream

pytestmark = pytest.mark.usefixtures("autojump_clock")

HERE = ANONYMOUS.replace(host="db.example", port=1234)


# --- a stream


def refused_by_both_addresses():
    """Return the error that Trio raises for a host with two addresses."""
    error = OSError("all attempts to connect to localhost:1113 failed")
    error.__cause__ = ExceptionGroup("both", [ConnectionRefusedError(111, "Connection refused"), OSError("other")])
    return error


def refused_by_the_only_address():
    error = OSError("all attempts to connect to localhost:1113 failed")
    error.__cause__ = ConnectionRefusedError(111, "Connection refused")
    return error


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (ConnectionRefusedError(111, "Connection refused"), "([Errno 111] Connection refused): is the server up"),
        (refused_by_both_addresses(), "([Errno 111] Connection refused): is the server up"),
        (refused_by_the_only_address(), "([Errno 111] Connection refused): is the server up"),
        (
            socket.gaierror(socket.EAI_NONAME, "Name or service not known"),
            "'db.example' cannot be looked up (Name or service not known): check the host",
        ),
    ],
)
async def test_why_there_is_none(error, words):
    with pytest.raises(ConnectionLost) as info:
        await open_stream(HERE, Network(error).connect)
    assert words in str(info.value)
    assert info.value.__cause__ is error


async def test_a_bug_is_not_taken_for_a_refusal():
    with pytest.raises(ZeroDivisionError):
        await open_stream(HERE, Network(ZeroDivisionError()).connect)


# --- delays


def test_where_the_first_attempt_comes_at_once_the_next_ones_do_not():
    """Otherwise reconnecting would be a busy loop."""
    backoff, same = Backoff(HERE.replace(reconnect_delay=0, max_reconnect_delay=5), Random(7)), Random(7)
    delays = [backoff.next() for _ in range(100)]
    assert delays[0] == same.uniform(0, 0)
    assert delays[1:] == [same.uniform(0, min(5, 0.001 * 2**number)) for number in range(99)]


def test_the_first_delay_is_bounded_too():
    backoff = Backoff(HERE.replace(reconnect_delay=100, max_reconnect_delay=1), Random(7))
    assert all(backoff.next() <= 1 for _ in range(100))


# --- attempts


async def test_connect_failed_keeps_only_the_newest_errors():
    count = 3 * KEPT_ATTEMPTS
    network = Network(*(OSError(number) for number in range(count)))
    with pytest.raises(ConnectFailed, match=f"in {count} attempts") as info:
        await open_connection(HERE.replace(first_attempts=count), connect=network.connect).__aenter__()
    assert [attempt.__cause__.args[0] for attempt in info.value.attempts] == list(range(200, 300))


@pytest.mark.parametrize("report", [ConnectAttempts.lost, ConnectAttempts.failed])
async def test_reported_errors_lose_all_their_tracebacks(report):
    """Trio raises a group if all addresses of a host refuse, and each of its tracebacks refers to a socket."""
    errors = error, cause, *grouped = [ConnectionLost("gone") for _ in range(4)]
    for each in errors:
        with suppress(ConnectionLost):
            raise each
    error.__cause__, cause.__context__ = cause, ExceptionGroup("attempts", grouped)
    report(ConnectAttempts(HERE, Random(7), is_first=False), error, None)
    assert [each.__traceback__ for each in errors] == [None] * 4
    assert error.__cause__ is cause
