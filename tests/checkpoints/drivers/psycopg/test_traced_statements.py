"""Tracers see the statements of handlers: OpenTelemetry's is a `cursor_factory`, and others wrap the connection."""

import psycopg
import pytest
from opentelemetry import trace
from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor

from tests.support.drivers import each_driver, inserting, replicas
from tests.support.helpers import new_events
from tests.support.own_stores import SETUP, in_shops, shop
from tests.support.postgres import query
from tests.telemetry.conftest import spans
from trio_extreme import blocking
from trio_extreme.telemetry import instrument
from trio_extreme.testing import serve_event_store

__all__ = ["shop", "spans"]

pytestmark = pytest.mark.postgres

EVENTS = 10


@pytest.fixture
def instrumentor():
    return PsycopgInstrumentor()


@pytest.fixture
def instrumented(instrumentor, spans, monkeypatch):
    # `uninstrument` leaves bound methods in the classes, with which their subclasses would connect.
    for kind in (psycopg.Connection, psycopg.AsyncConnection):
        monkeypatch.setattr(kind, "connect", vars(kind)["connect"])
    instrumentor.instrument(tracer_provider=spans.provider)
    yield
    instrumentor.uninstrument()


def parents_of(found, text):
    """Return the id of the parent of each span whose statement has this text."""
    return [span.parent and span.parent.span_id for span in found if text in span.attributes.get("db.statement", "")]


@pytest.mark.usefixtures("instrumented")
@pytest.mark.parametrize("options", [{}, {"batch": 500}, {"partitions": 2}], ids=str)
@in_shops(stores=["postgres"])
async def test_each_statement_has_a_span_and_an_awaited_one_is_a_child_of_the_handler(shop, spans, options, caplog):
    async def handle(event, db):
        handler_spans.append(trace.get_current_span().get_span_context().span_id)
        if event.number % 2:
            db.defer("SELECT 'first'")
        await face.do(db.execute(shop.insert, [event.number]))
        await face.do(db.fetchall("SELECT 'fetchall'"))
        for number in range(12):
            db.defer(f"SELECT 'queue', {number}")
        await face.do(db.executemany(shop.note, [["a"], ["b"]]))
        await face.do(db.run(psycopg.Connection.execute, "SELECT 'run'"))
        db.defer("SELECT 'last'")

    face = shop.face
    handler_spans = []
    written = shop.append(EVENTS)
    async with face.block(face.module.open_connection(shop.settings)) as conn:
        handlers = instrument(conn, tracer_provider=spans.provider).traced(shop.handlers(handle))
        async with shop.running(handlers, **options) as listener:
            await face.do(listener.reached(written))
    found = spans.take()
    assert len(set(handler_spans)) == EVENTS
    for text in (shop.insert, "'fetchall'", shop.note, "'run'"):
        assert parents_of(found, text) == handler_spans, text
    assert [len(parents_of(found, text)) for text in ("'first'", "'queue'", "'last'")] == [5, 12 * EVENTS, EVENTS]
    assert shop.model.rows() == list(range(EVENTS))
    assert "upgrade" not in caplog.text


@pytest.mark.usefixtures("instrumented")
@each_driver(["psycopg", "async-psycopg", "django"])
def test_the_stores_of_frameworks(driver, dsn, spans):
    async def handle(event, db):
        with spans.tracer.start_as_current_span("handler") as span:
            handler_spans.append(span.get_span_context().span_id)
            await inserting(driver)(event, db)

    handler_spans = []
    query(dsn, SETUP)
    with serve_event_store() as server, replicas(driver, server.settings, dsn) as start:
        with blocking.open_connection(server.settings) as conn:
            conn.append("people", new_events(EVENTS))
        start(handle).until_at(EVENTS - 1)
    assert parents_of(spans.take(), "INSERT INTO seen") == handler_spans


@in_shops(stores=["postgres"])
async def test_a_connection_that_a_handler_instruments_is_traced_from_then_on(shop, instrumentor, spans):
    async def handle(event, db):
        if event.number == 2:
            await shop.face.do(db.run(instrumentor.instrument_connection, spans.provider))
        await shop.face.do(db.execute(shop.insert, [event.number]))
        db.defer(shop.note, ["note"])

    await shop.handle_all(EVENTS, handle)
    assert len(parents_of(spans.take(), "VALUES (%s)")) == 2 * (EVENTS - 2)


class Proxy:
    def __init__(self, wrapped):
        vars(self)["wrapped"] = wrapped

    @property
    def __class__(self):
        return type(self.wrapped)

    def __getattr__(self, name):
        return getattr(self.wrapped, name)

    def __setattr__(self, name, value):
        setattr(self.wrapped, name, value)

    def __enter__(self):
        self.wrapped.__enter__()
        return self

    def __exit__(self, *error):
        return self.wrapped.__exit__(*error)


@pytest.fixture
def seen_by_proxy(monkeypatch):
    """Trace as ddtrace does: `connect` returns a proxy, whose cursors are proxies too. Return the statements."""
    seen = []

    class Cursor(Proxy):
        def execute(self, sql, *args, **options):
            seen.append(sql)
            self.wrapped.execute(sql, *args, **options)
            return self

        def executemany(self, sql, rows, **options):
            seen.extend(sql for _ in rows)
            self.wrapped.executemany(sql, rows, **options)

    class Connection(Proxy):
        def cursor(self, *args, **options):
            return Cursor(self.wrapped.cursor(*args, **options))

        def execute(self, *args, **options):
            return self.cursor().execute(*args, **options)

    connect = psycopg.connect
    monkeypatch.setattr(psycopg, "connect", lambda *args, **options: Connection(connect(*args, **options)))
    return seen


@pytest.mark.parametrize("options", [{}, {"batch": 500}, {"partitions": 2}], ids=str)
@in_shops(stores=["postgres"])
async def test_a_proxy_of_the_connection_sees_each_statement(shop, seen_by_proxy, options, caplog):
    async def handle(event, db):
        db.defer("SELECT 'first'")
        await shop.face.do(db.execute(shop.insert, [event.number]))
        await shop.face.do(db.fetchall("SELECT 'fetchall'"))
        for number in range(12):
            db.defer("SELECT 'queue', %s", [number])
        await shop.face.do(db.executemany(shop.note, [["a"], ["b"]]))
        db.defer("SELECT 'last'")

    await shop.handle_all(EVENTS, handle, **options)
    for_each_event = {shop.insert: 1, shop.note: 2, "SELECT 'queue', %s": 12}
    for_each_event |= {f"SELECT '{name}'": 1 for name in ("first", "fetchall", "last")}
    assert {sql: seen_by_proxy.count(sql) / EVENTS for sql in for_each_event} == for_each_event
    assert shop.model.rows() == list(range(EVENTS))
    assert "upgrade" not in caplog.text
