"""Readers with a span for each page, and transactions with a span for each request."""

from collections.abc import Iterable, Sequence
from typing import Any, Self, TypeVar

from opentelemetry.trace import SpanKind

from trio_extreme.client.transaction import Transaction
from trio_extreme.model.appends import read_events
from trio_extreme.model.events import Event, NewEvent
from trio_extreme.model.values import ALL
from trio_extreme.reading.filtered import FilteredLogReader
from trio_extreme.reading.readers import LogReader, Reader, StreamReader
from trio_extreme.telemetry.propagation import with_context
from trio_extreme.telemetry.spans import READ, Spans

E = TypeVar("E", bound=Event)


class _Traced(Reader[E]):
    """Adds the spans to a kind of reader."""

    _stream = ALL

    def __init__(self, *args: Any, spans: Spans, **options: Any) -> None:
        super().__init__(*args, **options)
        self._spans = spans
        self._credentials = options["credentials"]

    async def _next_page(self) -> Sequence[E]:
        with self._spans.request(READ, self._stream, self._credentials):
            return await super()._next_page()


class TracedStreamReader(_Traced[Event], StreamReader):
    """A reader of one stream with spans."""


class TracedLogReader(_Traced[Any], LogReader):
    """A reader of the log with spans."""


class TracedFilteredLogReader(_Traced[Any], FilteredLogReader):
    """A filtered reader of the log with spans."""


class TracedTransaction(Transaction):
    """A transaction with spans."""

    def __init__(self, *args: Any, spans: Spans, **options: Any) -> None:
        super().__init__(*args, **options)
        self._spans = spans
        self._stream = None if self._origin is None else self._origin.stream

    async def __aenter__(self) -> Self:
        with self._spans.request("transactions.start", self._stream, self._credentials):
            return await super().__aenter__()

    async def write(self, events: NewEvent | Iterable[NewEvent]) -> None:
        """Add one event or several, with the span's context in their metadata."""
        batch = read_events(events, self._max_frame_size)
        with self._spans.request("transactions.write", self._stream, self._credentials, SpanKind.PRODUCER) as span:
            await super().write([with_context(event, span.get_span_context()) for event in batch])

    async def _commit(self, id: int) -> None:
        with self._spans.request("transactions.commit", self._stream, self._credentials):
            await super()._commit(id)


TRACED_REQUESTERS: dict[Any, Any] = {
    StreamReader: TracedStreamReader,
    LogReader: TracedLogReader,
    FilteredLogReader: TracedFilteredLogReader,
    Transaction: TracedTransaction,
}
