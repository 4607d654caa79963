"""Calls a handler and applies `on_error`: retries, skips and parks events, for checkpoints and for groups."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.errors import NotMaster
from trio_extreme.listeners.control import StopSignal
from trio_extreme.listeners.handlers import STOP, UnusableHandler, call_handler, check_awaitable
from trio_extreme.listeners.on_error import OnError, Park, Retry, Stop, decide
from trio_extreme.listeners.parking import parked_link
from trio_extreme.listeners.retry_logging import RETRY_DELAY, Outage, Retries
from trio_extreme.listeners.stalls import HANDLER, Waits, describe
from trio_extreme.listeners.transient_failures import TransientFailures
from trio_extreme.listeners.undeclared import DecodeRetries
from trio_extreme.model.events import Event, NewEvent
from trio_extreme.model.groups import NakAction
from trio_extreme.operations.base import NO_ANSWER

logger = logging.getLogger("trio_extreme.listeners")

Attempt = Callable[[], Awaitable[object]]
Append = Callable[[str, NewEvent], Awaitable[object]]

_NOT_CALLED = object()


class GuardedHandler:
    """A handler with its policy for errors."""

    #: The errors that are not the event's fault, so that `on_error` does not apply.
    _not_of_event: tuple[type[Exception], ...] = (UnusableHandler,)
    #: Whether parking waits while the server says that it is not the leader.
    _waits_for_leader = True
    #: The words with which the log describes the wait for a handler.
    _handling = HANDLER

    def __init__(
        self,
        call: Callable[[Any], Awaitable[object]],
        on_error: OnError | NakAction,
        append: Append,
        *,
        name: str,
        waits: Waits,
        stop_signal: StopSignal,
        is_of_log: bool,
    ) -> None:
        self.stop_signal = stop_signal
        self.last_error: Exception | None = None
        self.errors = 0
        self.transient_failures = TransientFailures(name)
        #: The `id` of each event or list whose handler has failed and is being retried.
        self.retried: set[int] = set()
        self.call, self._on_error, self._append = call, on_error, append
        self._name, self._waits, self._is_of_log = name, waits, is_of_log
        self._retries = Retries(waits)
        #: The number of retries that `on_error` grants to an event.
        self.max_retries = on_error.times if isinstance(on_error, Retry) else 0
        self._decode_retries = DecodeRetries(self.note_error)

    def note_error(self, error: Exception) -> None:
        self.last_error = error

    def attempt(self, retries: int = 0) -> AbstractContextManager[None]:
        """Return a context manager for the calls of the handler that follow this many retries of their events.

        The listener's task enters one for all first attempts, which is cheaper than one for each event.
        """
        return self._decode_retries.attempt(is_last=retries >= self.max_retries)

    async def handle(self, given: Any, attempt: Attempt | None = None) -> bool:
        """Call the handler with an event or a list of events. Return whether that counts as handled.

        If `attempt` is given, it stands for the first call, which was made already.
        """
        # Not `waits.of` or `call_handler`, which would be more calls for each event.
        waits, wait = self._waits, object()
        waits.open[wait] = self._handling, given
        if waits.is_asleep:
            waits.wake()
        retries = 0
        try:
            while True:
                result: Any = _NOT_CALLED
                try:
                    result = self.call(given) if attempt is None else attempt()
                    outcome = await result
                except self._not_of_event as error:
                    self._note_if_transient(given, error)
                    raise
                except Exception as error:  # noqa: BLE001 - it is raised again unless `on_error` says otherwise
                    failure, policy = error, self._note_failure(given, result, error, retries)
                    if not isinstance(policy, Retry):
                        break
                    self._retries.note(wait, error, retries)
                    self.retried.add(id(given))
                else:
                    if outcome is STOP:
                        self.stop()
                    return outcome is not STOP
                await self._wait(policy.delay(retries))
                if self.stop_signal.is_set:
                    return False
                retries += 1
                attempt = partial(self._retry, given, retries)
        finally:
            del waits.open[wait]
            if self.retried:
                self.retried.discard(id(given))
        return await self._give_up(policy, given, failure)

    async def _retry(self, given: Any, retries: int) -> object:
        with self.attempt(retries):
            return await call_handler(self.call, given)

    def stop(self) -> None:
        """End the listener after its current events."""
        self.stop_signal.set_final()

    def _note_if_transient(self, given: Any, error: Exception) -> None:
        if isinstance(error, DatabaseUnavailable):
            self.transient_failures.note(given, error)

    def _note_failure(self, given: Any, result: object, error: Exception, retries: int) -> OnError | NakAction:
        """Count a failure of the handler, and return the policy for it. `result` is what the call returned."""
        if result is not _NOT_CALLED:
            check_awaitable(result, self.call)
        self.last_error = error
        self.errors += 1
        event = given[0] if isinstance(given, list) else given
        return decide(self._on_error, retries, event, is_of_log=self._is_of_log)

    async def _wait(self, seconds: float) -> None:
        await self.stop_signal.sleep(seconds)

    async def _give_up(self, policy: OnError | NakAction, given: Any, error: Exception) -> bool:
        """Apply the policy that follows the last retry. Return whether the event counts as handled."""
        if policy is None:
            raise error
        if isinstance(policy, Stop):
            self._log("ends at", given, error)
            self.stop()
            await trio.lowlevel.checkpoint()
            return False
        event = given[0] if isinstance(given, list) else given
        if isinstance(policy, Park):
            assert policy.stream is not None
            return await self._park(policy.stream, event, error)
        # A handler that has failed because it was cancelled must not lose its event.
        await trio.lowlevel.checkpoint()
        self._log("skipped", event, error)
        return True

    async def _park(self, stream: str, event: Event, error: Exception) -> bool:
        """Append a link to the event. Return False if the stop signal is set while the server cannot be reached."""
        link = parked_link(self._name, event, error)
        outage = Outage(self._waits.who, f"the server to park {event!r}")
        while True:
            try:
                await self._append(stream, link)
            except NO_ANSWER as cause:
                if isinstance(cause, NotMaster) and not self._waits_for_leader:
                    raise
                outage.note(cause)
                await self._wait(RETRY_DELAY)
            else:
                self._log(f"parked in {stream!r}", event, error)
                return True
            if self.stop_signal.is_set:
                return False

    def _log(self, action: str, given: Any, error: Exception) -> None:
        # The error's text may quote the event's data, so it is not logged. It is in the listener's `status`.
        logger.error(
            "listener %r %s %s, whose handler raised %s", self._name, action, describe(given), type(error).__name__
        )
