"""`auto_ack` for asyncio tasks and threads: whether the events that a consumer had are acked or retried.

Rule 1: they are acked if the task or thread that took them was not interrupted meanwhile, or if its `for` statement
asks for the next.
Rule 2: in doubt they are retried.
"""

from __future__ import annotations

import dis
from collections.abc import Callable, Sequence
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from types import FrameType
from typing import NamedTuple

import trio

from trio_extreme.bridge.callers import Caller
from trio_extreme.model.events import PersistentEvent
from trio_extreme.model.groups import NakAction
from trio_extreme.operations.persistent import Nak
from trio_extreme.reading.subscription import logger

_LOOP_STEPS = {code for name, code in dis.opmap.items() if name in ("FOR_ITER", "GET_ANEXT")}


class _Work(NamedTuple):
    events: Sequence[PersistentEvent]
    caller: Caller
    #: The caller's interruptions when it took them.
    before: object

    @property
    def is_finished(self) -> bool:
        caller = self.caller
        return (caller.key is caller.current() or caller.has_returned) and caller.interruptions() == self.before


class AutoAck:
    """Acks or naks for one consumer, through `settle`."""

    def __init__(self, name: str, settle: Callable[[Sequence[PersistentEvent], Nak | None], None]) -> None:
        self._name = name
        self._settle = settle
        self._work: _Work | None = None
        # The last caller, whose interruptions are being counted.
        self._watched: Caller | None = None
        self._is_same_loop = False
        # At the end of the block: True if the work on the last events is finished.
        self._is_done = False

    def begin_loop(self) -> None:
        self._is_same_loop = False

    def refuse_second_caller(self) -> None:
        if self._work is not None:
            raise trio.BusyResourceError(
                "another task has an event of this subscription, which would be acked; with auto_ack one at a time"
            )

    def begin_work(self, caller: Caller) -> None:
        """Note that a caller has just got its events."""
        self._watch(caller)
        self._work = _Work(caller.events, caller, caller.interruptions())
        self._is_same_loop = True

    def ask(self, asker: Caller, frame: FrameType | None) -> None:
        """Settle the events in work, because this frame asks for the next."""
        work = self._work
        if work is None:
            return
        is_same_caller = work.caller.key is asker.key
        if not is_same_caller and not work.caller.has_ended:
            self.refuse_second_caller()
        self._work = None
        if (is_same_caller and self._is_same_loop and _is_for_loop(frame)) or work.is_finished:
            self._settle(work.events, None)
            return
        logger.warning(
            "%s: the work on an event may have been interrupted, so auto_ack lets the group retry it; to avoid that, "
            "take events with a for loop, or ack them yourself",
            self._name,
        )
        self._settle(work.events, (NakAction.RETRY, "its consumer was cancelled"))

    def end(self) -> None:
        """Note the end of the block, where it is left."""
        self._is_done = self._work is not None and self._work.is_finished
        self._watch(None)

    def body_ended(self, error: BaseException | None) -> None:
        """Ack the last events, if they are finished and the block has ended without an exception."""
        work = self._work
        self._work = None
        if work is not None and self._is_done and error is None:
            self._settle(work.events, None)

    def _watch(self, caller: Caller | None) -> None:
        if self._watched is not None and self._watched is not caller:
            self._watched.stop_watching()
        self._watched = caller


def _is_for_loop(frame: FrameType | None) -> bool:
    """Return whether a `for` statement asks for the next item, which shows that its body has run to its end.

    In a generator it shows nothing, because the work is done by whoever gets what that yields.
    """
    if frame is None:
        return False
    code = frame.f_code
    return code.co_code[frame.f_lasti] in _LOOP_STEPS and not code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR)
