"""The append that ends a decision. Without an answer it is sent again as it is, within one `operation_timeout`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import trio

from trio_extreme.aggregates.outages import settings_of
from trio_extreme.client.connection import Connection
from trio_extreme.errors import OutcomeUnknown, TrioExtremeError, WrongExpectedVersion
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import WriteResult

RESENDS = 2
"""How often an append is sent again after the connection has given up on its answer."""


@dataclass(frozen=True, slots=True)
class Conflict:
    """The leader has refused an append, because the stream has another number."""

    expected: int
    #: None if the server does not say.
    actual: int | None
    #: Set if an earlier attempt got no answer. Only a read of the stream shows whether that one was written.
    doubt: OutcomeUnknown | None = None

    def is_ahead_of(self, number: int) -> bool:
        """Return whether a read that ends at this number lacks events that the leader had."""
        return number == self.expected if self.actual is None else number < self.actual


async def append_at(conn: Connection, stream: str, number: int, events: Sequence[NewEvent]) -> WriteResult | Conflict:
    """Append events after the one with this number."""
    deadline = trio.current_time() + settings_of(conn).operation_timeout
    try:
        return await conn.append(stream, events, expected=number)
    except WrongExpectedVersion as refusal:
        return Conflict(number, refusal.actual)
    except OutcomeUnknown as error:
        doubt = error
    with trio.move_on_at(deadline):
        for _ in range(RESENDS):
            try:
                return await conn.append(stream, events, expected=number)
            except WrongExpectedVersion as refusal:
                return Conflict(number, refusal.actual, doubt)
            except OutcomeUnknown as error:
                doubt = error
            except TrioExtremeError as error:
                # This error would say that nothing was written.
                raise doubt from error
    raise doubt
