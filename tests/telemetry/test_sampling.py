"""A consumer keeps the trace id of every event, and its sampler decides which of those traces it records."""

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased

from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node
from trio_extreme.telemetry import instrument

EVENTS = 50
RATIO = TraceIdRatioBased(0.5)


def current_trace():
    context = trace.get_current_span().get_span_context()
    return context.trace_id, context.trace_flags.sampled


@pytest.mark.parametrize(("options", "records_all"), [({"remote_parent_sampled": RATIO}, False), ({}, True)])
async def test_only_remote_parent_sampled_limits_the_traces_of_a_consumer(autojump_clock, options, records_all):
    provider = TracerProvider(sampler=ParentBased(RATIO, **options), shutdown_on_exit=False)
    produced = []
    consumed = []
    async with open_node(port=None) as node, open_connection(node.settings, connect=node.connect) as plain:
        conn = instrument(plain, tracer_provider=provider)
        for _ in range(EVENTS):
            with provider.get_tracer("shop").start_as_current_span("request"):
                produced.append(current_trace())
                await conn.append("orders", NewEvent("Placed"))
        async with conn.subscribe("orders") as events:
            async for _ in events:
                consumed.append(current_trace())
                if len(consumed) == EVENTS:
                    break
    assert consumed == [(trace_id, is_sampled or records_all) for trace_id, is_sampled in produced]
