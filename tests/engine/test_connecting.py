"""Failed attempts to connect: their errors, their delays and the memory that they keep."""

import socket
from contextlib import suppress
from random import Random

import pytest

from tests.engine.scripting import fail_to_open
from tests.support.peer import ANONYMOUS, Network
from trio_extreme import ConnectionLost
from trio_extreme.engine.connecting import KEPT_ATTEMPTS, Backoff, ConnectAttempts, open_stream

pytestmark = pytest.mark.usefixtures("autojump_clock")

HERE = ANONYMOUS.replace(host="db.example", port=1234)


# --- a stream


REFUSED = ConnectionRefusedError(111, "Connection refused")
ADVICE = "([Errno 111] Connection refused): is the server up"


@pytest.mark.parametrize(
    ("error", "cause", "words"),
    [
        (REFUSED, None, ADVICE),
        # Trio raises these for a host with one address, and with two.
        (OSError("all attempts failed"), REFUSED, ADVICE),
        (OSError("all attempts failed"), ExceptionGroup("both", [REFUSED, OSError("other")]), ADVICE),
        (socket.gaierror(socket.EAI_NONAME, "Unknown"), None, "'db.example' cannot be looked up (Unknown): check the"),
    ],
)
async def test_failed_connection_names_the_system_error(error, cause, words):
    error.__cause__ = cause
    with pytest.raises(ConnectionLost) as info:
        await open_stream(HERE, Network(error).connect)
    assert words in str(info.value)
    assert info.value.__cause__ is error


async def test_a_bug_is_not_taken_for_a_refusal():
    with pytest.raises(ZeroDivisionError):
        await open_stream(HERE, Network(ZeroDivisionError()).connect)


# --- delays


def test_zero_delay_applies_only_to_the_first_attempt():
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
    error = await fail_to_open(HERE.replace(first_attempts=count), network.connect, match=f"in {count} attempts")
    assert [attempt.__cause__.args[0] for attempt in error.attempts] == list(range(200, 300))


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
