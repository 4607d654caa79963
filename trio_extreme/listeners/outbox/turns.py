"""Lets the replicas of an outbox take turns. None of them leads, so idle replicas write nothing.

Rule 1: a replica claims the record before it calls the handler, and renews the claim while the handler runs.
Rule 2: the claim ends when the event is recorded, when the handler fails, or when another replica has seen no change
in `_POLLS` answers of the server. It counts answers instead of seconds, so no outage and no clock ends a claim.
Rule 3: a handler is cancelled only if the record has passed its event: another replica has handled it, or an operator
has skipped it.
"""

import logging
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from uuid import uuid4

import trio

from trio_extreme.checkpoints.base import CheckpointMoved
from trio_extreme.checkpoints.texts import to_text
from trio_extreme.errors import TrioExtremeError
from trio_extreme.listeners.handlers import STOP, Handler, call_handler, has_own_call, without_own_wrappers
from trio_extreme.listeners.handlers.base import BaseHandlers
from trio_extreme.listeners.outbox.ledger import Ledger
from trio_extreme.listeners.outbox.record import Anchor, Attempt, Record, StoredRecord, is_internal
from trio_extreme.model.events import Event
from trio_extreme.net.nursery import open_plain_nursery

logger = logging.getLogger("trio_extreme.listeners")

_RENEWAL_INTERVAL = 2.5
_POLL_INTERVAL = 0.2
_POLLS = 50


class Turns:
    """Calls the handler of one replica. `is_halting` tells whether its listener is to pause or to end."""

    def __init__(self, ledger: Ledger, handle: Handler, is_halting: Callable[[], bool]) -> None:
        self._ledger = ledger
        self._handle = handle
        self._inner = without_own_wrappers(handle)
        self._is_halting = is_halting
        self._token = uuid4().hex[:12]
        # The event at which this replica is, and since when.
        self._event: Anchor | None = None
        self._since = 0.0

    @property
    def _replica(self) -> str:
        # A process may have been forked since the outbox was created.
        return f"{socket.gethostname()}:{os.getpid()}/{self._token}"

    async def take(self, event: Event) -> object:
        """Call the handler when it is this replica's turn, unless another replica has handled the event by then."""
        ledger = self._ledger
        ledger.require_current()
        if is_internal(event, ledger.source.stream) or self._is_handled(event):
            return None
        if self._lacks_function(event):
            ledger.passed = event.checkpoint
            return None
        anchor = Anchor.of(event)
        if ledger.handled is not None and ledger.handled[0] == anchor:
            # A reconnect has come between the handler and its record.
            ledger.handled = anchor, event.checkpoint
            return None
        if anchor != self._event:
            self._event, self._since = anchor, trio.current_time()
        try:
            outcome = await self._claim_and_call(event)
        except Exception as error:
            # Whatever has failed, the claim must not outlast this attempt.
            await self._release(None if isinstance(error, CheckpointMoved) else type(error).__name__)  # noqa: ASYNC120 - the next run gets the event
            raise
        if outcome is STOP:
            await self._release(None)
        return outcome

    def _is_handled(self, event: Event) -> bool:
        return bool(self._ledger.furthest.checkpoint >= event.checkpoint)

    def _lacks_function(self, event: Event) -> bool:
        handlers = self._inner
        if not isinstance(handlers, BaseHandlers) or has_own_call(handlers):
            return False
        if handlers._has_function_for(event) or handlers._has_own_decoding(event):
            return False
        try:
            handlers._find(event)
        except TrioExtremeError:
            # The type is unknown. The event needs a turn, so that operators see it, and a newer replica can take it.
            return False
        return True

    async def _claim_and_call(self, event: Event) -> object:
        ledger = self._ledger
        outcome = None
        async with open_plain_nursery() as nursery:
            nursery.start_soon(self._renew, event, nursery.cancel_scope)
            for stored in ledger.records:
                await self._claim(stored, event)
            ledger.require_current()
            if not self._is_handled(event):
                ledger.is_handling = True
                try:
                    outcome = await call_handler(self._handle, event)
                finally:
                    ledger.is_handling = False
                if outcome is not STOP:
                    ledger.handled = Anchor.of(event), event.checkpoint
            nursery.cancel_scope.cancel()
        return outcome

    async def _claim(self, stored: StoredRecord, event: Event) -> None:
        """Return when this replica has the claim, or the event is handled."""
        ledger = self._ledger
        anchor = Anchor.of(event)
        polls, seen = 0, stored.metadata.version

        def claim(record: Record) -> Record | None:
            ledger.require_current()
            has_expired = polls >= _POLLS and stored.metadata.version == seen
            if self._is_handled(event) or not (record.claim in (None, self._replica) or has_expired):
                return None
            before = record.attempt
            error = before.error if before is not None and before.event == anchor else None
            attempt = Attempt(anchor, to_text(event.checkpoint, record.stream), self._seconds, error)
            return replace(record, claim=self._replica, attempt=attempt)

        while not await ledger.retry(stored.update, claim) and not self._is_handled(event):
            if self._is_halting():
                raise CheckpointMoved(f"{ledger.who} leaves its event to another replica")
            await trio.sleep(_POLL_INTERVAL)
            await ledger.retry(stored.read)
            polls = polls + 1 if stored.metadata.version == seen else 0
            seen = stored.metadata.version

    @property
    def _seconds(self) -> int:
        return int(trio.current_time() - self._since)

    def _change_own(self, record: Record, *, keeps_claim: bool, error: str | None = None) -> Record | None:
        if record.claim != self._replica or (attempt := record.attempt) is None:
            return None
        attempt = attempt._replace(seconds=self._seconds, error=error or attempt.error)
        return replace(record, claim=record.claim if keeps_claim else None, attempt=attempt)

    async def _renew(self, event: Event, turn: trio.CancelScope) -> None:
        ledger = self._ledger
        while True:
            await trio.sleep(_RENEWAL_INTERVAL)
            # If the claim is lost meanwhile, the event is repeated.
            with suppress(TrioExtremeError):
                for stored in ledger.records:
                    if not await stored.update(partial(self._change_own, keeps_claim=True)) and ledger.is_handling:
                        await stored.read()
                if ledger.is_handling and self._is_handled(event):
                    logger.warning("%s cancels its handler of %s, which was skipped or handled", ledger.who, event)
                    turn.cancel()

    async def _release(self, error: str | None) -> None:
        """Let another replica try the event. If the server is unavailable, the claim expires."""
        with suppress(TrioExtremeError):
            for stored in self._ledger.records:
                await stored.update(partial(self._change_own, keeps_claim=False, error=error))
