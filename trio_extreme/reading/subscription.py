"""The base of all subscriptions: an `async with` block in which events, and notices between them, are iterated over."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from itertools import takewhile
from types import TracebackType
from typing import Generic, Self, TypeVar

import trio

from trio_extreme.engine.engine import Engine
from trio_extreme.engine.pending import fresh
from trio_extreme.errors import (
    ConnectFailed,
    ConnectionClosed,
    DropReason,
    ProtocolError,
    StreamDeleted,
    SubscriptionDropped,
    TrioExtremeError,
)
from trio_extreme.model.events import Event
from trio_extreme.model.notices import CaughtUp, FellBehind, Notice, Reconnected, SubscriptionStatistics
from trio_extreme.operations.subscribing import ALL_STREAMS, drop_error, is_tombstone
from trio_extreme.reading.readers import Batches, ListIterator
from trio_extreme.wire.commands import PARSE_ERRORS, Command, command_name
from trio_extreme.wire.framing import SKIPPED, FrameBatch, too_large
from trio_extreme.wire.schema import ResolvedEvent, StreamEventsAppeared

E = TypeVar("E", bound=Event)

logger = logging.getLogger("trio_extreme.subscriptions")

_PUSHED = int(Command.STREAM_EVENT_APPEARED)


class Subscription(ABC, Generic[E]):
    """Under `async with`, an async iterator of events. It has no task of its own: it runs in its consumer's."""

    # The subclasses have the slots, because a class cannot inherit from two bases that both have some.
    _engine: Engine
    _stream: str
    _entered: bool
    _inside: bool

    def __repr__(self) -> str:
        return f"<{type(self).__name__} to {self._name}: {self.statistics().buffered_events} events buffered>"

    @property
    def _name(self) -> str:
        return f"stream {self._stream!r}" if self._stream else "the log of all streams"

    async def __aenter__(self) -> Self:
        if self._entered:
            raise RuntimeError("a subscription can be entered once; ask the connection for another")
        self._entered = True
        self._engine.join(self)
        try:
            await self._start()
        except BaseException:
            self._engine.part(self)
            raise
        self._inside = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._body_ended(kind)
        self._engine.part(self)
        self._stop(SubscriptionDropped(f"the subscription's block to {self._name} was left", DropReason.LEFT))

    def __aiter__(self) -> Self:
        return self

    @abstractmethod
    async def __anext__(self) -> E:
        """Return the next event."""

    @abstractmethod
    async def next_list(self) -> Sequence[E]:
        """Return the next events, as many as arrived together."""

    @abstractmethod
    async def next_with_notices(self) -> E | Notice:
        """Return the next event or notice."""

    def batches(self) -> Batches[E]:
        """Return an iterator over lists of events that arrived together."""
        return Batches(self)

    def with_notices(self) -> WithNotices[E]:
        """Return an iterator over the events and, in the right places between them, notices."""
        return WithNotices(self)

    @property
    def stream(self) -> str:
        """The stream's name, or an empty string for the log of all streams."""
        return self._stream

    @abstractmethod
    def statistics(self) -> SubscriptionStatistics:
        """Return how many events it holds at this moment."""

    @abstractmethod
    async def _start(self) -> None:
        """Prepare for events when the block is entered."""

    def _body_ended(self, kind: type[BaseException] | None) -> None:
        """React to the end of the block, which ended normally (None) or with an exception of this class."""

    @abstractmethod
    def _stop(self, error: TrioExtremeError) -> None:
        """Release everything. A task that still iterates gets this error after the events that it already has."""

    def _meaning(self, command: int, body: bytes) -> TrioExtremeError:
        """Return the error for a frame that is no event."""
        try:
            if command == Command.SUBSCRIPTION_DROPPED:
                return self._drop_error(body)
            if command == SKIPPED:
                return too_large(body)
        except ProtocolError as error:
            return error
        return ProtocolError(f"{command_name(command)} came to a subscription")

    def _drop_error(self, body: bytes) -> TrioExtremeError:
        return drop_error(body, self._stream)

    def _log_end(self, error: TrioExtremeError) -> None:
        """Log that the server, or an error, ended it."""
        if isinstance(error, ConnectFailed | ConnectionClosed):
            # The connection has logged that already, for all its subscriptions.
            return
        if not isinstance(error, SubscriptionDropped):
            logger.info("the subscription to %s ended: %s", self._name, error)
        elif error.reason is not DropReason.LEFT:
            logger.warning("the subscription to %s was dropped: %s", self._name, error)

    def _check_inside(self) -> None:
        if not self._inside:
            msg = "a subscription is iterated over inside its block: async with conn.subscribe(…) as events"
            raise RuntimeError(msg)


class SingleSubscription(ListIterator[E], Subscription[E]):
    """A subscription with one consumer. A second task that iterates over it gets `trio.BusyResourceError`."""

    __slots__ = ("_end_logged", "_engine", "_entered", "_error", "_inside", "_queue", "_stream", "_wants_notices")

    def __init__(self, engine: Engine, stream: str) -> None:
        super().__init__()
        self._engine = engine
        self._stream = stream
        self._entered = False
        self._inside = False
        self._wants_notices = False
        self._error: TrioExtremeError | None = None
        self._end_logged = False
        # The items that the consumer gets next. They count as handed out: after a reconnect we continue behind them.
        self._queue: deque[Sequence[E] | Notice] = deque()

    @abstractmethod
    async def _advance(self) -> None:
        """Wait for the server, and add new items to `_queue`, or set `_error`."""

    async def next_with_notices(self) -> E | Notice:
        """Return the next event or notice."""
        # First, because the other task would get notices too.
        self._refuse_second_task()
        self._wants_notices = True
        try:
            return await anext(self)
        finally:
            self._wants_notices = False

    async def next_list_with_notices(self) -> Sequence[E | Notice]:
        """Return the next events, as many as arrived together, or a list with one notice."""
        self._refuse_second_task()
        self._wants_notices = True
        try:
            return await self.next_list()
        finally:
            self._wants_notices = False

    async def _take(self) -> Sequence[E]:
        self._check_inside()
        if self._queue or self._error is not None:
            await trio.lowlevel.checkpoint()
        while True:
            while self._queue:
                item = self._queue.popleft()
                if not isinstance(item, Notice):
                    return item
                self._log_notice(item)
                if self._wants_notices:
                    # A list of one is handed out at once, so only the caller who wants notices gets it.
                    return [item]  # type: ignore[list-item]
            if self._error is not None:
                if not self._end_logged:
                    self._end_logged = True
                    self._log_end(self._error)
                raise fresh(self._error)
            await self._advance()

    def _log_notice(self, notice: Notice) -> None:
        if isinstance(notice, CaughtUp):
            logger.info("the subscription to %s has caught up", self._name)
        elif isinstance(notice, FellBehind):
            logger.info("the consumer of %s fell behind: going on from the store", self._name)
        elif isinstance(notice, Reconnected) and notice.gap_possible and not self._wants_notices:
            # A consumer that gets notices decides by itself what a gap means.
            logger.warning("the subscription to %s was interrupted: events may be missing", self._name)

    def _read_pushed(self, runs: Sequence[FrameBatch]) -> tuple[Sequence[ResolvedEvent], TrioExtremeError | None]:
        """Return the events of pushed frames, and the error that ends the subscription after them, if there is one."""
        ending: TrioExtremeError | None = None
        bodies: list[bytes] = []
        for command, _, _, payloads in runs:
            if command != _PUSHED:
                ending = self._meaning(command, payloads[0])
                break
            bodies += payloads
        # Joined, the payloads are one message. Parsing that takes a fifth of the time.
        messages: Sequence[ResolvedEvent] | None = _parse(b"".join(bodies))
        if messages is None or len(messages) != len(bodies):
            ending = ProtocolError("a pushed frame is no StreamEventAppeared")
            each = (_parse(body) for body in bodies)
            valid = takewhile(lambda pushed: pushed is not None and len(pushed) == 1, each)
            messages = [pushed[0] for pushed in valid if pushed]
        return self._without_tombstone(messages, ending)

    def _without_tombstone(
        self, messages: Sequence[ResolvedEvent], ending: TrioExtremeError | None
    ) -> tuple[Sequence[ResolvedEvent], TrioExtremeError | None]:
        """End after the stream's tombstone. In the log, or behind a link, a tombstone is an event like others."""
        if self._stream == ALL_STREAMS or not messages:
            return messages, ending
        last = messages[-1].event
        if is_tombstone(last.event_number, last.event_type) and last.event_stream_id == self._stream:
            return messages[:-1], StreamDeleted(self._stream)
        return messages, ending


def _parse(joined: bytes) -> Sequence[ResolvedEvent] | None:
    try:
        return StreamEventsAppeared.FromString(joined).event
    except PARSE_ERRORS:
        return None


class WithNotices(Generic[E]):
    """An async iterator over events and notices, in order."""

    __slots__ = ("_events",)

    def __init__(self, events: Subscription[E]) -> None:
        self._events = events

    def __aiter__(self) -> WithNotices[E]:
        return self

    async def __anext__(self) -> E | Notice:
        return await self._events.next_with_notices()
