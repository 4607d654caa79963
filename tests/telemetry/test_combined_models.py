"""The wrappers around `Handlers.all` nest as those around a single model do."""

import pytest

from tests.telemetry.conftest import Recorder
from trio_extreme import Handlers, NewEvent
from trio_extreme.telemetry import instrument


@pytest.mark.parametrize("is_combined", [False, True])
async def test_the_later_wrapper_is_the_outer_one(event_store_connection, traced, spans, is_combined):
    model = Handlers()

    @model.on("Sold")
    async def handle(event):
        spans.tracer.start_span("work").end()

    await event_store_connection.append("sales", NewEvent("Sold"))
    event = await event_store_connection.read_event("sales", 0)
    later_spans = Recorder()
    later = instrument(event_store_connection, tracer_provider=later_spans.provider)

    await later.traced(traced.traced(Handlers.all(model) if is_combined else model))(event)

    work, inner = spans.take()
    assert work.parent.span_id == inner.context.span_id
    assert len(later_spans.take()) == 1
