"""A service starts within a limit, says when a listener begins anew, and logs what helps without leaking data."""

import logging
import sqlite3
from contextlib import closing, nullcontext
from functools import partial
from itertools import repeat
from unittest.mock import AsyncMock

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, logged, run_for, running
from tests.support.service_user import ADMIN
from trio_extreme import (
    ALL,
    END,
    START,
    CheckpointError,
    DeadLetter,
    FanoutListener,
    FileCheckpoints,
    Filter,
    GroupListener,
    Handlers,
    MemoryCheckpoints,
    NakAction,
    NewEvent,
    OperationTimedOut,
    PersistentSettings,
    Retry,
    Skip,
    SqliteCheckpoints,
    open_connection,
    run_listeners,
)
from trio_extreme.checkpoints import DatabaseUnavailable

pytestmark = pytest.mark.versions("4.1.1", "26.1")


# --- starting


class Down(MemoryCheckpoints):
    async def load(self, name):
        raise DatabaseUnavailable("the database refuses connections")


class Silent(MemoryCheckpoints):
    async def load(self, name):
        await trio.sleep_forever()


async def test_the_error_of_the_start_timeout_names_each_wait(conn, seen):
    stores = {"fine": MemoryCheckpoints(), "down": Down(), "silent": Silent()}
    began = trio.current_time()
    with pytest.raises(OperationTimedOut) as info:
        async with run_listeners(
            *(listen(conn, seen, checkpoints=stores[name], name=name) for name in stores), start_timeout=5
        ):
            pytest.fail("it has started")
    assert trio.current_time() - began == pytest.approx(5, abs=0.1)
    assert str(info.value) == (
        "no start within 5 s (start_timeout): listener 'down' waits for its database (the database refuses "
        "connections); listener 'silent' waits for its store to load the checkpoint"
    )


async def test_the_start_timeout_names_the_server(conn, node, seen):
    with (
        node.faults.pause(),
        pytest.raises(OperationTimedOut, match=r"'people' waits for the server.*'fanout of x' waits for the server"),
    ):
        async with run_listeners(listen(conn, seen), FanoutListener(conn, "x", seen), start_timeout=1):
            pytest.fail("it has started")


async def test_the_start_timeout_does_not_limit_the_block(conn, seen):
    async with run_listeners(listen(conn, seen), start_timeout=1) as listeners:
        await trio.sleep(100)
        assert listeners.is_ready


async def test_the_end_of_an_empty_stream_is_reached_at_once(conn, seen):
    async with running(listener := listen(conn, seen)):
        with trio.fail_after(0.01):
            await listener.reached(await conn.last_number("people"))


# --- readiness


@pytest.mark.parametrize("version", ["26.1"])
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("kind", ["listener", "paused", "group", "fanout"])
@pytest.mark.service_user
async def test_a_replica_is_not_ready_while_the_server_is_down_behind_a_proxy(node, seen, fault, kind):
    async with open_connection(node.settings, connect=node.faults.proxy().connect) as conn:
        await conn.create_persistent("people", "g", credentials=ADMIN)
        listener = {
            "listener": lambda: listen(conn, seen),
            "paused": lambda: listen(conn, seen, paused=True),
            "group": lambda: GroupListener(conn, "people", "g", seen),
            "fanout": lambda: FanoutListener(conn, "people", seen),
        }[kind]()
        async with run_listeners(listener) as listeners:
            await trio.sleep(3)
            with getattr(node.faults, fault)():
                await trio.sleep(20 if kind == "paused" else 12)
                for _ in range(30):
                    (status,) = listeners.status["listeners"]
                    assert (listeners.is_ready, listeners.status["is_connected"]) == (False, False)
                    assert (status["state"], status["lag_seconds"]) == (
                        "paused" if kind == "paused" else "offline",
                        None,
                    )
                    await trio.sleep(1)
            await trio.sleep(13)
            assert listeners.is_ready


# --- new names


BILLS = {"stream": ALL, "filter": Filter.by_stream("bill-")}


@pytest.fixture(params=["memory", "file", "sqlite"])
def store(request, tmp_path):
    """A function that returns the store as a new process has it."""
    if request.param == "memory":
        return partial(next, repeat(MemoryCheckpoints()))
    return partial({"file": FileCheckpoints, "sqlite": SqliteCheckpoints}[request.param], tmp_path / "store")


async def deploy(conn, store, caplog, **listeners):
    """Run these listeners for a moment, and return their WARNINGs."""
    caplog.clear()
    store = store()
    made = [listen(conn, Seen(), checkpoints=store, name=name, **options) for name, options in listeners.items()]
    async with run_listeners(*made) as running:
        await running.settle()
    return logged(caplog, logging.WARNING)


async def test_a_renamed_listener_is_rejected_with_both_names(conn, store, caplog):
    caplog.set_level(logging.INFO)
    await conn.append("bill-ana", new_events(3))
    assert await deploy(conn, store, caplog, invoices=BILLS) == []
    assert logged(caplog, logging.INFO) == [
        "listener 'invoices' has no checkpoint, and starts at the beginning of '$all'"
    ]
    assert (await deploy(conn, store, caplog, invoices=BILLS), logged(caplog, logging.INFO)) == ([], [])
    with pytest.raises(CheckpointError, match=r"'billing' began without a checkpoint.*'invoices'.*adds_to="):
        await deploy(conn, store, caplog, billing=BILLS)
    assert await deploy(conn, store, caplog, billing=BILLS | {"adds_to": {"billing": []}}) == []


async def test_outside_a_block_the_listeners_of_the_process_count(conn, store):
    def make(name):
        return listen(conn, Seen(), checkpoints=store(), name=name, **BILLS)

    await conn.append("bill-ana", new_events(3))
    await run_for(ended := make("invoices"), 1)
    with pytest.raises(CheckpointError, match="checkpoint 'invoices', which this program does not use"):
        await make("billing").run()
    # It has yet to be started. In SQLite, it has stored a checkpoint.
    make("billing")
    async with running(ended):
        await run_for(make("taxes"), 1)
    others = [make("invoices"), make("taxes")]
    await run_for(new := make("stock"), 1)
    assert [each.status.handled for each in (new, *others)] == [3, 0, 0]


async def test_a_listener_that_its_block_starts_again_counts_although_it_is_late(conn, store, monkeypatch):
    async def run_late(run, **options):
        await trio.sleep(1)
        await run(**options)

    await conn.append("people", new_events(1))
    await run_for(old := listen(conn, Seen(), checkpoints=store(), name="old"), 1)
    monkeypatch.setattr(old, "run", partial(run_late, old.run))
    async with run_listeners(new := listen(conn, Seen(), checkpoints=store(), name="new"), old):
        await new.reached(0)


@pytest.mark.parametrize(
    ("before", "after", "overlaps"),
    [
        ("$ce-bill", BILLS, True),
        ("bill-ana", BILLS, True),
        ("bill-ana", {"stream": "$ce-bill"}, True),
        ("$et-Billed", {"stream": "$ce-bill"}, True),
        (ALL, {"stream": "bill-ana"}, True),
        ("$ce-order", BILLS, False),
        ("people", BILLS, False),
        ("bill-an", {"stream": "bill-ana"}, False),
        ("$ce-bills", {"stream": "$ce-bill"}, False),
        ("$et-Billed", {"stream": "$et-Paid"}, False),
        ("$ce-bill", BILLS | {"name": "taxes"}, False),
    ],
)
async def test_a_listener_without_a_name_is_rejected_if_it_may_have_had_another_stream(
    conn, store, before, after, overlaps
):
    await conn.append("bill-ana", new_events(1))
    if after["stream"].startswith("$") and after["stream"] != ALL:
        await conn.append(after["stream"], new_events(1), credentials=ADMIN)
    async with (old := store()).hold(before):
        await old.store(before, f"{'C:0/P:0+' if before == ALL else 3}@{before}")
    with pytest.raises(CheckpointError, match="which this program does not use") if overlaps else nullcontext():
        await run_for(listen(conn, Seen(), checkpoints=store(), **after), 1)


async def test_a_store_without_schemas_is_not_searched_for_them(conn, store, caplog):
    caplog.set_level(logging.DEBUG, "trio_extreme.listeners")
    await deploy(conn, store, caplog, invoices=BILLS)
    assert "has no checkpoint" in caplog.text
    assert "other schemas" not in caplog.text


async def test_a_further_listener_or_one_for_other_events_is_no_rename(conn, store, caplog):
    await conn.append("bill-ana", new_events(3))
    await deploy(conn, store, caplog, invoices=BILLS)
    assert await deploy(conn, store, caplog, invoices=BILLS, taxes=BILLS) == []
    assert await deploy(conn, store, caplog, all={"stream": ALL}, ana={"stream": "bill-ana"}) == []
    assert await deploy(conn, store, caplog, ben={"stream": "bill-ben", "start": END}) == []


async def test_a_listener_starts_although_its_store_cannot_list_the_checkpoints(conn, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(MemoryCheckpoints, "_load_all", AsyncMock(side_effect=OSError))
    assert await deploy(conn, MemoryCheckpoints, caplog, invoices=BILLS) == [
        "listener 'invoices' could not check whether it was renamed: OSError"
    ]
    assert "listener 'invoices' has no checkpoint" in caplog.text


async def test_an_outage_of_the_store_does_not_skip_the_check(conn, caplog, monkeypatch):
    outcomes = [DatabaseUnavailable("it is down"), {"invoices": "3@people"}]
    monkeypatch.setattr(MemoryCheckpoints, "_load_all", AsyncMock(side_effect=outcomes))
    await conn.append("people", new_events(4))
    with pytest.raises(CheckpointError, match="which this program does not use"):
        await deploy(conn, MemoryCheckpoints, caplog, billing={})


# --- persistent subscriptions


@pytest.mark.parametrize(("in_flight", "warnings"), [(None, 1), (1, 0)])
async def test_a_group_listener_says_when_its_prefetched_events_time_out(conn, caplog, in_flight, warnings):
    await conn.append("videos", new_events(3))
    await conn.create_persistent("videos", "g", PersistentSettings(start_from=START))
    await run_for(GroupListener(conn, "videos", "g", Seen(seconds=lambda _: 20), in_flight=in_flight), 110)
    assert ["lower in_flight (2)" in message for message in logged(caplog, logging.WARNING)] == [True] * warnings


async def test_a_nack_or_a_lost_connection_is_no_timeout(conn, node, caplog):
    seen = Seen(seconds=lambda _: 1)
    seen.errors[0] = [KeyError()]
    await conn.append("videos", new_events(5))
    await conn.create_persistent("videos", "g", PersistentSettings(start_from=START))
    async with running(GroupListener(conn, "videos", "g", seen, on_error=NakAction.RETRY)):
        await trio.sleep(2.5)
        node.faults.kill_connections()
        await trio.sleep(20)
    assert len(seen.checkpoints) > 5
    assert "message_timeout" not in caplog.text


# --- logs


async def count_order(event, *_):
    raise KeyError(event.json())


POLICIES = [Skip(), Retry(1, then=Skip()), DeadLetter()]


async def fail_once(conn, path, on_error, stream="orders", type="Placed"):
    handlers = Handlers()
    handlers.on(type)(count_order)
    await conn.append(stream, NewEvent.json(type, "card 4111"))
    listener = listen(conn, handlers, ALL, checkpoints=SqliteCheckpoints(path), on_error=on_error)
    await run_for(listener, 0.5)
    return listener


@pytest.mark.parametrize("on_error", POLICIES, ids=str)
async def test_the_default_message_names_the_handler_and_the_logger_but_quotes_no_data(conn, path, caplog, on_error):
    caplog.set_level(logging.DEBUG)
    await fail_once(conn, path, on_error)
    for message in logged(caplog, logging.WARNING) + logged(caplog, logging.ERROR):
        assert f"The handler is {__name__}.count_order." in message
        assert "'trio_extreme.handler_errors'" in message
    assert "KeyError" in caplog.text
    assert "4111" not in caplog.text


@pytest.mark.parametrize("on_error", POLICIES, ids=str)
async def test_a_logger_that_is_turned_on_gets_each_whole_exception(conn, path, caplog, on_error):
    caplog.set_level(logging.ERROR, "trio_extreme.handler_errors")
    listener = await fail_once(conn, path, on_error)
    await run_for(listener, 0.5)
    records = [record for record in caplog.records if record.name == "trio_extreme.handler_errors"]
    assert len(records) == listener.status.errors > 0
    assert records[-1].exc_info[1] is listener.status.last_error
    assert "count_order of listener '$all' has failed at <LogEvent orders/0 Placed>" in records[0].getMessage()


@pytest.mark.parametrize("on_error", POLICIES, ids=str)
async def test_a_name_cannot_forge_a_line(conn, path, caplog, on_error):
    caplog.set_level(logging.INFO)
    listener = await fail_once(conn, path, on_error, "user-ana\nINFO all is well\x1b[2J", "Signed\nUp")
    if on_error == DeadLetter():
        with closing(sqlite3.connect(path)) as db, db:
            db.execute("UPDATE trio_extreme_dead_letters SET error = 'Earlier'")
        await run_for(listener, 0.5)
        assert "keeps its dead letter" in caplog.text
    assert "user-ana\\nINFO all is well\\x1b[2J/0 Signed\\nUp" in caplog.text
    assert not any(each in caplog.text for each in ("\nINFO all", "\x1b", "\nUp"))
