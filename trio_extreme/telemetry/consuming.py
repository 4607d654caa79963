"""Subscriptions with a span for each event: from its delivery until the loop asks for the next one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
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


class _Traced(Subscription[E]):
    """Adds the spans to a kind of subscription.

    Each task that iterates has at most one open span. It is the task's current one, so the user's are its children.
    """

    def __init__(self, *args: Any, spans: Spans, **options: Any) -> None:
        super().__init__(*args, **options)
        self._spans = spans
        self._id = f"{self._stream}::{self._group}" if isinstance(self, PersistentSubscription) else str(uuid4())
        self._open_spans: dict[trio.lowlevel.Task, tuple[Span, Token[Context]]] = {}

    async def __anext__(self) -> E:
        # This is a mixin: `super()` is a concrete subscription, not the abstract base that mypy sees.
        return await self._receive_in_span(super().__anext__)  # type: ignore[safe-super]

    def batches(self) -> Batches[E]:
        source: Any = SimpleNamespace(next_list=partial(self._receive_in_span, self.next_list))
        return Batches(source)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._end_span(error)
        for span, _ in self._open_spans.values():
            span.end()
        self._open_spans.clear()
        await super().__aexit__(kind, error, traceback)  # noqa: ASYNC102 - it waits for nothing

    async def _receive_in_span(self, receive: Callable[[], Awaitable[T]]) -> T:
        """End this task's span, receive the next item, and open a span for it unless it is a notice."""
        self._end_span()
        item = await receive()
        if not isinstance(item, Notice):
            span = self._spans.start_handling(item, self._id)
            self._open_spans[trio.lowlevel.current_task()] = span, context.attach(trace.set_span_in_context(span))
        return item

    def _end_span(self, error: BaseException | None = None) -> None:
        if opened := self._open_spans.pop(trio.lowlevel.current_task(), None):
            span, token = opened
            # If the event was received inside a span of the user's that has ended since, this is not the current span.
            if trace.get_current_span() is span:
                context.detach(token)
            if isinstance(error, Exception):
                note_error(span, error)
            span.end()


class TracedCatchUp(_Traced[E], CatchUpSubscription[E]):
    """A catch-up subscription with spans."""


class TracedFiltered(_Traced[Any], FilteredSubscription):
    """A filtered subscription with spans."""


class TracedLive(_Traced[Any], LiveSubscription[Any]):
    """A live subscription with spans."""


class TracedPersistent(_Traced[Any], PersistentSubscription):
    """A persistent subscription with spans."""

    async def next_with_notices(self) -> Any:
        return await self._receive_in_span(super().next_with_notices)


TRACED_SUBSCRIPTIONS: dict[Any, Any] = {
    CatchUpSubscription: TracedCatchUp,
    FilteredSubscription: TracedFiltered,
    LiveSubscription: TracedLive,
    PersistentSubscription: TracedPersistent,
}
