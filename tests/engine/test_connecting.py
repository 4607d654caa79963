"""Failed attempts to connect: their errors, their delays and the memory that they keep."""

import gc
import socket
import weakref
from random import Random

import pytest

from tests.support.peer import ANONYMOUS, Network
from trio_extreme import ConnectFailed, ConnectionLost, ProtocolError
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


def attempts(limit=None, settings=HERE, seed=7):
    return ConnectAttempts(settings, Random(seed), limit)


def give_up(failed, error):
    """The error after the last attempt."""
    with pytest.raises(ConnectFailed) as info:
        failed.failed(error)
    return info.value


def test_a_loss_keeps_nothing_alive():
    kept = []
    error = fail_with_something_large(kept, fail_with_something_large(kept))
    attempts().lost(error)
    gc.collect()
    assert [reference() for reference in kept] == [None] * 2
    assert str(error.__cause__) == "no frame"


def test_of_endless_attempts_the_newest_are_kept():
    count = 3 * KEPT_ATTEMPTS
    failed = attempts(count)
    for number in range(1, count):
        failed.failed(ConnectionLost(str(number)))
    error = give_up(failed, ConnectionLost(str(count)))
    assert [str(attempt) for attempt in error.attempts] == [str(number) for number in range(201, 301)]
    assert f"in {count} attempts" in str(error)


class Large:
    """A stand-in for the buffers of a session."""


def fail_with_something_large(kept, cause=None):
    """An error whose traceback has a frame that holds it."""

    def read():
        large = Large()
        kept.append(weakref.ref(large))
        raise ProtocolError("no frame" if cause is None else "another protocol") from cause

    with pytest.raises(ProtocolError) as info:
        read()
    return info.value


def test_a_group_of_errors_keeps_nothing_alive():
    """Trio raises a group if all addresses of a host refuse, and each of its errors refers to a socket."""
    kept = []
    group = OSError("all attempts failed")
    group.__cause__ = ExceptionGroup("attempts", [fail_with_something_large(kept) for _ in range(2)])
    failed = attempts(2)
    failed.failed(fail_with_something_large(kept, group))
    gc.collect()
    assert [reference() is None for reference in kept] == [True] * 3


def test_what_was_raised_while_another_was_handled_keeps_nothing_either():
    def fail():
        try:
            int("x")
        except ValueError:
            raise ConnectionLost("handled")  # noqa: B904 - it is the context that matters here

    failed = attempts()
    with pytest.raises(ConnectionLost) as info:
        fail()
    failed.failed(info.value)
    assert info.value.__context__ is not None
    assert info.value.__context__.__traceback__ is None
