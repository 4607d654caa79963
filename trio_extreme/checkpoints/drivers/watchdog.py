"""Notices a silent server in a database other than PostgreSQL, whose drivers allow no heartbeat beside a handler."""

import trio

from trio_extreme.checkpoints.drivers.base import Connection, Database, Unreachable
from trio_extreme.errors import CheckpointError

_CHECKS_PER_TIMEOUT = 4


async def cut_if_silent(connection: Connection) -> None:
    """Cut a connection if one of the store's own statements is slow, and a second login gets no answer."""
    while connection.end_reason is None:
        job = connection.job
        await trio.sleep(connection.database.timeout / _CHECKS_PER_TIMEOUT)
        if job is not None and not job.done.is_set() and not await _answers(connection.database):
            connection.cut("the server does not answer")


async def _answers(database: Database) -> bool:
    with trio.move_on_after(database.timeout):  # noqa: ASYNC912 - connecting is a cancel point
        try:
            await (await database.connect()).close()
        except CheckpointError as error:
            return not isinstance(error, Unreachable)
        return True
    return False
