"""Each function of traced `Handlers` continues the trace of its event, also in a listener with `batch=`."""

import pytest
from opentelemetry import trace

from tests.bridge.conftest import face, server, settings
from tests.support import bridge_apis as using
from tests.support.listening import running
from trio_extreme import Handlers, Listener, MemoryCheckpoints, NewEvent
from trio_extreme.telemetry import instrument

__all__ = ["face", "server", "settings"]


def current_trace():
    return trace.get_current_span().get_span_context().trace_id


@pytest.mark.parametrize("batch", [None, 100])
async def test_on_trio(traced, spans, batch):
    requests, rows, handlers = [], [], traced.traced(Handlers())

    @handlers.on("Placed")
    async def write_row(_):
        rows.append(current_trace())

    for _ in range(3):
        with spans.tracer.start_as_current_span("request"):
            requests.append(current_trace())
            result = await traced.append("orders", NewEvent("Placed"))
    async with running(listener := Listener(traced, "orders", handlers, checkpoints=MemoryCheckpoints(), batch=batch)):
        await listener.reached(result)
    assert rows == requests


@pytest.mark.parametrize("version", ["26.1"])
@using.in_face
async def test_through_a_face(face, settings, spans):
    requests, rows, handlers = [], [], face.module.Handlers()

    @handlers.on("Placed")
    @face.function
    async def write_row(_):
        rows.append(current_trace())

    async with using.opened(face, settings) as plain:
        conn = instrument(plain, tracer_provider=spans.provider)
        for name in ("Placed", "Ignored", "Placed"):
            with spans.tracer.start_as_current_span("request"):
                requests.append(current_trace())
                result = await face.do(conn.append("orders", NewEvent(name)))
        store = MemoryCheckpoints()
        listener = face.module.Listener(conn, "orders", conn.traced(handlers), checkpoints=store, batch=100)
        async with using.running(face, listener):
            await face.do(listener.reached(result))
    assert rows == requests[::2]
