"""Events of the Java client, whose metadata has `$traceparent` and `$tracestate`."""

import asyncio
import json

import pytest
from opentelemetry import trace

from trio_extreme import STOP, Listener, MemoryCheckpoints, NewEvent, aio, blocking
from trio_extreme.telemetry import instrument

pytestmark = pytest.mark.versions("4.1.1", "26.1")

SAMPLED = f"00-{0xABC:032x}-{9:016x}-01"
UNSAMPLED = f"00-{0xABC:032x}-{9:016x}-00"
IDS = {"$traceId": f"{0xDEF:032x}", "$spanId": f"{7:016x}"}


def current_trace():
    context = trace.get_current_span().get_span_context()
    return context.trace_id, context.trace_flags.sampled, context.trace_state.to_header()


async def trace_of_handler(conn, spans, metadata):
    async def handle(event):
        seen.append(current_trace())
        return STOP

    seen = []
    await conn.append("parcels", NewEvent.json("Sent", {}, metadata))
    traced = instrument(conn, tracer_provider=spans.provider)
    with spans.tracer.start_as_current_span("service"):
        await Listener(traced, "parcels", traced.traced(handle), checkpoints=MemoryCheckpoints()).run()
    return seen[0]


@pytest.mark.parametrize("others", [{}, {"$traceId": f"{0xABC:032x}", "$spanId": f"{9:016x}"}])
@pytest.mark.parametrize("parent", [SAMPLED, UNSAMPLED])
async def test_a_handler_keeps_the_trace_its_sampling_decision_and_its_state(conn, spans, parent, others):
    metadata = {**others, "$traceparent": parent, "$tracestate": "a=1,b=2"}
    assert await trace_of_handler(conn, spans, metadata) == (0xABC, parent == SAMPLED, "a=1,b=2")
    parents = [span.parent.span_id for span in spans.take() if span.name == "streams.subscribe"]
    assert parents == ([9] if parent == SAMPLED else [])


@pytest.mark.parametrize("parent", [None, 1, [SAMPLED], "", SAMPLED[:-1], f"00-{0:032x}-{9:016x}-01"])
async def test_an_invalid_parent_falls_back_to_the_ids(conn, spans, parent):
    metadata = {**IDS, "$traceparent": parent, "$tracestate": "a=1"}
    assert await trace_of_handler(conn, spans, metadata) == (0xDEF, True, "")


@pytest.mark.parametrize("parent", [SAMPLED, UNSAMPLED, f"00-{0xDEF:032x}-{9:016x}-00"])
async def test_a_parent_that_was_copied_from_an_earlier_event_is_ignored(conn, spans, parent, caplog):
    metadata = {**IDS, "$traceparent": parent, "$tracestate": "Invalid=1"}
    assert await trace_of_handler(conn, spans, metadata) == (0xDEF, True, "")
    assert not caplog.records


@pytest.mark.parametrize("state", [None, 1, [1], "no pairs"])
async def test_an_invalid_state_does_not_lose_the_trace(conn, spans, state):
    assert await trace_of_handler(conn, spans, {"$traceparent": UNSAMPLED, "$tracestate": state}) == (0xABC, False, "")


async def test_a_batch_links_to_both_kinds_of_context(conn, spans):
    await conn.append("parcels", [NewEvent.json("Sent", {}, each) for each in ({"$traceparent": UNSAMPLED}, IDS)])
    async with instrument(conn, tracer_provider=spans.provider).subscribe("parcels") as events:
        await anext(events.batches())
    [batch] = spans.take()
    assert [(link.context.span_id, link.context.trace_flags.sampled) for link in batch.links] == [(9, False), (7, True)]


async def test_an_append_adds_only_its_ids(conn, spans):
    traced = instrument(conn, tracer_provider=spans.provider)
    await traced.append("parcels", NewEvent.json("Sent", {}, {"$traceparent": SAMPLED}))
    stored = json.loads((await conn.read_event("parcels", 0)).metadata)
    assert stored.pop("$traceparent") == SAMPLED
    assert stored.keys() == IDS.keys()


def test_the_trace_continues_in_the_asyncio_and_blocking_apis(event_store_server, spans):
    async def consume():
        conn = instrument(aio.open_connection(event_store_server.settings), tracer_provider=spans.provider)
        async with conn, conn.subscribe("parcels") as events:
            await anext(events)
            return current_trace()

    with blocking.open_connection(event_store_server.settings) as plain:
        plain.append("parcels", NewEvent.json("Sent", {}, {"$traceparent": UNSAMPLED, "$tracestate": "a=1"}))
        with instrument(plain, tracer_provider=spans.provider).subscribe("parcels") as events:
            next(events)
            assert current_trace() == (0xABC, False, "a=1")
    assert asyncio.run(consume()) == (0xABC, False, "a=1")
