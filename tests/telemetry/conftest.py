"""A connection whose spans are kept."""

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.support.helpers import assert_nothing_left
from trio_extreme.telemetry import instrument


class Recorder:
    """The spans that have ended, in that order."""

    def __init__(self):
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.tracer = self.provider.get_tracer("user")

    def take(self):
        """Return the spans that have ended since the last call."""
        found = list(self._exporter.get_finished_spans())
        self._exporter.clear()
        return found


@pytest.fixture
def spans():
    return Recorder()


@pytest.fixture
async def traced(event_store_connection, spans, autojump_clock):
    yield instrument(event_store_connection, tracer_provider=spans.provider)
    assert_nothing_left(event_store_connection)
