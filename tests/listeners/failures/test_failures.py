"""Handlers and stores that fail or are slow, and checkpoints that must not be taken over in silence."""

import re
import sqlite3
from contextlib import asynccontextmanager

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, run_for, running
from tests.support.read_models import AlchemyModel, SqliteModel, store_of_the_guide
from tests.support.server import unique
from trio_extreme import (
    ALL,
    END,
    CheckpointError,
    ConnectionLost,
    Filter,
    InvalidArgument,
    ListenerState,
    NewEvent,
    NotMaster,
    NotReady,
    OutcomeUnknown,
    Park,
    Retry,
    Skip,
    open_connection,
)
from trio_extreme.checkpoints import DatabaseUnavailable
from trio_extreme.embedded import open_node
from trio_extreme.telemetry import instrument

# --- parking in the log


RESOLVING = {"resolve_links": True, "filter": Filter.by_stream("orders", "people", "parked")}


@pytest.mark.parametrize("options", [{}, {"batch": 5}, RESOLVING], ids=["plain", "batch", "resolving"])
@always_both_protocols
async def test_a_listener_to_the_log_does_not_get_its_own_parked_link(conn, options):
    async def handle(given):
        events = given if isinstance(given, list) else [given]
        calls.extend(event.stream for event in events if not event.stream.startswith("$"))
        if any(event.type == "Bad" for event in events):
            raise KeyError

    calls = []
    listener = listen(conn, handle, ALL, on_error=Park("parked"), start=await conn.head(), **options)
    async with running(listener):
        await conn.append("orders", NewEvent("Bad"))
        await trio.sleep(5)
        await listener.reached(await conn.append("people", new_events(1)))
    assert (calls, await conn.last_number("parked")) == (["orders", "people"], 0)


async def test_parking_ends_with_other_listeners_and_projections(version, autojump_clock):
    async def handle(event):
        if event.type in ("Bad", "$>"):
            raise KeyError

    async with (
        open_node(port=None, version=version, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        running(listen(conn, handle, ALL, name="one", on_error=Park("parked-one"))),
        running(listen(conn, handle, ALL, name="two", on_error=Park("parked-two"))),
    ):
        await conn.append("order-1", NewEvent("Bad"))
        await trio.sleep(10)
        assert [await conn.last_number(f"parked-{name}") for name in ("one", "two")] == [0, 0]


async def test_park_needs_a_stream(conn, seen):
    with pytest.raises(InvalidArgument, match=r"Park\(\) without a stream is for a GroupListener"):
        listen(conn, seen, on_error=Retry(then=Park()))


# --- filters


@pytest.mark.parametrize("kind", ["plain", "from the end"])
@always_both_protocols
async def test_a_checkpoint_of_another_filter_is_logged(conn, store, path, caplog, kind):
    options = {"checkpoints": store} if kind == "plain" else {"checkpoints": SqliteModel(path).store(), "start": END}
    orders, both = Filter.by_stream("order-"), Filter.by_stream("order-", "invoice-")
    # A checkpoint without a filter, or of format 1, has left nothing out that we know of.
    for filter_, warns in ((None, False), (orders, False), (orders, False), (both, True), (both, False), (None, True)):
        caplog.clear()
        listener = listen(conn, Seen(), ALL, filter=filter_, **options)
        async with running(listener):
            await listener.reached(await conn.append("order-1", new_events(1)))
        assert (f"was stored with another filter than {filter_}" in caplog.text) is warns


# --- when the checkpoint is stored


@pytest.mark.parametrize(("options", "stores"), [({}, 1), ({"checkpoint_events": 1}, 20)])
@always_both_protocols
@pytest.mark.server
async def test_checkpoint_seconds_alone_stores_by_time_only(conn, store, seen, options, stores):
    await conn.append(unique("people"), new_events(20))
    async with running(listen(conn, seen, checkpoints=store, checkpoint_seconds=5, **options)):
        await trio.sleep(6)
        assert (len(store.stored), store.stored[-1]) == (stores, "19")


@pytest.mark.parametrize("concurrency", [1, 2])
@always_both_protocols
async def test_the_checkpoint_is_stored_on_time_during_a_long_retry(conn, store, concurrency):
    seen = Seen(seconds=lambda event: 1)
    seen.errors = {1: [KeyError()]}
    await conn.append("people", new_events(20))
    options = {"checkpoint_seconds": 5, "concurrency": concurrency, "on_error": Retry(1, backoff=30)}
    began = trio.current_time()
    async with running(listen(conn, seen, checkpoints=store, **options)):
        await trio.sleep(20)
        assert (store.stored, store.times) == (["0"], [pytest.approx(began + 6)])


@pytest.mark.parametrize(("seconds", "stored"), [(4, ["2"]), (6, [])])
@always_both_protocols
async def test_a_slow_last_store_is_waited_for_or_logged(conn, store, seen, caplog, *, seconds, stored):
    store.seconds = seconds
    await conn.append("people", new_events(3))
    await run_for(listen(conn, seen, checkpoints=store, checkpoint_events=100))
    assert store.stored == stored
    assert ("could not store its last checkpoint within 5 seconds" in caplog.text) is not bool(stored)


# --- handlers


@pytest.mark.parametrize("error", [OSError("down"), ExceptionGroup("its own", [OSError()])], ids=["plain", "group"])
@always_both_protocols
@pytest.mark.server
async def test_concurrent_handlers_that_fail_together_raise_one_error(conn, caplog, error):
    async def handle(event):
        with trio.CancelScope(shield=True):
            await trio.sleep(1)
        raise error

    await conn.append(unique("people"), new_events(20))
    with pytest.raises(type(error)) as caught:
        await listen(conn, handle, concurrency=4).run()
    assert repr(caught.value) == repr(error)
    assert caplog.text.count(f"'{unique('people')}' also failed with {type(error).__name__}") == 3


@pytest.mark.parametrize("way", ["plain", "transactional", "traced", "log", "caught_up"])
async def test_a_function_that_returns_nothing_awaitable_ends_the_listener(conn, store, path, way):
    def forgetful(*_):
        pass

    options = {"handle": forgetful, "checkpoints": store, "on_error": Retry(then=Park("parked"))} | {
        "transactional": {"checkpoints": SqliteModel(path).store()},
        "traced": {"handle": instrument(conn).traced(forgetful)},
        "log": {"stream": ALL},
        "caught_up": {"handle": Seen(), "caught_up": forgetful, "start": 1},
    }.get(way, {})
    await conn.append("people", new_events(1))
    listener = listen(conn, **options)
    with pytest.raises(InvalidArgument, match=r"must be a coroutine function; .*forgetful.* returned NoneType"):
        await listener.run()
    assert (listener.status.handled, await conn.last_number("parked")) == (0, None)


@pytest.mark.server
async def test_a_type_error_inside_a_handler_is_the_events_fault(conn, path, seen):
    seen.errors = {0: [TypeError()]}
    listener = listen(conn, seen, checkpoints=SqliteModel(path).store(), on_error=Skip())
    async with running(listener):
        await listener.reached(await conn.append(unique("people"), new_events(2)))
    assert (seen.checkpoints, listener.status.errors) == ([1], 1)


async def test_parking_waits_for_a_server_but_not_for_a_replica_to_lead(conn, seen, monkeypatch):
    async def append(*_, **__):
        await trio.lowlevel.checkpoint()
        raise refusals.pop(0)

    await conn.append("people", new_events(1))
    refusals = [NotReady(""), ConnectionLost(""), OutcomeUnknown(""), NotMaster("", None)]
    monkeypatch.setattr(conn, "append", append)
    seen.errors = {0: [KeyError()]}
    with pytest.raises(NotMaster):
        await listen(conn, seen, on_error=Park("parked")).run()


# --- stores


@pytest.mark.server
async def test_a_full_disk_is_no_reason_to_skip(conn, path):
    async def handle(event, db):
        await db.fetchall("PRAGMA max_page_count = 10")
        await db.execute("INSERT INTO seen VALUES (zeroblob(1000000))")

    store = SqliteModel(path).store()
    await conn.append(unique("people"), new_events(1))
    with pytest.raises(CheckpointError, match="disk is full"):
        await listen(conn, handle, checkpoints=store, on_error=Skip()).run()
    assert await store.load(unique("people")) is None


async def test_a_function_gets_the_connection_of_sqlite_inside_the_transaction(path):
    model = SqliteModel(path)
    async with model.store().begin("people") as db:
        assert (
            await db.run(lambda connection, sql: connection.execute(sql).rowcount, "INSERT INTO seen VALUES (1)") == 1
        )
        with pytest.raises(InvalidArgument, match="the listener begins and ends the transaction"):
            await db.run(sqlite3.Connection.commit)
        assert model.rows() == []
    assert model.rows() == [1]


class FlakyStore(store_of_the_guide()):
    """A store whose next commit raises `error`, before or after it has taken effect."""

    error = None
    commits = False

    @asynccontextmanager
    async def transaction(self, name, old, new):
        error, self.error = self.error, None
        async with super().transaction(name, old, new) as db:
            yield db
            if error is not None and not self.commits:
                raise error
        if error is not None:
            raise error


@pytest.mark.parametrize("commits", [False, True])
async def test_a_store_that_reports_a_lost_database_is_waited_for(conn, path, commits):
    model = AlchemyModel(f"sqlite:///{path}")
    store = FlakyStore(model.engine)
    store.error, store.commits = DatabaseUnavailable("gone"), commits
    listener = listen(conn, model.insert, checkpoints=store, on_error=Skip())
    async with running(listener):
        written = await conn.append("people", new_events(2))
        await trio.sleep(0.1)
        assert (listener.status.state, str(listener.status.last_error)) == (ListenerState.OFFLINE, "gone")
        await listener.reached(written)
    assert model.rows() == [0, 1]


async def test_a_commit_that_takes_effect_late_is_not_taken_for_a_rival(conn, path):
    model = AlchemyModel(f"sqlite:///{path}")
    store = FlakyStore(model.engine)
    store.error = DatabaseUnavailable("gone")
    listener = listen(conn, model.insert, checkpoints=store)
    async with running(listener):
        written = await conn.append("people", new_events(2))
        await trio.sleep(0.1)
        await listener.pause()
        await trio.sleep(0.6)
        model.query("INSERT INTO seen VALUES (0)")
        await store.store("people", "0@people")
        listener.resume()
        await listener.reached(written)
    assert model.rows() == [0, 1]


@pytest.mark.server
async def test_any_other_error_of_a_store_ends_the_listener(conn, path):
    model = AlchemyModel(f"sqlite:///{path}")
    store = FlakyStore(model.engine)
    store.error = OSError()
    await conn.append(unique("people"), new_events(1))
    with pytest.raises(CheckpointError, match="the transaction failed with OSError"):
        await listen(conn, model.insert, checkpoints=store, on_error=Skip()).run()
    assert (model.rows(), await store.load(unique("people"))) == ([], None)


@pytest.mark.server
async def test_a_store_that_never_finds_the_old_checkpoint_ends_the_listener(conn, path):
    class Forgetful(store_of_the_guide()):
        async def replace(self, db, name, checkpoint):
            return ""

    model = AlchemyModel(f"sqlite:///{path}")
    await conn.append(unique("people"), new_events(1))
    with pytest.raises(CheckpointError, match="was changed by another listener"):
        await listen(conn, model.insert, checkpoints=Forgetful(model.engine)).run()


@always_both_protocols
@pytest.mark.parametrize("start", ["END", "head"])
async def test_the_end_of_the_log_is_stored_in_format_1_and_leaves_out_the_last_event(conn, path, start):
    model = SqliteModel(path)
    await conn.append("people", new_events(2))
    store = model.store()
    listener = listen(conn, model.insert, ALL, checkpoints=store, start=END if start == "END" else await conn.head())
    async with running(listener):
        await listener.pause()
        assert re.fullmatch(r"C:\d+/P:\d+\+?@\$all", await store.load(ALL))
    listener.resume()
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(1)))
    assert model.rows() == [2]
