"""`telemetry.instrument` for the connections of both APIs."""

import asyncio
from contextlib import suppress

import pytest
from opentelemetry import trace
from opentelemetry.trace import StatusCode

import trio_extreme
from tests.support.accounts import TYPES, Account, deposit, evolve
from tests.support.bridge_apis import PATIENCE, in_face, opened, rest_of_group, running, trio_threads, write
from tests.support.helpers import new_events
from tests.telemetry.conftest import spans
from trio_extreme import STOP, InvalidArgument, MemoryCheckpoints, aio
from trio_extreme.telemetry import instrument

__all__ = ["spans"]


def traced_connection(face, settings, spans):
    return instrument(face.module.open_connection(settings), tracer_provider=spans.provider)


def ancestry(spans, span_id):
    """Return the names of a span and of its parents."""
    by_id, names = {span.context.span_id: span for span in spans}, []
    while span := by_id.get(span_id):
        names.append(span.name)
        span_id = span.parent and span.parent.span_id
    return names


def current_span_id():
    return trace.get_current_span().get_span_context().span_id


def test_one_trace_runs_from_a_request_over_a_command_to_the_handler(face, settings, spans):
    conn, handled = traced_connection(face, settings, spans), []

    async def handle(event):
        with spans.tracer.start_as_current_span("handler"):
            handled.append(current_span_id())
            await face.do(conn.append("bills", new_events(1)))

    async def serve():
        async with face.block(conn), running(face, listener):
            with spans.tracer.start_as_current_span("POST /deposits"):
                decision = await face.do(accounts.decide("a", deposit(1)))
            await face.do(listener.reached(decision))

    accounts = face.module.Aggregates(conn, TYPES, initial=Account, evolve=evolve)
    listener = face.module.Listener(conn, "a", conn.traced(face.function(handle)), checkpoints=MemoryCheckpoints())
    for _ in range(2):
        face.run(serve())
        ended = spans.take()
        assert ancestry(ended, handled[-1]) == ["handler", "streams.subscribe", "streams.append", "POST /deposits"]
        assert [span.name for span in ended if span.parent and span.parent.span_id == handled[-1]] == ["streams.append"]
        assert trio_threads() == []


@pytest.mark.parametrize("kind", ["subscribe", "subscribe_persistent"])
@in_face
async def test_the_span_of_an_event_is_current_in_the_loop(face, settings, spans, kind):
    write(settings, 0, group=True)
    async with opened(face, settings) as plain:
        conn, seen = instrument(plain, tracer_provider=spans.provider), []
        await face.do(conn.append("people", new_events(2)))
        subscription = conn.subscribe("people") if kind == "subscribe" else conn.subscribe_persistent("people", "group")
        with suppress(KeyError):
            async with face.block(subscription) as events:
                for iterator in (events, events.with_notices()):
                    await face.next(iterator)
                    seen.append(current_span_id())
                raise KeyError
        await face.do(plain.ping())
    ended = spans.take()
    assert [ancestry(ended, each) for each in seen] == [["streams.subscribe", "streams.append"]] * 2
    assert [span.status.status_code for span in ended if span.context.span_id in seen] == [
        StatusCode.UNSET,
        StatusCode.ERROR,
    ]
    assert (current_span_id(), {span.name for span in ended}) == (0, {"streams.append", "streams.subscribe"})


@pytest.mark.parametrize("in_flight", [None, 10])
@in_face
async def test_the_handler_of_a_group_is_in_the_span_of_its_event_as_on_trio(face, settings, spans, in_flight):
    write(settings, 0, group=True)
    seen = []

    async def handle(event):
        seen.append(current_span_id())
        return STOP if event.number == 1 else None

    async with face.block(traced_connection(face, settings, spans)) as conn:
        await face.do(conn.append("people", new_events(2)))
        await face.do(
            face.module.GroupListener(conn, "people", "group", face.function(handle), in_flight=in_flight).run()
        )
    ended = spans.take()
    assert [ancestry(ended, each) for each in seen] == [["streams.subscribe", "streams.append"]] * 2
    assert len(set(seen)) == 2
    assert rest_of_group(settings) == ([1], [])


@in_face
async def test_an_event_that_was_taken_with_wait_for_has_a_span(settings, spans):
    write(settings, 2)
    conn = instrument(aio.open_connection(settings), tracer_provider=spans.provider)
    async with conn, conn.subscribe("people") as events:
        for _ in range(2):
            await asyncio.wait_for(anext(events), PATIENCE)
        assert [span.name for span in spans.take()] == ["streams.subscribe"]
    assert [span.name for span in spans.take()] == ["streams.subscribe"]


def test_other_objects_are_refused(face):
    url = "tcp://127.0.0.1"
    with pytest.raises(InvalidArgument, match="conn must be a connection"):
        instrument(face.module.open_admin(url))
    with pytest.raises(InvalidArgument, match=f"use {face.module.__name__}.Aggregates"):
        trio_extreme.Aggregates(instrument(face.module.open_connection(url)), TYPES, initial=Account, evolve=evolve)
