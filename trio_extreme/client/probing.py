"""Finding the end of a stream whose events cannot be read."""

from __future__ import annotations

from trio_extreme.client.connection import Connection
from trio_extreme.errors import OutcomeUnknown, WrongExpectedVersion
from trio_extreme.model.values import MAX_NARROW_NUMBER

_TOO_HIGH = MAX_NARROW_NUMBER - 2
"""An event number that no stream reaches. The last two have a meaning on servers up to 3.9."""


async def ask_last_number(conn: Connection, stream: str) -> int | None:
    """Return the last number that the refusal of an empty append names, if any. Raises `StreamDeleted`.

    Over gRPC, this is the only way to learn it for a soft-deleted stream.
    """
    try:
        return (await conn.append(stream, (), expected=_TOO_HIGH)).last
    except WrongExpectedVersion as error:
        return error.actual
    except OutcomeUnknown as error:
        # The refusal of a second attempt is as good, because the first cannot have written anything.
        if isinstance(error.__cause__, WrongExpectedVersion):
            return error.__cause__.actual
        raise
