"""An `Outbox` on Trio, under asyncio and in blocking code."""

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.support.apis import each_api, handle_until
from trio_extreme import END, NewEvent, SqliteCheckpoints, idempotency_key
from trio_extreme.telemetry import instrument
from trio_extreme.testing import serve_event_store

pytestmark = each_api


@pytest.fixture
def settings():
    with serve_event_store(version="26.1") as server:
        yield server.settings


def placed(number):
    return NewEvent.json("Placed", number)


def test_it_handles_new_events(face, settings):
    sent = []

    async def send(event):
        sent.append((event.json(), len(idempotency_key(event, "receipt"))))

    async def main():
        handlers = face.module.Handlers()
        handlers.on("Placed")(face.function(send))
        async with face.block(face.module.open_connection(settings)) as conn:
            await face.do(conn.append("order-1", placed(1)))
            mailer = face.module.Outbox(conn, "email", handlers)
            async with face.block(face.module.run_listeners(mailer)) as running:
                await face.do(conn.append("order-2", [placed(2), NewEvent.json("Paid", 2)]))
                await face.do(mailer.catch_up())
                await face.do(running.settle())
                assert await face.do(mailer.pause()) is not None
                written = await face.do(conn.append("order-3", placed(3)))
                assert (mailer.name, mailer.status.state.value, len(sent)) == ("email", "paused", 1)
                mailer.resume()
                await face.do(mailer.reached(written))
            written = await face.do(conn.append("order-4", placed(4)))
            await handle_until(face, face.module.Outbox(conn, "email", handlers), written)

    face.run(main())
    assert sent == [(2, 36), (3, 36), (4, 36)]


def test_it_takes_over_from_a_listener_and_hands_back(face, settings, path):
    sent = []

    async def send(event, db=None):
        sent.append(event.json())

    async def main():
        async with face.block(face.module.open_connection(settings)) as conn:
            handle, options = face.function(send), {"name": "email", "standby": True, "start": END}

            def old():
                return face.module.Listener(conn, "orders", handle, checkpoints=SqliteCheckpoints(path), **options)

            new = face.module.Outbox(conn, "email", handle, stream="orders", replaces=SqliteCheckpoints(path))
            await handle_until(face, old(), None)
            for number, sender in enumerate([old(), new, old(), new]):
                await handle_until(face, sender, await face.do(conn.append("orders", placed(number))))

    face.run(main())
    assert sent == [0, 1, 2, 3]


def test_a_mail_has_one_span_in_the_trace_of_its_event_and_the_records_have_none(face, settings):
    async def send(_): ...

    async def main():
        async with face.block(face.module.open_connection(settings)) as plain:
            conn = instrument(plain, tracer_provider=provider)
            handlers = face.module.Handlers()
            handlers.on("Placed")(face.function(send))
            first, second = (face.module.Outbox(conn, "email", conn.traced(handlers)) for _ in range(2))
            async with face.block(face.module.run_listeners(first)), face.block(face.module.run_listeners(second)):
                written = await face.do(conn.append("order-1", [placed(1), NewEvent("Paid")]))
                for outbox in (first, second):
                    await face.do(outbox.reached(written))

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    face.run(main())
    spans = exporter.get_finished_spans()
    assert (len(spans), len({span.context.trace_id for span in spans})) == (2, 1)
