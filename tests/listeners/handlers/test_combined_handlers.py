"""`Handlers.all` gives each event to several read models, in all three APIs, with and without tracing."""

import logging
import sqlite3
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import product
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from opentelemetry import trace

from tests.support import bridge_apis as using
from tests.support.apis import each_api, handle_until
from tests.support.listening import listen, run_for, running
from tests.support.postgres import query
from tests.support.read_models import blocks_of
from tests.telemetry.conftest import Recorder
from trio_extreme import (
    ALL,
    START,
    STOP,
    DeadLetter,
    EventTypes,
    Handlers,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    PersistentSettings,
    PostgresCheckpoints,
    Retry,
    Skip,
    SqliteCheckpoints,
    UnknownEventType,
    blocking,
    run_listeners,
)
from trio_extreme.bridge.calls import Callback
from trio_extreme.telemetry import instrument
from trio_extreme.testing import serve_event_store

SETUP = "CREATE TABLE IF NOT EXISTS seen (model, number)"

tenant = ContextVar("tenant", default=None)


@dataclass
class Sold:
    items: list[str]


@dataclass
class Priced:
    cents: int


def sales(count):
    return [NewEvent.json("Sold", {"items": ["tea"]}) for _ in range(count)]


def rows_in(path):
    with closing(sqlite3.connect(path)) as db:
        return " ".join(f"{model}{number}" for model, number in db.execute("SELECT * FROM seen ORDER BY rowid"))


def errors_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]


class Shop:
    """A connection of one API, and the means to build read models for it."""

    def __init__(self, face, conn, path, *, is_traced):
        self.face = face
        self.conn = conn
        self.store = SqliteCheckpoints(path, setup=SETUP)
        self._is_traced = is_traced

    def model(self, function, *types):
        handlers = self.face.module.Handlers()
        handlers.on(*(types or ["Sold"]))(self.face.function(function))
        return handlers

    def inserting(self, name, then=lambda event: None):
        async def insert(event, db):
            db.defer("INSERT INTO seen VALUES (?, ?)", [name, event.number])
            return then(event)

        return self.model(insert)

    def combine(self, *models):
        combined = self.face.module.Handlers.all(*models)
        return self.conn.traced(combined) if self._is_traced else combined

    def listener(self, *models, **options):
        options.setdefault("checkpoints", self.store)
        return self.face.module.Listener(self.conn, "sales", self.combine(*models), **options)

    async def handle(self, events, *models, **options):
        written = await self.face.do(self.conn.append("sales", events))
        await handle_until(self.face, self.listener(*models, **options), written)


@pytest.fixture(params=[False, pytest.param(True, marks=pytest.mark.slow)], ids=["plain", "traced"])
def open_shop(request, face, path, spans):
    @asynccontextmanager
    async def opened():
        async with using.opened(face, server.settings) as plain:
            conn = instrument(plain, tracer_provider=spans.provider) if request.param else plain
            yield Shop(face, conn, path, is_traced=request.param)

    with serve_event_store(version="26.1") as server:
        yield opened


@pytest.fixture
def spans():
    return Recorder()


@each_api
@pytest.mark.parametrize("batch", [None, 10])
@using.in_face
async def test_models_run_in_order_and_stop_ends_the_event_for_all(face, open_shop, path, batch):
    def stop_at_2(event):
        return STOP if event.number == 2 else None

    async with open_shop() as shop:
        await face.do(shop.conn.append("sales", [*sales(1), NewEvent("Other"), *sales(2)]))
        last = []
        models = shop.inserting("a"), shop.inserting("b", stop_at_2), shop.inserting("c", last.append)
        await face.do(shop.listener(*models, batch=batch).run())
    assert rows_in(path) == "a0 b0 c0"
    assert {event.number for event in last} == {0}


@each_api
@using.in_face
async def test_an_error_ends_the_event_for_all_and_the_log_names_its_function(face, open_shop, path, caplog):
    async def defers_badly(event, db):
        db.defer("DELETE FROM missing")

    async def innocent(event, db):
        await face.do(db.execute("INSERT INTO seen VALUES ('b', ?)", [event.number]))

    async def raises(event, db):
        raise TypeError

    async with open_shop() as shop:
        await shop.handle(
            [NewEvent("Deferred"), NewEvent("Returned"), *sales(1)],
            shop.model(defers_badly, "Deferred"),
            shop.model(innocent, "Deferred", "Returned", "Sold"),
            shop.model(raises, "Returned"),
            on_error=Skip(),
            batch=10,
        )
    deferred, raised = errors_in(caplog)
    assert "The handler is one of Handlers.all()." in deferred
    assert "in defers_badly" in deferred
    assert "innocent" not in deferred + raised
    assert f"The handler is {__name__}.{raises.__qualname__}." in raised
    assert rows_in(path) == "b2"


@each_api
@pytest.mark.parametrize("batch", [None, 10])
@using.in_face
async def test_every_model_decodes_its_own_body_before_any_function_runs(face, open_shop, caplog, batch):
    async def greedy(event):
        bodies.append(event.body.items.pop())

    async def priced(event):
        bodies.append(event.body.cents)

    bodies = []
    pricing = face.module.Handlers()
    pricing.on(Priced, type="Sold")(face.function(priced))
    async with open_shop() as shop:
        events = [*sales(1), NewEvent.json("Sold", {"items": ["jam"], "cents": 5})]
        models = shop.model(greedy, Sold), shop.model(greedy, Sold), pricing
        await shop.handle(events, *models, checkpoints=MemoryCheckpoints(), on_error=Skip(), batch=batch)
    assert bodies == ["jam", "jam", 5]
    (error,) = errors_in(caplog)
    assert f"The handler is {__name__}.{priced.__qualname__}." in error


@each_api
@pytest.mark.parametrize("batch", [None, 2])
@using.in_face
async def test_each_function_has_its_own_context_and_runs_where_the_caller_is(face, open_shop, batch):
    async def note(event, db):
        found.append((tenant.get(), using.BLOCKING.place()))
        tenant.set("changed")
        await face.do(db.fetchall("SELECT 1"))
        assert tenant.get() == "changed"

    found = []
    async with open_shop() as shop:
        tenant.set("caller")
        await face.do(shop.conn.append("sales", [*sales(2), NewEvent("Last")]))

        async def stop(event, db):
            return STOP

        await face.do(shop.listener(shop.model(note), shop.model(note), shop.model(stop, "Last"), batch=batch).run())
        tenant.set(None)
    assert found == [("caller", using.BLOCKING.place())] * 4


@pytest.mark.parametrize("face", [using.AIO, using.BLOCKING], ids=["aio", "blocking"])
@pytest.mark.parametrize("open_shop", [False], ids=["plain"], indirect=True)
@pytest.mark.parametrize("count", [1, 20])
@using.in_face
async def test_an_event_needs_one_thread_switch_for_all_models(face, open_shop, path, monkeypatch, count):
    switches, wait = [], Callback.wait
    monkeypatch.setattr(Callback, "wait", lambda callback: switches.append(None) or wait(callback))
    async with open_shop() as shop:
        await shop.handle(sales(1), *[shop.inserting(f"{model}:") for model in range(count)])
    assert rows_in(path) == " ".join(f"{model}:0" for model in range(count))
    assert len(switches) == 1


@each_api
@using.in_face
async def test_parameters_are_checked_at_construction_and_when_a_function_comes_late(face, open_shop):
    async with open_shop() as shop:
        late = face.module.Handlers()
        listener = shop.listener(shop.inserting("a"), late, on_error=Skip())
        late.on("Sold")(lambda event: None)
        with pytest.raises(InvalidArgument, match=r"handle must take \(event, db\) .*lambda"):
            shop.listener(shop.inserting("a"), late)
        await face.do(shop.conn.append("sales", sales(1)))
        with pytest.raises(InvalidArgument, match=r"handle must take \(event, db\) .*lambda"):
            await face.do(listener.run())


@each_api
@using.in_face
async def test_a_function_for_another_api_ends_the_listener(face, open_shop):
    async def awaited(event, db):
        pass

    wrong = face.module.Handlers()
    wrong.on("Sold")(awaited if face is using.BLOCKING else lambda event, db: None)
    async with open_shop() as shop:
        await face.do(shop.conn.append("sales", sales(1)))
        with pytest.raises(InvalidArgument, match=r": write (async )?def"):
            await face.do(shop.listener(shop.inserting("a"), wrong, on_error=Skip()).run())


@each_api
@using.in_face
async def test_nested_and_traced_models_and_subclasses_take_part(face, open_shop, path, spans):
    class Doubling(face.module.Handlers):
        @face.function
        async def __call__(self, event, db):
            for _ in range(2):
                await face.do(super().__call__(event, db, "d"))

    @face.function
    async def insert(event, db, name):
        db.defer("INSERT INTO seen VALUES (?, ?)", [name, event.number])

    doubling = Doubling()
    doubling.on("Sold")(insert)
    async with open_shop() as shop:
        nested = shop.combine(shop.inserting("a"), shop.inserting("b"))
        traced = instrument(shop.conn, tracer_provider=spans.provider).traced(shop.inserting("c"))
        await shop.handle(sales(2), nested, traced, doubling, batch=10)
    assert rows_in(path) == "a0 b0 c0 d0 d0 a1 b1 c1 d1 d1"


@each_api
@using.in_face
async def test_an_upcaster_sees_what_the_earlier_events_of_its_batch_have_done(face, open_shop):
    async def note(event, db):
        found.append(event.body.items)

    class Counting(EventTypes):
        def decode(self, event):
            return Sold([str(len(found))])

    found = []
    counting = face.module.Handlers(Counting(Sold))
    counting.on(Sold)(face.function(note))
    async with open_shop() as shop:
        await shop.handle(sales(3), shop.inserting("a"), counting, batch=10)
    assert found == [["0"], ["1"], ["2"]]


@each_api
@using.in_face
async def test_concurrent_group_and_fanout_listeners_serve_all_models(face, open_shop):
    async def note(event):
        found.append(event.number)

    found = []
    async with open_shop() as shop:
        models = shop.model(note), shop.model(note)
        await shop.handle(sales(2), *models, checkpoints=MemoryCheckpoints(), concurrency=4)
        await face.do(shop.conn.create_persistent("sales", "group", PersistentSettings(start_from=START)))
        listener = face.module.GroupListener(shop.conn, "sales", "group", shop.combine(*models))
        async with face.block(face.module.run_listeners(listener)):
            await using.until(face, lambda: listener.status.handled == 2)
        fanout = face.module.FanoutListener(shop.conn, "sales", shop.combine(*models))
        async with face.block(face.module.run_listeners(fanout)):
            await face.do(shop.conn.append("sales", sales(1)))
            await using.until(face, lambda: fanout.handled == 1)
    assert sorted(found) == [0] * 4 + [1] * 4 + [2] * 2


@pytest.mark.postgres
@each_api
@using.in_face
async def test_partitions_apply_each_event_once_to_all_models_or_to_none(face, open_shop, dsn):
    def model(name):
        async def insert(event, db):
            db.defer("INSERT INTO seen VALUES (%s, %s, %s)", [name, event.stream, event.number])
            if (name, event.number) == ("b", 1):
                raise KeyError

        return shop.model(insert)

    store = PostgresCheckpoints(dsn, setup="CREATE TABLE IF NOT EXISTS seen (model TEXT, stream TEXT, number INTEGER)")
    streams = [f"sales-{number}" for number in range(4)]
    async with open_shop() as shop:
        for stream in streams:
            written = await face.do(shop.conn.append(stream, sales(3)))
        handlers = shop.combine(model("a"), model("b"))
        options = {"checkpoints": store, "partitions": 4, "batch": 10, "on_error": Skip()}
        await handle_until(face, face.module.Listener(shop.conn, ALL, handlers, **options), written)
    assert sorted(query(dsn, "SELECT * FROM seen")) == list(product("ab", streams, [0, 2]))


@each_api
@using.in_face
async def test_each_traced_function_has_a_span_that_continues_the_trace_of_its_event(face, path, spans):
    async def note(event, db):
        found.append(trace.get_current_span().get_span_context())

    found = []
    with serve_event_store(version="26.1") as server:
        async with using.opened(face, server.settings) as plain:
            shop = Shop(face, instrument(plain, tracer_provider=spans.provider), path, is_traced=True)
            with spans.tracer.start_as_current_span("request") as request:
                written = await face.do(shop.conn.append("sales", sales(1)))
            listener = shop.listener(shop.model(note), shop.model(note, "Other"), shop.model(note))
            await handle_until(face, listener, written)
    assert [each.trace_id for each in found] == [request.get_span_context().trace_id] * 2
    assert [span.context for span in spans.take() if span.name == "streams.subscribe"] == found


def model_of(function, *types):
    handlers = Handlers()
    handlers.on(*(types or ["Sold"]))(function)
    return handlers


async def nothing(event):
    pass


@pytest.mark.parametrize("kind", [Handlers, blocking.Handlers])
def test_wrong_arguments_are_refused(kind):
    first = model_of(nothing)
    with pytest.raises(InvalidArgument, match="models is empty"):
        kind.all()
    for wrong in (nothing, [first]):
        with pytest.raises(InvalidArgument, match="each of models must be a Handlers object"):
            kind.all(wrong)
    combined = kind.all(first, kind())
    assert repr(combined) == "Handlers.all(<Handlers of Sold>, <Handlers of nothing>)"
    with pytest.raises(InvalidArgument, match="models contains <Handlers of Sold> twice"):
        kind.all(combined, first)
    with pytest.raises(InvalidArgument, match="takes no functions"):
        combined.on("Sold")
    with pytest.raises(InvalidArgument, match="takes no functions"):
        combined.otherwise(nothing)


async def test_a_model_cannot_be_given_both_with_and_without_tracing(conn):
    first = model_of(nothing)
    with pytest.raises(InvalidArgument, match="twice"):
        Handlers.all(first, instrument(conn).traced(first))


def test_blocking_models_can_be_called_without_a_listener():
    def model(name):
        handlers = blocking.Handlers()
        handlers.otherwise(lambda event, db: db.append(name + event.type) or (STOP if event.type == "2" else None))
        return handlers

    db = []
    combined = blocking.Handlers.all(model("a"), model("b"))
    assert combined([SimpleNamespace(type=name) for name in "123"], db) is STOP
    assert db == ["a1", "b1", "a2"]


@each_api
@using.in_face
async def test_a_mock_of_handlers_can_be_a_model_or_the_whole_handler(face, open_shop, path):
    mock = (Mock if face is using.BLOCKING else AsyncMock)(spec=face.module.Handlers, __annotations__={})
    async with open_shop() as shop:
        await shop.handle(sales(2), mock, shop.inserting("a"), batch=10)
        await handle_until(face, face.module.Listener(shop.conn, "sales", mock, checkpoints=MemoryCheckpoints()), 1)
    assert (mock.call_count, rows_in(path)) == (4, "a0 a1")


@each_api
@using.in_face
async def test_a_model_cannot_swallow_the_error_of_a_statement_that_another_has_deferred(face, open_shop, path):
    async def defers_badly(event, db):
        db.defer("DELETE FROM missing")

    async def lenient(event, db):
        with suppress(sqlite3.Error):
            await face.do(db.fetchall("SELECT 1"))

    async with open_shop() as shop:
        await face.do(shop.conn.append("sales", sales(1)))
        listener = shop.listener(shop.inserting("a"), shop.model(defers_badly), shop.model(lenient))
        with pytest.raises(sqlite3.OperationalError, match="missing"):
            await face.do(listener.run())
    assert rows_in(path) == ""


async def test_a_strict_model_rejects_an_event_for_all(conn, seen):
    everything = Handlers()
    everything.otherwise(seen)
    await conn.append("people", sales(1))
    with pytest.raises(UnknownEventType):
        await run_for(listen(conn, Handlers.all(everything, Handlers(EventTypes(Priced)))))
    assert seen.checkpoints == []


async def test_a_retry_repeats_the_earlier_models_and_its_warning_names_the_function(conn, seen, caplog):
    async def flaky(event):
        if len(seen.checkpoints) == 1:
            raise OSError

    await conn.append("people", sales(1))
    await run_for(listen(conn, Handlers.all(model_of(seen), model_of(flaky)), on_error=Retry()))
    assert seen.checkpoints == [0, 0]
    assert f"The handler is {__name__}.{flaky.__qualname__}." in caplog.text


async def test_replicas_with_different_models_are_warned_about(conn, seen, store, caplog):
    async def start(*functions):
        handlers = Handlers.all(*map(model_of, functions))
        await stack.enter_async_context(running(listen(conn, handlers, checkpoints=store, standby=True)))

    async with AsyncExitStack() as stack:
        await start(seen, nothing)
        await start(seen, nothing)
        assert "different handlers" not in caplog.text
        await start(seen, seen)
        assert "different handlers" in caplog.text


async def run_inline(function, *args):
    await trio.lowlevel.checkpoint()
    return function(*args)


def inserting(name):
    async def insert(event, db):
        db.defer("INSERT INTO seen VALUES (?, ?)", [name, event.number])

    return model_of(insert)


@pytest.mark.slow
async def test_a_dead_letter_is_applied_once_to_each_of_a_hundred_models(conn, path, caplog):
    async def buggy(event, db):
        if event.number == 1 and not is_fixed:
            raise KeyError

    is_fixed = False
    handlers = Handlers.all(*[inserting(f"{model}:") for model in range(100)], model_of(buggy))
    store = SqliteCheckpoints(path, setup=SETUP, run_sync=run_inline)
    listener = Listener(conn, "sales", handlers, checkpoints=store, on_error=DeadLetter(), batch=10)
    async with running(listener):
        await listener.reached(await conn.append("sales", sales(3)))
        assert len(rows_in(path).split()) == 100
        is_fixed = True
        await trio.sleep(600)
    assert rows_in(path).split() == [f"{model}:{number}" for number in range(3) for model in range(100)]
    assert f"The handler is {__name__}.{buggy.__qualname__}." in caplog.text


@pytest.mark.slow
async def test_the_guide_adds_one_model_and_rebuilds_another_while_writes_go_on(conn, path):
    def shared(names):
        store = SqliteCheckpoints(path, setup=SETUP, run_sync=run_inline)
        return Listener(conn, ALL, Handlers.all(*map(models.get, names)), checkpoints=store, name="shop", batch=50)

    async def refill(name):
        async def slow_model(event, db):
            await trio.sleep(0.1)
            await models[name](event, db)

        (source,) = [code for code in blocks_of("in-place-changes", "python") if "def refill" in code]
        names = {}
        exec(source, names)  # noqa: S102 - our own guide
        await names["refill"](listener, slow_model, [f"seen WHERE model = '{name}'"])

    async def write():
        for _ in range(20):
            await conn.append("sales", sales(1))
            await trio.sleep(0.3)

    models = {name: inserting(name) for name in "abc"}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        async with run_listeners(shared("ab")):
            await trio.sleep(1)
        await shared("abc").accept_gaps()
        async with run_listeners(listener := shared("abc")):
            for name in "ca":
                await trio.sleep(1)
                await refill(name)
            assert await conn.last_number("sales") < 19
    async with run_listeners(listener):
        await listener.reached(await conn.head())
    assert sorted(rows_in(path).split()) == sorted(f"{name}{number}" for name in "abc" for number in range(20))


def test_blocking_models_need_the_blocking_class():
    # A call of the result from blocking code would only create a coroutine.
    with pytest.raises(InvalidArgument, match=r"write blocking\.Handlers\.all"):
        Handlers.all(Handlers(), blocking.Handlers())
