"""Commits the events of a patch in batches, in the way that a listener with `batch` commits those of `Handlers`.

The patch's handler still gets single events, and the result is that of one transaction for each event: after an error
or STOP, exactly the earlier events are committed.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from trio_extreme.listeners.delivery import BatchFailure, commit_in_parts, is_of_event
from trio_extreme.listeners.dispatch.caller_thread_transactions import InCallerThread
from trio_extreme.listeners.handlers import STOP, Handler, Handlers
from trio_extreme.model.events import Event

type Transact = Callable[[Handler, Any], Awaitable[object]]
"""Calls a handler with an event, or with a list of events, in one transaction that leaves the checkpoint as it is."""


async def patch_batch(transact: Transact, handle: Handler, batch: list[Event]) -> object:
    """Pass each event to the handler. Return STOP if the handler does."""

    async def try_together(part: list[Event]) -> BatchFailure | None:
        in_turn = InCallerThread(handle, handle if isinstance(handle, Handlers) else None)
        try:
            if await transact(in_turn, part) is not STOP:
                return None
        except Exception as error:  # A handler can raise anything.
            # Otherwise the event raises the error again when it is handled alone.
            if not is_of_event(error, has_dead_letters=True):
                raise
        return BatchFailure(in_turn.current)

    async def handle_alone(event: Event) -> bool:
        return await transact(handle, event) is not STOP

    return None if await commit_in_parts(batch, try_together, handle_alone) else STOP
