"""Finding the end of a stream whose events cannot be read."""

from trio_extreme.client.connection import Connection
from trio_extreme.errors import WrongExpectedVersion
from trio_extreme.operations.writing import TOO_HIGH


async def ask_last_number(conn: Connection, stream: str) -> int | None:
    """Return the last number that the refusal of an empty append names, if any. Raises `StreamDeleted`.

    Over gRPC, this is the only way to learn it for a soft-deleted stream.
    """
    try:
        return (await conn.append(stream, (), expected=TOO_HIGH)).last
    except WrongExpectedVersion as error:
        return error.actual
