"""Subscriptions with a span for each event: from its delivery until the loop asks for the next one."""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import Token
from types import TracebackType
from typing import Any, Generic, TypeVar
from uuid import uuid4

import trio
from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import Span

from trio_extreme.model.events import Event
from trio_extreme.reading.catch_up import CatchUpSubscription
from trio_extreme.reading.filtered import FilteredSubscription
from trio_extreme.reading.live import LiveSubscription
from trio_extreme.reading.persistent import PersistentSubscription
from trio_extreme.reading.readers import Batches
from trio_extreme.reading.subscription import Subscription
from trio_extreme.telemetry.spans import Spans, note_error

E = TypeVar("E", bound=Event)


class Handling:
    """The open spans of a subscription, at most one for each task that iterates.

    A span is the task's current span until it ends, so the handler's own spans are its children.
    """

    def __init__(self) -> None:
        self._open: dict[trio.lowlevel.Task, tuple[Span, Token[Context]]] = {}

    def begin(self, span: Span) -> None:
        """Open this task's span."""
        token = context.attach(trace.set_span_in_context(span))
        self._open[trio.lowlevel.current_task()] = span, token

    def end(self, error: BaseException | None = None) -> None:
        """Close this task's span, if it has one."""
        mine = self._open.pop(trio.lowlevel.current_task(), None)
        if mine is None:
            return
        span, token = mine
        # If the event was taken inside a span of the user's that has ended since, this is not the current span.
        if trace.get_current_span() is span:
            context.detach(token)
        if isinstance(error, Exception):
            note_error(span, error)
        span.end()

    def end_all(self, error: BaseException | None) -> None:
        """Close the spans of all tasks, because the subscription's block ends."""
        self.end(error)
        for span, _ in self._open.values():
            span.end()
        self._open.clear()


class _Traced(Subscription[E]):
    """Adds the spans to a kind of subscription."""

    def __init__(self, *args: Any, spans: Spans, **options: Any) -> None:
        super().__init__(*args, **options)
        self._spans = spans
        self._id = self._subscription_id()
        self._handling = Handling()

    def _subscription_id(self) -> str:
        return str(uuid4())

    async def __anext__(self) -> E:
        self._handling.end()
        event = await super().__anext__()  # type: ignore[safe-super]
        # With `with_notices` it may be a notice.
        if isinstance(event, Event):
            self._handling.begin(self._spans.of_event(event, self._id))
        return event

    def batches(self) -> Batches[E]:
        """Yield the events in lists, as they arrive, with one span for each list."""
        return Batches(_Lists(self))

    async def next_traced_list(self) -> Sequence[E]:
        """Return the next list of events, and open its span."""
        self._handling.end()
        events = await self.next_list()
        self._handling.begin(self._spans.of_batch(events, self._id))
        return events

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._handling.end_all(error)
        await super().__aexit__(kind, error, traceback)  # noqa: ASYNC102 - it waits for nothing


class _Lists(Generic[E]):
    """The source that `Batches` needs, with spans."""

    def __init__(self, subscription: _Traced[E]) -> None:
        self._subscription = subscription

    async def next_list(self) -> Sequence[E]:
        """Return the next list of events."""
        return await self._subscription.next_traced_list()


class TracedCatchUp(_Traced[E], CatchUpSubscription[E]):
    """A catch-up subscription with spans."""


class TracedFiltered(_Traced[Any], FilteredSubscription):
    """A filtered subscription with spans."""


class TracedLive(_Traced[Any], LiveSubscription[Any]):
    """A live subscription with spans."""


class TracedPersistent(_Traced[Any], PersistentSubscription):
    """A persistent subscription with spans."""

    def _subscription_id(self) -> str:
        return f"{self._stream}::{self._group}"

    async def next_with_notices(self) -> Any:
        """Return the next event or notice."""
        self._handling.end()
        item = await super().next_with_notices()
        if isinstance(item, Event):
            self._handling.begin(self._spans.of_event(item, self._id))
        return item
