"""Is this still the same log? `LogCheck` asks the server, for subscriptions, listeners, `reached` and `patch`.

Rule 1: a checkpoint past the end means another log, but only the leader can confirm that (`leaders_end.py`).
Rule 2: so does another event in the place of the event reference, or a position at which no record begins, on any node.
Rule 3: a missing event leaves the answer unknown, because a follower may lag. The consumer continues, and asks again
before each delivery. Once the server has sent something later, the event counts as deleted.
Rule 4: a failed read leaves the answer unknown too, but the consumer waits.
Rule 5: if a read keeps failing while the end of the log can be read, the wait ends in two cases. An event reference
before the checkpoint counts as missing, because the consumer needs nothing from that part of the log, which may be in
an archive. And a failure without a reason counts as rule 2, because gRPC gives none before 24.10.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from operator import call
from typing import Any

import trio

from trio_extreme.engine.engine import Engine
from trio_extreme.errors import CheckpointBeyondEnd, CheckpointError, FrameTooLarge, ServerError, TemporaryError
from trio_extreme.model.advice import AFTER_A_RESTORE
from trio_extreme.model.events import Event
from trio_extreme.model.values import Credentials, Position
from trio_extreme.net.reminders import FIRST_REMINDER
from trio_extreme.operations.reading import (
    LOG_END,
    NO_REASON,
    LogReadFailed,
    ReadAll,
    ReadStream,
    is_unreadable_position,
)
from trio_extreme.reading.background_step import SharedCall
from trio_extreme.reading.event_refs import Answer, EventRef
from trio_extreme.reading.leaders_end import EndCheck, logger

RETRY_DELAY = 1.0
_PATIENCE = 10.0
"""Seconds until a failed read is repeated, and until rule 5 applies."""


class CheckpointOfOtherLog(CheckpointError):
    """The server has another event at the place `ours`, or no record begins there."""

    def __init__(self, who: str, finding: str, ours: Any) -> None:
        super().__init__(f"{who}: {finding} at {ours}, so the checkpoint belongs to another log. {AFTER_A_RESTORE}")
        self.ours = ours


CheckpointMismatch = CheckpointBeyondEnd | CheckpointOfOtherLog
"""The errors to which `on_ahead` applies."""


class LogCheck:
    """Compares what one consumer knows of its log with each server. `who` names the consumer in messages."""

    def __init__(self, engine: Engine, who: str, stream: str, credentials: Credentials | None) -> None:
        self.who = who
        self.end = EndCheck(engine, who, stream, credentials)
        #: The furthest event that the consumer has received.
        self.event_ref: EventRef | None = None
        #: A checkpoint that the consumer's own reads may not test, such as that of its furthest partition.
        self.furthest: Any = None
        #: Gets each server that admits the consumer.
        self.on_fit: Callable[[int], None] = lambda _: None
        #: False from `begin` until the answer is known.
        self.is_complete = True
        self._engine = engine
        self._stream = stream
        self._credentials = credentials
        self._checkpoint: Any = None
        self._compares_end = False
        # An event reference without an id stands for a position at which a record must begin.
        self._unknown: list[EventRef] = []
        self._failing_since: dict[tuple[int, Any], float] = {}
        self._report_at = -inf
        # The engine keeps a shared read for as long as a consumer refers to it.
        self._shared: SharedCall[Any] | None = None

    def note(self, event: Event) -> None:
        """Take a received event as the event reference, unless another partition of the listener is further."""
        checkpoint = event.checkpoint
        if self.event_ref is None or self.event_ref.checkpoint < checkpoint:
            self.event_ref = EventRef(checkpoint, event.id_bytes)

    def begin(self, checkpoint: Any, *, tests_position: bool) -> None:
        """Begin to check a server, for a consumer at a checkpoint. That is None unless it came from a server."""
        self._compares_end = self.furthest is not None and (checkpoint is None or checkpoint < self.furthest)
        self._checkpoint = self.furthest if self._compares_end else checkpoint
        self._unknown = [self.event_ref] if self.event_ref else []
        if tests_position or self._compares_end:
            self._unknown += self._untested_position()
        self.is_complete = False

    async def admits(self, checkpoint: Any) -> bool:
        """Return whether the consumer may continue from a checkpoint, or has to wait. Raises `CheckpointMismatch`."""
        server = self._engine.current.servers
        if checkpoint is not None and (self._checkpoint is None or checkpoint > self._checkpoint):
            self._unknown = [each for each in self._unknown if each.checkpoint > checkpoint]
        try:
            if self._compares_end:
                await self.end.refuse_past_end(self._checkpoint)  # pyright: ignore[reportArgumentType]
                self._compares_end = self.end.recheck_at is not None
            await self._ask_each()
        except (ServerError, TemporaryError) as error:
            if not _is_failure(error):
                raise
            self.report(error)
            return False  # noqa: ASYNC910 - the read has waited
        self.is_complete = not (self._unknown or self._compares_end)
        self.on_fit(server)
        return True

    async def wait(self) -> Answer:
        """Check the current server for a consumer without a subscription. Raises `CheckpointMismatch`."""
        self.begin(None, tests_position=True)
        while not await self.admits(None):  # noqa: ASYNC110 - a server does not announce its recovery
            await trio.sleep(RETRY_DELAY)
        return Answer.SAME if self.is_complete else Answer.UNKNOWN

    async def last_event(self, checkpoint: int | Position, deadline: float | None = None) -> Event | None:
        """Return the last event that a checkpoint covers, if the server has it."""
        is_between = isinstance(checkpoint, Position) and checkpoint.inclusive
        event = await self._read(checkpoint, deadline, backwards=is_between)
        return event if event is not None and event.checkpoint <= checkpoint else None

    async def find_event_ref(self, checkpoint: int | Position, deadline: float | None = None) -> None:  # noqa: ASYNC910 - the read has waited
        """Take the `last_event` as the event reference. The consumer works without one too."""

        async def read() -> EventRef | None:
            event = await self.last_event(checkpoint, deadline)
            return None if event is None else EventRef(event.checkpoint, event.id_bytes)

        with suppress(ServerError, TemporaryError, FrameTooLarge):
            self.event_ref = await self._share(checkpoint, read)

    def report(self, error: Exception, reaction: str = "waits for the server") -> None:
        """Log a failed read, at most once a minute."""
        if trio.current_time() >= self._report_at:
            self._report_at = trio.current_time() + FIRST_REMINDER
            logger.warning("%s %s: %s", self.who, reaction, error)

    def _untested_position(self) -> list[EventRef]:
        """Return the checkpoint as a place to read, if it is a position that no other read tests."""
        place = self._checkpoint
        is_tested = any(each.checkpoint == place for each in self._unknown)
        return [EventRef(place, b"")] if isinstance(place, Position) and not is_tested else []

    async def _ask_each(self) -> None:  # noqa: ASYNC910 - the read has waited
        """Keep the places whose answer is unknown. After a failure it reads on, so that all waits of rule 5 overlap."""
        unknown = []
        failure = None
        for event_ref in self._unknown:
            try:
                if await self._ask(event_ref) is Answer.UNKNOWN:
                    unknown.append(event_ref)
            except ServerError as error:
                if isinstance(error, TemporaryError):
                    raise
                failure = failure or error
                # The event reference may never answer. This loop reaches the new place too.
                self._unknown += self._untested_position()
        if failure is not None:
            raise failure
        self._unknown = unknown

    async def _ask(self, event_ref: EventRef) -> Answer:
        """Return the answer of one place in the log. Raises `CheckpointOfOtherLog`, and the error of a failed read."""
        place = event_ref.checkpoint
        key = self._engine.current.servers, place
        since = self._failing_since.pop(key, trio.current_time())
        try:
            answer: Answer = await self._share(event_ref, partial(self._compare, event_ref))
        except (ServerError, FrameTooLarge) as error:
            is_refused = is_unreadable_position(error)
            if isinstance(error, LogReadFailed) or (is_refused and NO_REASON.search(str(error))):
                await self._read(LOG_END, backwards=True)  # noqa: ASYNC120 - the read is repeated
                self._failing_since[key] = since
                if trio.current_time() < since + _PATIENCE:
                    raise
                if self._checkpoint is not None and place < self._checkpoint:
                    self.report(error, "continues without comparing its last event")
                    return Answer.UNKNOWN
            if is_refused:
                raise CheckpointOfOtherLog(self.who, "the server cannot read its log", place) from error
            if _is_failure(error):
                raise
            return Answer.UNKNOWN  # noqa: ASYNC910 - the read has waited
        if answer is Answer.ANOTHER:
            raise CheckpointOfOtherLog(self.who, "the server has another event", place)
        return answer

    async def _compare(self, event_ref: EventRef) -> Answer:
        event = await self._read(event_ref.checkpoint)
        if event is not None and not event_ref.id_bytes:
            return Answer.SAME
        if event is None or event.checkpoint != event_ref.checkpoint:
            return Answer.UNKNOWN
        return event_ref.compare(event.link or event, event if event.resolved else None)

    async def _share(self, question: object, read: Callable[[], Awaitable[Any]]) -> Any:
        key = self._engine.current.servers, self._stream, question
        self._shared = self._engine.shared_reads.setdefault(key, SharedCall(call))  # pyright: ignore[reportArgumentType]
        # After a reconnect, a thousand subscriptions to one stream ask the same question.
        return await self._shared(read, is_valid=lambda known: known is Answer.SAME or isinstance(known, EventRef))  # pyright: ignore[reportOptionalCall]

    async def _read(self, place: Any, deadline: float | None = None, *, backwards: bool = False) -> Event | None:
        """Return the event in a place. If there is none, this can be its neighbour."""
        read: Any = ReadStream(self._stream, place, 1, backwards=True, resolve_links=True, require_master=False)
        if isinstance(place, Position):
            # Only this form reaches the server unchanged in a backward read.
            start = Position(place.commit, place.commit if backwards else place.prepare)
            read = ReadAll(start, 1, backwards=backwards, resolve_links=True, require_master=False)
        page: Any = await self._engine.requests.call(read, self._credentials, deadline=deadline)
        return page.events[0] if page.events else None


def _is_failure(error: Exception) -> bool:
    """Return whether a read has failed. Other errors say that an event is gone, forbidden or too large."""
    return isinstance(error, TemporaryError | LogReadFailed) or type(error) is ServerError
