"""Delivers the first events of a listener that may have been renamed, until a call shows whether it writes to a table.

`checkpoints/sql/first_pass.py` judges that call. This gives it a single event, even with `batch`.
"""

import dis
from collections.abc import Awaitable, Callable, Sequence
from inspect import isfunction
from typing import Any

from trio_extreme.checkpoints.sql.first_pass import Probe
from trio_extreme.listeners.dispatch.options import ListenerOptions
from trio_extreme.listeners.gaps.functions import Functions
from trio_extreme.listeners.handlers import Handlers, has_own_call, ignore, without_own_wrappers
from trio_extreme.listeners.run_state import CheckpointedRun
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.model.events import Event


async def deliver_probes(
    deliver: Callable[[Sequence[Event]], Awaitable[None]],
    events: Sequence[Event],
    options: ListenerOptions,
    run: CheckpointedRun[TransactionalProgress],
) -> Sequence[Event]:
    """Deliver events while the probe is pending, and return the others. Raises `CheckpointError` if it fails."""
    handle = options.handle
    functions = Functions(handle)
    store: Any = options.renames.store
    first_pass = options.renames.first_pass
    assert first_pass is not None
    while events and first_pass.probe is Probe.PENDING and events[0].checkpoint <= first_pass.limit:
        count = next((index for index, event in enumerate(events) if functions.most(event)), len(events))
        if not count and store._needs_db_to_write and _ignores_db(handle):
            raise first_pass.refuse([])
        run.progress.probe = None if count else first_pass
        try:
            await deliver(events[: count or 1])
        finally:
            run.progress.probe = None
        events = () if run.stop_signal.is_set else events[count or 1 :]
    if first_pass.probe is Probe.FAILED:
        raise first_pass.refuse([])
    return events


def _ignores_db(handler: Any) -> bool:
    """Return whether it is certain that a handler never uses its `db`. It is then stopped before a duplicate mail."""
    handler = without_own_wrappers(handler)
    if isinstance(handler, Handlers):
        return not has_own_call(handler) and all(map(_ignores_db, handler._list_callees().values()))
    if not isfunction(handler) or handler.__code__.co_argcount < 2:  # noqa: PLR2004 - the event and `db`
        return handler is ignore
    db = handler.__code__.co_varnames[1]
    # One instruction can name two variables.
    return not any(
        db in (step.argval if isinstance(step.argval, tuple) else (step.argval,))
        for step in dis.get_instructions(handler)
    )
