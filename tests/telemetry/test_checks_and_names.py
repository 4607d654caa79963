"""Tracing changes neither how listeners check a handler, nor the name under which they log it."""

from contextlib import AsyncExitStack
from functools import partial, wraps

import pytest

from tests.support import bridge_apis as using
from tests.support.apis import each_api, handle_until
from tests.support.helpers import new_events
from trio_extreme import (
    START,
    EventTypes,
    InvalidArgument,
    MemoryCheckpoints,
    PersistentSettings,
    PostgresCheckpoints,
    Skip,
    SqliteCheckpoints,
)
from trio_extreme.telemetry import instrument
from trio_extreme.testing import serve_event_store


@pytest.fixture
def settings():
    with serve_event_store(version="26.1") as server:
        yield server.settings


def taking_db(face):
    async def needs_db(event, db):
        pass

    def plain_needs_db(event, db):
        pass

    return plain_needs_db if face is using.BLOCKING else needs_db


def inside_handlers(face, function):
    handlers = face.module.Handlers()
    handlers.otherwise(function)
    return handlers


def traced_forms(face, conn, function):
    """Return the ways to trace a function."""
    return [
        conn.traced(function),
        conn.traced(conn.traced(function)),
        conn.traced(inside_handlers(face, function)),
        inside_handlers(face, conn.traced(function)),
        inside_handlers(face, conn.traced(inside_handlers(face, function))),
    ]


def listener_of(face, conn, handle, **options):
    return face.module.Listener(conn, "a", handle, **{"checkpoints": MemoryCheckpoints(), "on_error": Skip()} | options)


@each_api
@using.in_face
async def test_every_kind_of_listener_refuses_wrong_parameters(face, settings, tmp_path):
    async with using.opened(face, settings) as plain:
        conn = instrument(plain)
        function = taking_db(face)
        for handle in [*traced_forms(face, conn, function), partial(conn.traced(function))]:
            for options in ({}, {"batch": 5}, {"concurrency": 5}, {"standby": True}):
                with pytest.raises(InvalidArgument, match=r"handle must take \(event\) .*needs_db"):
                    listener_of(face, conn, handle, **options)
            with pytest.raises(InvalidArgument, match=r"handle must take \(event\) .*needs_db"):
                face.module.GroupListener(conn, "a", "group", handle)
            listener_of(face, conn, handle, checkpoints=SqliteCheckpoints(tmp_path / "a.db"))
        for handle in traced_forms(face, conn, lambda event: None):
            with pytest.raises(InvalidArgument, match=r"handle must take \(event, db\) .*lambda"):
                listener_of(face, conn, handle, checkpoints=PostgresCheckpoints("dbname=unused"), partitions=2)


@each_api
@using.in_face
async def test_a_handler_that_can_never_run_is_refused(face, settings):
    def generator(event):
        yield

    async with using.opened(face, settings) as plain:
        conn = instrument(plain)
        for handle, message in [(generator, "is a generator function"), (None, "None is not callable")]:
            for make in (
                partial(listener_of, face, conn),
                partial(face.module.GroupListener, conn, "a", "group"),
                partial(face.module.FanoutListener, conn, "a"),
                face.module.Handlers().otherwise,
            ):
                with pytest.raises(InvalidArgument, match=message):
                    make(conn.traced(handle))


@each_api
@using.in_face
async def test_wrong_parameters_that_are_registered_late_end_the_listener(face, settings):
    async with using.opened(face, settings) as plain:
        conn = instrument(plain)
        await face.do(conn.append("a", new_events(2)))
        await face.do(conn.create_persistent("a", "group", PersistentSettings(start_from=START)))
        for make in (
            partial(listener_of, face, conn),
            partial(listener_of, face, conn, batch=5),
            partial(face.module.GroupListener, conn, "a", "group", on_error=Skip()),
        ):
            for is_whole in (True, False):
                handlers = face.module.Handlers()
                listener = make(conn.traced(handlers) if is_whole else handlers)
                handlers.otherwise(taking_db(face) if is_whole else conn.traced(taking_db(face)))
                with pytest.raises(InvalidArgument, match=r"handle must take \(event\) .*needs_db"):
                    await face.do(listener.run())
                assert listener.status.handled == 0


@each_api
@using.in_face
async def test_a_decorator_or_a_partial_may_supply_arguments(face, settings):
    def supplying(function):
        return wraps(function)(lambda event: function(event, "db"))

    async with using.opened(face, settings) as plain:
        conn = instrument(plain)
        written = await face.do(conn.append("a", new_events(1)))
        function = taking_db(face)
        for handle in (
            supplying(conn.traced(function)),
            conn.traced(supplying(function)),
            partial(conn.traced(function), db="db"),
        ):
            await handle_until(face, listener_of(face, conn, handle, on_error=None), written)


async def test_a_type_error_of_a_call_with_keywords_is_not_blamed_on_the_listener(traced):
    async def handle(event, *, tenant):
        pass

    await traced.append("a", new_events(1))
    event = await traced.read_event("a", 0)
    with pytest.raises(TypeError, match="tennant"):
        await traced.traced(handle)(event, tennant="a")


@each_api
@using.in_face
async def test_the_log_names_the_function_that_has_failed(face, settings, caplog):
    @face.function
    async def faulty(event):
        raise TypeError

    async with using.opened(face, settings) as plain:
        conn = instrument(plain)
        written = await face.do(conn.append("a", new_events(1)))
        for handle in traced_forms(face, conn, faulty):
            caplog.clear()
            await handle_until(face, listener_of(face, conn, handle), written)
            assert f"raised TypeError. The handler is {__name__}.{faulty.__qualname__}." in caplog.text


@each_api
@using.in_face
async def test_the_log_names_the_object_if_the_event_has_no_function(face, settings, caplog):
    async with using.opened(face, settings) as plain:
        conn = instrument(plain)
        written = await face.do(conn.append("a", new_events(1)))
        handlers = face.module.Handlers(EventTypes(), strict=True)
        handlers.on("Placed")(lambda event: None)
        await handle_until(face, listener_of(face, conn, conn.traced(handlers)), written)
    assert "raised UnknownEventType. " in caplog.text
    assert "strict=False). The handler is <Handlers of Placed>." in caplog.text


@each_api
@using.in_face
async def test_only_replicas_with_different_functions_are_warned_about(face, settings, caplog):
    def first(event):
        pass

    def second(event):
        pass

    async with using.opened(face, settings) as plain, AsyncExitStack() as stack:
        conn = instrument(plain)
        store = MemoryCheckpoints()

        async def start(handle):
            listener = listener_of(face, conn, handle, checkpoints=store, standby=True)
            await stack.enter_async_context(face.block(face.module.run_listeners(listener)))

        await start(inside_handlers(face, first))
        await start(conn.traced(inside_handlers(face, first)))
        assert "different handlers" not in caplog.text
        await start(conn.traced(inside_handlers(face, second)))
        assert "different handlers" in caplog.text
