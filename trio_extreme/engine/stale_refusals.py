"""Tells the leader's `WrongExpectedVersion` from that of a former leader which has not noticed its end.

A node checks the expected version against its own log, and refuses without asking the others. A former leader lacks the
events of its successor, so it refuses versions that are right. But it can commit nothing.

Rule 1: only a refusal that missing events would explain is doubted, so that an ordinary conflict costs nothing.
Rule 2: the node gets one attempt to commit an empty append. A second one might reach its successor.
"""

from typing import Any

import trio

from trio_extreme.engine.current_session import CurrentSession
from trio_extreme.engine.pending import PendingRequest
from trio_extreme.errors import ProtocolError, ServerError, TemporaryError, TrioExtremeError, WrongExpectedVersion
from trio_extreme.model.values import STREAM_EXISTS
from trio_extreme.operations.atomic import AtomicRefusal
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.writing import TOO_HIGH, AppendToUnusedName


def needs_confirmation(request: PendingRequest[Any], refusal: ServerError) -> bool:
    """Return whether a former leader may have refused this change wrongly, and nothing else would notice."""
    operation = request.operation
    if not isinstance(refusal, WrongExpectedVersion) or not operation.changed_stream:
        return False
    # The steps of an empty append have their own proof, and a change in doubt is searched for or stays in doubt.
    if operation.has_steps or (request.doubtful and not operation.is_conclusive(refusal)):
        return False
    conflicts = refusal.conflicts if isinstance(refusal, AtomicRefusal) else (refusal,)
    return all(map(_may_lack_events, conflicts))


def _may_lack_events(conflict: WrongExpectedVersion) -> bool:
    expected = conflict.expected
    actual = conflict.actual
    if expected == STREAM_EXISTS:
        return True
    if expected is None or expected < 0 or expected == TOO_HIGH:
        return False
    return actual is None or actual < expected


async def refusal_stands(request: PendingRequest[Any], current: CurrentSession, seconds: float) -> bool:
    """Return whether the node that refused this change shows within `seconds` that it leads, or cannot be asked to."""
    session = current.session
    operation = request.operation
    if session is None or session.number != request.session:
        await trio.lowlevel.checkpoint()
        return False
    probe = AppendToUnusedName.beside(operation.changed_stream, current.rng, require_master=operation.require_master)
    try:
        with trio.fail_at(min(trio.current_time() + seconds, request.deadline)):
            await session.ask(probe, request.credentials)
    except (trio.TooSlowError, RetryLater, TrioExtremeError) as error:
        if isinstance(error, ProtocolError):
            current.give_up(error, session.number)
        # Another attempt does not help a user who may only write to certain streams.
        return isinstance(error, ServerError) and not isinstance(error, TemporaryError)  # noqa: ASYNC910 - the error was waited for
    return True
