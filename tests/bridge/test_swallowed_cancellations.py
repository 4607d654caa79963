"""A blocking handler that swallows the cancellation of its listener has not handled its event."""

import threading
from contextlib import suppress

import pytest
from sqlalchemy import create_engine

from tests.support.bridge_apis import PATIENCE, write
from trio_extreme import MemoryCheckpoints, NewEvent, SqliteCheckpoints, blocking
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

pytestmark = pytest.mark.versions("26.1")

KINDS = {
    "plain": ("memory", {}),
    "concurrent": ("memory", {"concurrency": 2}),
    "batch": ("memory", {"batch": 5}),
    "sqlite": ("sqlite", {}),
    "sqlite in batches": ("sqlite", {"batch": 5}),
    "sqlalchemy": ("sqlalchemy", {}),
    "sqlalchemy in batches": ("sqlalchemy", {"batch": 5}),
}


@pytest.fixture
def stores(tmp_path):
    path = tmp_path / "shop.db"
    engine = create_engine(f"sqlite:///{path}")
    yield {
        "memory": MemoryCheckpoints(),
        "sqlite": SqliteCheckpoints(path),
        "sqlalchemy": SqlAlchemyCheckpoints(engine),
    }
    engine.dispose()


def listen(conn, function, store, **options):
    handlers = blocking.Handlers()
    handlers.otherwise(function)
    return blocking.Listener(conn, "people", handlers, checkpoints=store, **options)


@pytest.mark.parametrize("last", [1, 2], ids=["in_the_middle", "at_the_end"])
@pytest.mark.parametrize("kind", KINDS)
def test_the_event_is_handled_again(settings, stores, kind, last):
    def forward(event, *_):
        with suppress(BaseException):
            if event.number == last:
                scope.cancel()
            conn.append("out", NewEvent.json("Forwarded", event.number))

    store, options = KINDS[kind]
    write(settings, 3)
    with blocking.open_connection(settings) as conn, blocking.fail_after(PATIENCE):
        with blocking.CancelScope() as scope:
            listen(conn, forward, stores[store], **options).run()
        with blocking.run_listeners(listener := listen(conn, forward, stores[store], **options)):
            listener.reached(2)
        assert {event.json() for event in conn.read_stream("out")} == {0, 1, 2}


def test_the_end_of_the_grace_period_is_such_a_cancellation(settings):
    def wait_for_an_answer(event):
        with suppress(BaseException), conn.subscribe("answers") as answers:
            began.set()
            next(iter(answers))

    began, calls, store = threading.Event(), [], MemoryCheckpoints()
    write(settings, 1)
    with blocking.open_connection(settings) as conn, blocking.fail_after(PATIENCE):
        with blocking.run_listeners(listen(conn, wait_for_an_answer, store), grace=0.01):
            assert began.wait(PATIENCE)
        with blocking.run_listeners(listener := listen(conn, calls.append, store)):
            listener.reached(0)
    assert len(calls) == 1


@pytest.mark.parametrize("has_own_timeout", [False, True])
def test_a_handler_that_no_cancellation_of_its_listener_has_reached_is_not_repeated(settings, has_own_timeout):
    def handle(event):
        if has_own_timeout:
            with blocking.move_on_after(0):
                conn.ping()
        calls.append(event.number)
        if event.number == 1:
            scope.cancel()

    calls, store = [], MemoryCheckpoints()
    write(settings, 3)
    with blocking.open_connection(settings) as conn, blocking.fail_after(PATIENCE):
        with blocking.CancelScope() as scope:
            listen(conn, handle, store).run()
        with blocking.run_listeners(listener := listen(conn, handle, store)):
            listener.reached(2)
    assert calls == [0, 1, 2]
