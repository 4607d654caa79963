"""The append that ends a decision. Without an answer it is sent again as it is, within one `operation_timeout`.

For several streams it is an atomic append, which checks those that get no events. A server reports success for event
ids that it knows, even if a check is false. That is right here, because no two decisions have the same ids.

An atomic append must have events. So a decision without any is confirmed stream by stream, after all were read. Numbers
only grow, so all were current when the first was confirmed.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from trio_extreme.client.connection import Connection, engine_of
from trio_extreme.errors import OutcomeUnknown, TrioExtremeError, WrongExpectedVersion
from trio_extreme.model.appends import NewAppend
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import Position, as_str
from trio_extreme.operations.atomic import CHECKS
from trio_extreme.operations.filtering import CheckFilterSupport

RESENDS = 2
"""How often an append is sent again after the connection has given up on its answer."""


@dataclass(frozen=True, slots=True)
class Conflict:
    """The leader has refused an append, because this stream has another number."""

    stream: str
    expected: int
    #: None if the server does not say.
    actual: int | None
    #: Set if an earlier attempt got no answer. Only a read of the streams shows whether that one was written.
    doubt: OutcomeUnknown | None = None

    def is_ahead_of(self, number: int) -> bool:
        """Return whether a read that ends at this number lacks events that the leader had."""
        return number == self.expected if self.actual is None else number < self.actual


async def require_checks(conn: Connection) -> None:
    """Raise `Unsupported` unless the server has atomic appends with checks."""
    if not engine_of(conn).settings.grpc:
        raise CHECKS.missing_over_tcp()
    traits = await engine_of(conn).requests.call(CheckFilterSupport())
    if not traits.has_checks:
        raise CHECKS.missing()


async def confirm(conn: Connection, numbers: Mapping[str, int]) -> Conflict | None:
    """Have the leader confirm that these are the last numbers of their streams, or return the first conflict."""
    for stream, number in numbers.items():
        outcome = await _send(conn, {stream: number}, partial(conn.append, stream, (), expected=number))
        if isinstance(outcome, Conflict):
            return outcome
    return None  # noqa: ASYNC910 - there is a stream


async def append_at(
    conn: Connection, numbers: Mapping[str, int], events: Mapping[str, Sequence[NewEvent]]
) -> Position | Conflict | None:
    """Append events if all streams end at these numbers. Return the position of the last event, if it is known."""
    appends = [NewAppend(stream, new, numbers[stream]) for stream, new in events.items() if new]
    if not appends:
        # No listener ever gets to the position of an empty append.
        return await confirm(conn, numbers)
    if len(numbers) == 1:
        stream, new, number = appends[0]
        result = await _send(conn, numbers, partial(conn.append, stream, new, expected=number))
        return result if isinstance(result, Conflict) else result.position
    checks = {stream: number for stream, number in numbers.items() if not events[stream]}
    results = await _send(conn, numbers, partial(conn.append_atomically, appends, checks=checks))
    return results if isinstance(results, Conflict) else results[-1].position


async def _send[T](conn: Connection, numbers: Mapping[str, int], append: Callable[[], Awaitable[T]]) -> T | Conflict:
    deadline = trio.current_time() + engine_of(conn).settings.operation_timeout
    try:
        return await append()
    except WrongExpectedVersion as refusal:
        return _conflict(refusal, numbers, None)
    except OutcomeUnknown as error:
        doubt = error
    with trio.move_on_at(deadline):  # noqa: ASYNC912 - the loop runs at least once
        for _ in range(RESENDS):
            try:
                return await append()
            except WrongExpectedVersion as refusal:
                return _conflict(refusal, numbers, doubt)
            except OutcomeUnknown as error:
                doubt = error
            except TrioExtremeError as error:
                # This error would say that nothing was written.
                raise doubt from error
    raise doubt


def _conflict(refusal: WrongExpectedVersion, numbers: Mapping[str, int], doubt: OutcomeUnknown | None) -> Conflict:
    # For an atomic append, the name is the peer's.
    stream = as_str(refusal.stream) if refusal.stream in numbers else next(iter(numbers))
    return Conflict(stream, numbers[stream], refusal.actual, doubt)
