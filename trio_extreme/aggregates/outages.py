"""The time that a call has left when an earlier one for its stream has got no answer.

A call's `operation_timeout` begins only with its turn, because a queue behind a healthy server may take any time. But
the time that it has waited for an absent server counts, or else the timeouts of a queue would add up.
"""

import trio

from trio_extreme.aggregates.turns import Outage, Step, Turn
from trio_extreme.client.connection import Connection, engine_of
from trio_extreme.client.probing import ask_last_number
from trio_extreme.engine.pending import RETRY_DELAY
from trio_extreme.errors import OperationTimedOut, TemporaryError, TooManyConflicts, TrioExtremeError
from trio_extreme.model.settings import spelling_of


def note_outage(conn: Connection, turn: Turn, error: TrioExtremeError) -> None:
    """Leave word for the next calls in its queues that this one has ended without an answer."""
    if isinstance(error, TooManyConflicts):
        # The server has answered each attempt.
        return
    now = trio.current_time()
    if turn.step in (Step.FUNCTION, Step.METADATA) and conn.is_connected:
        # The function may have used another connection, so the next call has to ask before it gives up.
        since = now
    else:
        since = max(turn.step_began, now - engine_of(conn).settings.operation_timeout)
    _mark(turn, Outage(since, str(error), spares_reads=conn.is_connected and turn.step is not Step.READ))


async def wait_out(conn: Connection, turn: Turn, outage: Outage) -> None:
    """Return when the server answers again. Raises `OperationTimedOut` once the call has had its time."""
    turn.begin(Step.SERVER)
    # Calls for its other streams wait for the server too.
    _mark(turn, outage)
    with trio.move_on_at(max(turn.called, outage.since) + engine_of(conn).settings.operation_timeout) as scope:
        # No question is sent for a call whose time is up.
        await trio.lowlevel.checkpoint()
        while not await _answers(conn, next(iter(turn.queues)), outage):  # noqa: ASYNC110 - only asking shows it
            await trio.sleep(RETRY_DELAY)
    if scope.cancelled_caught:
        raise OperationTimedOut(
            f"no answer within {describe_timeout(conn)}, and nothing was written; "
            f"an earlier call for stream {turn.streams} has failed: {outage.reason}"
        )
    _mark(turn, None)
    turn.begin(Step.READ)


def _mark(turn: Turn, outage: Outage | None) -> None:
    for queue in turn.queues.values():
        queue.outage = outage


async def _answers(conn: Connection, stream: str, outage: Outage) -> bool:
    """Ask a harmless question, which can be given up at any moment. The call's own append would be left in doubt."""
    try:
        await (ask_last_number(conn, stream) if outage.spares_reads else conn.last_number(stream))
    except TrioExtremeError as error:
        # Any other error is an answer. The call itself will meet it, if it matters.
        return not isinstance(error, TemporaryError)
    return True


def describe_timeout(conn: Connection) -> str:
    """Return the value of `operation_timeout`, and its name as the user has spelled it."""
    settings = engine_of(conn).settings
    return f"{settings.operation_timeout:g} s ({spelling_of(settings).name('operation_timeout')})"
