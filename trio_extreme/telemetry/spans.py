"""The names and attributes of spans, which are those of the vendor's clients."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress

from opentelemetry import trace
from opentelemetry.trace import Link, Span, SpanKind, StatusCode, TracerProvider
from opentelemetry.util.types import AttributeValue

from trio_extreme import __version__
from trio_extreme.engine.changes import Changes
from trio_extreme.errors import ProtocolError
from trio_extreme.model.events import Event
from trio_extreme.model.notices import Connected
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import Credentials, as_str
from trio_extreme.telemetry.propagation import context_of

APPEND, READ, SUBSCRIBE = "streams.append", "streams.read", "streams.subscribe"


class Spans:
    """Opens the spans of one connection."""

    def __init__(self, settings: Settings, changes: Changes, provider: TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("trio_extreme", __version__, provider)
        self._settings = settings
        self._changes = changes

    def request(
        self, name: str, stream: str | None, credentials: Credentials | None, kind: SpanKind = SpanKind.CLIENT
    ) -> AbstractContextManager[Span]:
        """Return a context manager that runs a request in a span."""
        attributes = self._attributes(name, stream, credentials)
        return within(self._tracer.start_span(name, kind=kind, attributes=attributes))

    def start_handling(self, given: Event | Sequence[Event], subscription_id: str) -> Span:
        """Start the span of an event, or of a batch, that is about to be handled.

        If an event's metadata names the span of its append, that is the parent, and the current span is linked.
        Otherwise the parent is the current span. A batch links to the spans of its appends.
        """
        events = [given] if isinstance(given, Event) else given
        streams = {event.stream for event in events}
        attributes = self._attributes(SUBSCRIBE, streams.pop() if len(streams) == 1 else None, None)
        attributes["db.kurrentdb.subscription.id"] = subscription_id
        appends = {context.span_id: context for context in map(context_of, events) if context is not None}
        parent, linked = None, list(appends.values())
        if isinstance(given, Event):
            attributes["db.kurrentdb.event.type"] = given.type
            # An invalid id is no reason to lose the event.
            with suppress(ProtocolError):
                attributes["db.kurrentdb.event.id"] = str(given.id)
            if appends:
                parent = trace.set_span_in_context(trace.NonRecordingSpan(linked[0]))
                linked = [trace.get_current_span().get_span_context()]
        links = [Link(context) for context in linked if context.is_valid]
        return self._tracer.start_span(SUBSCRIBE, parent, SpanKind.CONSUMER, attributes, links)

    def _attributes(
        self, operation: str, stream: str | None, credentials: Credentials | None
    ) -> dict[str, AttributeValue]:
        attributes: dict[str, AttributeValue] = {"db.system": "kurrentdb", "db.operation": operation}
        attributes["server.address"], attributes["server.port"] = self._address()
        user = self._settings.username if credentials is None else credentials.login
        if user:
            attributes["db.user"] = as_str(user)
        if stream is not None:
            attributes["db.kurrentdb.stream"] = as_str(stream)
        return attributes

    def _address(self) -> tuple[str, int]:
        """Return the address of the node that was connected last."""
        changes = self._changes
        for index in range(changes.newest, changes.oldest - 1, -1):
            change = changes.at(index)
            if isinstance(change, Connected):
                return change.host, change.port
        return self._settings.host, self._settings.port


@contextmanager
def within(span: Span) -> Iterator[Span]:
    """Make a span the current one in this block, and end it with the block."""
    with trace.use_span(span, end_on_exit=True, record_exception=False, set_status_on_exception=False):
        try:
            yield span
        except Exception as error:
            note_error(span, error)
            raise


def note_error(span: Span, error: Exception) -> None:
    """Mark a span as failed, with the class of the error only, because its text may contain private data."""
    kind = type(error)
    name = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
    span.set_status(StatusCode.ERROR)
    span.set_attribute("error.type", name)
    span.add_event("exception", {"exception.type": name})
