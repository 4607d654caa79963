"""Subscriptions with a span for each event: from its delivery until the loop asks for the next one."""

from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from contextvars import Token
from functools import partial
from types import SimpleNamespace, TracebackType
from typing import Any, TypeVar
from uuid import uuid4

import trio
from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import Span

from trio_extreme.model.events import Event
from trio_extreme.model.notices import Notice
from trio_extreme.reading.catch_up import CatchUpSubscription
from trio_extreme.reading.filtered import FilteredSubscription
from trio_extreme.reading.live import LiveSubscription
from trio_extreme.reading.persistent import PersistentSubscription
from trio_extreme.reading.readers import Batches
from trio_extreme.reading.subscription import Subscription
from trio_extreme.telemetry.spans import Spans, note_error

E = TypeVar("E", bound=Event)
T = TypeVar("T", bound=Event | Sequence[Event] | Notice)


class HandlingSpans:
    """The spans of one subscription's events.

    Each task or thread that iterates has at most one open span. It is its current one, so the user's are its children.
    """

    def __init__(self, spans: Spans, subscription_id: str, current_taker: Callable[[], Hashable]) -> None:
        self._spans = spans
        self._id = subscription_id
        self._current_taker = current_taker
        self._open: dict[Hashable, tuple[Span, Token[Context]]] = {}

    def around(self, receive: Callable[[], Awaitable[T]]) -> Coroutine[Any, Any, T]:
        """End the taker's span, and return a coroutine that receives the next item and opens a span for it."""
        # At once, because `asyncio.wait_for` may await the coroutine in a task of its own.
        taker = self._current_taker()
        self._end(taker)
        return self._receive(taker, receive)

    def close(self, error: BaseException | None) -> None:
        """End all spans, that of the current taker with the error of the block."""
        self._end(self._current_taker(), error)
        while self._open:
            self._open.popitem()[1][0].end()

    async def _receive(self, taker: Hashable, receive: Callable[[], Awaitable[T]]) -> T:
        item = await receive()
        if not isinstance(item, Notice):
            span = self._spans.start_handling(item, self._id)
            self._open[taker] = span, context.attach(trace.set_span_in_context(span))
        return item

    def _end(self, taker: Hashable, error: BaseException | None = None) -> None:
        if opened := self._open.pop(taker, None):
            span, token = opened
            # If the event was received inside a span of the user's that has ended since, this is not the current span.
            if trace.get_current_span() is span:
                context.detach(token)
            if isinstance(error, Exception):
                note_error(span, error)
            span.end()


class TracedSubscription(Subscription[E]):
    """Adds the spans to a kind of subscription."""

    def __init__(self, *args: Any, spans: Spans, **options: Any) -> None:
        super().__init__(*args, **options)
        self._spans = spans
        self._id = f"{self._stream}::{self._group}" if isinstance(self, PersistentSubscription) else str(uuid4())
        self._handling = self._handling_for(trio.lowlevel.current_task)

    def _handling_for(self, current_taker: Callable[[], Hashable]) -> HandlingSpans:
        return HandlingSpans(self._spans, self._id, current_taker)

    async def __anext__(self) -> E:
        # This is a mixin: `super()` is a concrete subscription, not the abstract base that mypy sees.
        return await self._handling.around(super().__anext__)  # type: ignore[safe-super]

    def batches(self) -> Batches[E]:
        source: Any = SimpleNamespace(next_list=partial(self._handling.around, self.next_list))
        return Batches(source)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._handling.close(error)
        await super().__aexit__(kind, error, traceback)  # noqa: ASYNC102 - it shields itself


class TracedCatchUp(TracedSubscription[E], CatchUpSubscription[E]):
    """A catch-up subscription with spans."""


class TracedFiltered(TracedSubscription[Any], FilteredSubscription):
    """A filtered subscription with spans."""


class TracedLive(TracedSubscription[Any], LiveSubscription[Any]):
    """A live subscription with spans."""


class TracedPersistent(TracedSubscription[Any], PersistentSubscription):
    """A persistent subscription with spans."""

    async def next_with_notices(self) -> Any:
        return await self._handling.around(super().next_with_notices)

    def _take_ready(self) -> Sequence[Any]:
        # Each event has to be iterated over, so that its handler runs in the event's own span.
        return ()


TRACED_SUBSCRIPTIONS: dict[Any, Any] = {
    CatchUpSubscription: TracedCatchUp,
    FilteredSubscription: TracedFiltered,
    LiveSubscription: TracedLive,
    PersistentSubscription: TracedPersistent,
}
