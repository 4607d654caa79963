"""The status that a block publishes, and the overview that is made of the rows of all replicas."""

import json
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from unittest.mock import AsyncMock

import pytest
import trio

from tests.support.bank import SETUP, Bank
from tests.support.bridge_apis import in_thread
from tests.support.listening import Seen, listen, run_for
from tests.support.own_stores import in_shops, shop
from tests.support.read_models import SqliteModel
from trio_extreme import (
    CheckpointError,
    DeadLetter,
    FanoutListener,
    ListenerState,
    MemoryCheckpoints,
    NewEvent,
    Retry,
    Skip,
    SqliteCheckpoints,
    run_listeners,
)
from trio_extreme.checkpoints import DatabaseUnavailable
from trio_extreme.checkpoints.sql.statuses import StatusTable
from trio_extreme.checkpoints.sql.store import OBSERVER, open_session
from trio_extreme.checkpoints.threads import run_inline
from trio_extreme.listeners.service.overview import PartitionView, load_overview

__all__ = ["shop"]

pytestmark = pytest.mark.versions("26.1")

EVENT = {"stream": "people", "number": 0}


@pytest.fixture
def store(path):
    return SqliteCheckpoints(path, run_sync=run_inline)


# --- the overview


def report(state="live", **changes):
    fields = {"lag_seconds": None, "is_stalled": False, "stuck_on": None, "last_error": None, "partitions": []}
    return {"name": "sales", "state": state} | fields | changes


async def overview_of(store, *reports, **checkpoints):
    """Return the views of a database with these checkpoints, and one replica for each report."""
    for name, text in checkpoints.items():
        async with store.begin(name) as db:
            await store.replace(db, name, text)
    async with store.hold("creates the table"), open_session(store, OBSERVER) as session:
        table = StatusTable(session)
        await table.prepare()
        for pid, each in enumerate(reports):
            await table.write(str(pid), json.dumps({"host": "web", "pid": pid, "listeners": [each]}))
    return (await load_overview(store)).partitions


async def test_the_replica_that_works_is_shown_and_one_that_waits_never(store):
    working = report(lag_seconds=2, stuck_on=EVENT, last_error="KeyError")
    assert await overview_of(store, report("waiting")) == [PartitionView("sales", None)]
    assert await overview_of(store, report("waiting"), report("offline"), working) == [
        PartitionView("sales", None, "live", "web:2", 2.0, is_stalled=True, stuck_on=EVENT, last_error="KeyError")
    ]


async def test_the_event_at_which_a_waiting_replica_is_stuck_is_shown_unless_the_active_one_is_stuck_too(store):
    waiting = report("waiting", stuck_on=EVENT, last_error="DatabaseUnavailable")
    (view,) = await overview_of(store, waiting, report())
    assert (view.replica, view.is_stalled, view.stuck_on, view.last_error) == (
        "web:1",
        True,
        EVENT,
        "DatabaseUnavailable",
    )
    active = report(stuck_on=EVENT | {"number": 1}, last_error="KeyError")
    for reports in (waiting, active), (active, waiting):
        (view,) = await overview_of(store, *reports)
        assert (view.stuck_on, view.last_error) == (active["stuck_on"], "KeyError")


@pytest.mark.parametrize(
    ("is_stalled", "stuck_on", "stalled"),
    [(False, None, [False] * 2), (True, None, [True] * 2), (True, EVENT, [False, True])],
)
async def test_a_stall_is_that_of_all_partitions_unless_one_is_stuck(store, is_stalled, stuck_on, stalled):
    parts = [report(number=0), report("catching up", number=1, stuck_on=stuck_on)]
    rows = {
        "sales": "format 3, 2 partitions by key 1: 0@people",
        "sales:partition:1": "format 3, 2 partitions by key 1: 0@people",
    }
    views = await overview_of(store, report(is_stalled=is_stalled, partitions=parts), **rows)
    assert [(view.partition, view.state, view.last_error) for view in views] == [
        (0, "live", None),
        (1, "catching up", None),
    ]
    assert [view.is_stalled for view in views] == stalled


async def test_rows_that_are_no_listeners_are_left_out(store):
    rows = {"sales": "0@people", "sales:moved": "0@people", "gone:partition:1": ""}
    assert [view.listener for view in await overview_of(store, **rows)] == ["sales"]


async def test_each_partition_shows_its_own_dead_letters_and_the_first_error(conn, path, store):
    bank = Bank(conn, partial(SqliteCheckpoints, path, setup=SETUP), SqliteModel(path).query)
    bank.bad = {("account-a", 0)}
    await bank.write("a")
    await run_for(bank.listener(name="sales"), 0.5)
    bank.query("UPDATE trio_extreme_dead_letters SET key_hash = '1', error = 'Error' || event_number")
    bank.query("UPDATE trio_extreme_dead_letters SET error = NULL WHERE event_number = 0")
    views = await overview_of(store, sales="format 3, 2 partitions by key 1: 0@people")
    assert [(view.dead_letters, view.last_error) for view in views] == [(0, None), (3, "Error1")]
    views = await overview_of(store, report(partitions=[report(number=1, last_error="OSError")]))
    assert views[1].last_error == "OSError"


# --- events at which a listener is stuck


async def stuck_after(running, *times):
    """Return the event at which the first listener is stuck at each of these times from now."""
    began, found = trio.current_time(), []
    for seconds in times:
        await trio.sleep_until(began + seconds)
        found.append(running.status["listeners"][0]["stuck_on"])
    return found


async def test_a_slow_event_counts_as_stuck_after_a_minute_and_the_next_one_begins_anew(conn):
    await conn.append("people", [NewEvent("Born"), NewEvent("Born")])
    async with run_listeners(listen(conn, Seen(seconds=lambda _: 65)), grace=0) as running:
        assert await stuck_after(running, 59.5, 60.5, 67) == [None, EVENT, None]


async def test_an_event_that_has_failed_counts_as_stuck_after_five_seconds(conn):
    seen = Seen(seconds=lambda _: 100)
    seen.errors[0] = [KeyError()]
    await conn.append("people", NewEvent("Born"))
    async with run_listeners(listen(conn, seen, on_error=Retry()), grace=0) as running:
        assert await stuck_after(running, 4.5, 5.5) == [None, EVENT]
        assert running.status["listeners"][0]["is_stalled"]


async def test_a_failure_counts_without_a_retry_too(conn):
    async def handle(batch):
        await trio.sleep(1.5 if len(batch) > 1 else 100)
        raise KeyError

    await conn.append("people", [NewEvent("Born"), NewEvent("Born")])
    async with run_listeners(listen(conn, handle, batch=2, on_error=Skip()), grace=0) as running:
        assert await stuck_after(running, 4.5, 5.5) == [None, EVENT]


async def test_a_paused_listener_is_stalled_by_its_backlog_but_stuck_at_no_event(conn):
    seen = Seen()
    seen.errors[0] = [KeyError() for _ in range(100)]
    await conn.append("people", NewEvent("Born"))
    async with run_listeners(listener := listen(conn, seen, on_error=Retry(100))) as running:
        await trio.sleep(3)
        await listener.pause()
        assert await stuck_after(running, 5, 65) == [None, None]
        assert running.status["listeners"][0]["is_stalled"]


class LosingItsLock(MemoryCheckpoints):
    """A store that loses the connection of its first listener after a few seconds."""

    def __init__(self):
        super().__init__()
        self._lifetimes = iter([2.2])

    @asynccontextmanager
    async def stand_by(self, name):
        with trio.move_on_after(next(self._lifetimes, inf)) as connection:
            async with super().stand_by(name) as try_hold:
                yield try_hold
        if connection.cancelled_caught:
            raise DatabaseUnavailable("it is gone")


async def test_a_replica_that_has_lost_its_lock_is_not_stuck_at_the_event_that_it_had_begun(conn):
    store = LosingItsLock()
    first, second = (listen(conn, Seen(seconds=lambda _: 100), checkpoints=store, standby=True) for _ in range(2))
    await conn.append("people", NewEvent("Born"))
    async with run_listeners(first) as previous, run_listeners(second, grace=0):
        assert await stuck_after(previous, 10) == [None]
        assert (first.status.state, second.status.state) == (ListenerState.WAITING, ListenerState.CATCHING_UP)


async def test_a_waiting_replica_is_stuck_at_the_event_that_lost_its_database_until_another_handles_it(conn):
    seen = Seen(seconds=lambda _: 10)
    seen.errors[0] = [DatabaseUnavailable("the statement has timed out")]
    store = MemoryCheckpoints()
    first, second = (listen(conn, seen, checkpoints=store, standby=True) for _ in range(2))
    await conn.append("people", NewEvent("Born"))
    async with run_listeners(first) as previous, run_listeners(second):
        assert await stuck_after(previous, 4.5, 5.5) == [None, EVENT]
        assert first.status.state is ListenerState.WAITING
        assert await stuck_after(previous, 10) == [None]


# --- other problems


def problem_of(running):
    (status,) = running.status["listeners"]
    return status["is_stalled"], status["stuck_on"], status["problem"]


async def test_a_checkpoint_past_the_end_is_a_stall(conn):
    store = MemoryCheckpoints()
    await store.store("people", "5@people")
    await conn.append("people", NewEvent("Born"))
    async with run_listeners(listen(conn, Seen(), checkpoints=store, on_ahead="wait")) as running:
        await trio.sleep(10)
        problem = "handles no events, because its checkpoint belongs to another log"
        assert problem_of(running) == (True, None, problem)


async def test_a_full_dead_letter_queue_is_a_stall(conn, store, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.dead_letters.monitor.MAX_ENTRIES", 1)
    seen = Seen()
    seen.errors[0] = [KeyError() for _ in range(100)]
    async with run_listeners(listener := listen(conn, seen, checkpoints=store, on_error=DeadLetter())) as running:
        assert problem_of(running) == (False, None, None)
        await listener.reached(await conn.append("people", NewEvent("Born")))
        assert problem_of(running) == (True, None, "has a full dead-letter queue")


# --- publishing


async def test_the_status_is_written_every_ten_seconds_and_two_seconds_after_a_change(conn, store, monkeypatch):
    async def write(table, *arguments, original=StatusTable.write):
        times.append(round(trio.current_time() - began))
        await original(table, *arguments)

    monkeypatch.setattr(StatusTable, "write", write)
    began, times = trio.current_time(), []
    listener = listen(conn, Seen(), checkpoints=store)
    async with run_listeners(listener, FanoutListener(conn, "people", Seen())):
        await trio.sleep(23)
        await listener.pause()
        await trio.sleep(2)
    assert times[-3:] == [times[-3], times[-3] + 10, 24]
    assert len(times) in (4, 5)


async def test_each_database_gets_the_status_of_its_own_listeners(conn, tmp_path):
    stores = {name: SqliteCheckpoints(tmp_path / name, run_sync=run_inline) for name in "ab"}
    async with run_listeners(*(listen(conn, Seen(), checkpoints=each, name=name) for name, each in stores.items())):
        await trio.sleep(3)
        for name, each in stores.items():
            assert [(view.listener, view.state) for view in (await load_overview(each)).partitions] == [(name, "live")]


async def test_values_of_another_type_do_not_reach_the_overview(store):
    (view,) = await overview_of(
        store, report(stuck_on={"stream": 7, "number": "8", "more": 9}, last_error=5, problem=6)
    )
    assert (view.stuck_on, view.last_error, view.problem) == ({"stream": "7", "number": 8}, "5", "6")


async def test_a_listener_without_an_error_reports_none(conn):
    async with run_listeners(listen(conn, Seen())) as running:
        assert running.status["listeners"][0]["last_error"] is None


async def test_a_store_with_one_connection_publishes_nothing(conn, store, monkeypatch):
    monkeypatch.setattr(store, "_shares_connection", True)
    async with run_listeners(listen(conn, Seen(), checkpoints=store, name="sales")):
        await trio.sleep(3)
        assert (await load_overview(store)).partitions == []


@pytest.mark.parametrize(
    ("error", "shown"), [(CheckpointError("the disk is full"), "the disk is full"), (KeyError("card"), "KeyError")]
)
async def test_a_failure_to_publish_shows_only_the_stores_own_text(conn, store, monkeypatch, caplog, *, error, shown):
    monkeypatch.setattr(StatusTable, "write", AsyncMock(side_effect=error))
    async with run_listeners(listen(conn, Seen(), checkpoints=store)):
        await trio.sleep(1)
    assert [message.rpartition(": ")[2] for message in caplog.messages] == [shown]


async def test_an_outage_of_the_status_table_ends_with_a_write_and_no_sooner(conn, store, monkeypatch, caplog):
    failure = CheckpointError("permission denied")
    monkeypatch.setattr(StatusTable, "write", write := AsyncMock())
    async with run_listeners(listen(conn, Seen(), checkpoints=store)):
        for _ in range(2):
            caplog.clear()
            write.side_effect = failure
            await trio.sleep(100)
            assert [message.partition(" for the database")[0] for message in caplog.messages] == [
                "run_listeners() waits",
                "run_listeners() has waited 60 s",
            ]
            write.side_effect = None
            await trio.sleep(15)


async def test_the_end_of_the_block_waits_two_seconds_for_the_removal_of_the_status(conn, store, monkeypatch):
    async def hang(*_):
        await trio.sleep_forever()

    monkeypatch.setattr(StatusTable, "remove", hang)
    async with run_listeners(listen(conn, Seen(), checkpoints=store)):
        await trio.sleep(1)
        began = trio.current_time()
    assert trio.current_time() - began == pytest.approx(2, abs=0.1)


async def test_a_slow_write_at_the_end_leaves_the_removal_its_own_time(conn, store, monkeypatch):
    def slowly(original):
        async def call(*arguments):
            await trio.sleep(1.5)
            await original(*arguments)

        return call

    monkeypatch.setattr(StatusTable, "write", slowly(StatusTable.write))
    monkeypatch.setattr(StatusTable, "remove", slowly(StatusTable.remove))
    async with run_listeners(listen(conn, Seen(), checkpoints=store)):
        await trio.sleep(0.1)
    async with open_session(store, OBSERVER) as session:
        assert await session.query("SELECT id FROM trio_extreme_replicas") == []


async def test_a_failure_to_remove_the_status_at_the_end_is_not_logged(conn, store, monkeypatch, caplog):
    monkeypatch.setattr(StatusTable, "remove", AsyncMock(side_effect=KeyError))
    async with run_listeners(listen(conn, Seen(), checkpoints=store)):
        await trio.sleep(1)
    assert caplog.text == ""


@in_shops()
async def test_a_block_that_fails_leaves_its_error(shop):
    async def fail(event, db):
        raise KeyError

    with pytest.raises(KeyError):
        await shop.handle_all(1, fail, partitions=2 if shop.is_postgres else None)
    (failure,) = in_thread(trio.run, load_overview, shop.store()).result().failures
    assert (failure.listener, failure.error) == ("people", "KeyError")
