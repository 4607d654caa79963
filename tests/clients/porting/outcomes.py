"""Makes the results and errors of the two clients comparable."""

import time
from dataclasses import dataclass

from kurrentdbclient import RecordedEvent, StreamState, exceptions

from tests.clients.porting.guide import code_in, evaluate, table
from trio_extreme import ANY, NO_STREAM, STREAM_EXISTS, Position, TrioExtremeError, blocking

PATIENCE = 60
"""The number of seconds after which a test stops waiting, and fails."""

OUR_STATES = {StreamState.ANY: ANY, StreamState.NO_STREAM: NO_STREAM, StreamState.EXISTS: STREAM_EXISTS}
OUR_ERRORS = {
    getattr(exceptions, name): tuple(map(evaluate, code_in(ours)))
    for theirs, ours in table("Errors")
    for name in code_in(theirs)
}


def our_version(version):
    """Translate a value of `current_version`."""
    return OUR_STATES.get(version, version)


def position_of(commit):
    return Position(commit, commit)


@dataclass(eq=False)
class Raised:  # noqa: PLW1641 - it is never hashed
    """An error. One of kurrentdbclient equals one of ours if the guide's `except` clause for it catches ours."""

    error: Exception

    def __eq__(self, other):
        if not isinstance(other, Raised):
            return NotImplemented
        theirs, ours = sorted([self.error, other.error], key=lambda error: isinstance(error, TrioExtremeError))
        if isinstance(theirs, TrioExtremeError) == isinstance(ours, TrioExtremeError):
            return type(theirs) is type(ours)
        listed = next(kind for kind in type(theirs).__mro__ if kind in OUR_ERRORS)
        return isinstance(ours, OUR_ERRORS[listed])


def outcome(function, *arguments, **options):
    """Return the result of a call, or its client's error. Any other exception is a fault of the test."""
    try:
        return function(*arguments, **options)
    except (exceptions.KurrentDBClientError, TrioExtremeError) as error:
        return Raised(error)


def failure(function, *arguments, **options):
    """Return the error of a call, or None if it succeeds."""
    result = outcome(function, *arguments, **options)
    return result if isinstance(result, Raised) else None


def label(event):
    """Return the stream, number and type of an event of either client."""
    if isinstance(event, RecordedEvent):
        return event.stream_name, event.stream_position, event.type
    return event.stream, event.number, event.type


def labels(events):
    return [label(event) for event in events]


def types(events):
    return [event.type for event in events]


def take(subscription, count):
    """Return the first events of a subscription of either client, and close it."""
    with blocking.fail_after(PATIENCE), subscription as events:
        return [next(events) for _ in range(count)]


def up_to_last(subscription, once_open=lambda: None):
    """Return the events of a subscription of either client before the first of the type Last, and close it."""
    with blocking.fail_after(PATIENCE), subscription as events:
        once_open()
        found = []
        while (event := next(events)).type != "Last":
            found.append(event)
        return found


def wait_for(function):
    """Return the first true result of a function."""
    deadline = time.monotonic() + PATIENCE
    while not (result := function()):
        assert time.monotonic() < deadline
        time.sleep(0.02)  # The other client runs on the real clock.
    return result
