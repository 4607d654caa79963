"""Follows each remedy that removes, renames, discards, replays, rebuilds or resets something of a listener or a group.

Each test begins with existing rows, provokes the message, and does what it says. Two replicas then handle further
events, and the table is compared with the events that were written.
"""

import re
from contextlib import asynccontextmanager
from dataclasses import make_dataclass, replace

import pytest
import trio

from tests.support.bank import ACCOUNTS
from tests.support.listening import running
from tests.support.postgres import dsn, postgres
from tests.support.two_replicas import postgres_service, service
from trio_extreme import (
    ALL,
    END,
    START,
    CheckpointError,
    ConsumerStrategy,
    EventTypes,
    Filter,
    GroupListener,
    Handlers,
    InvalidArgument,
    MemoryCheckpoints,
    NewEvent,
    PersistentSettings,
    Position,
    ReadModelVersion,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node
from trio_extreme.listeners.service.removing import remove_listener

__all__ = ["dsn", "postgres", "postgres_service", "service"]

pytestmark = [pytest.mark.slow, pytest.mark.versions("26.1"), pytest.mark.node_options(projections=True)]

CATEGORY = "$ce-account"


async def refused(listener, advice):
    with pytest.raises(CheckpointError, match=advice), trio.fail_after(60):
        await listener.run()


async def empty_and_remove(service):
    """Empty the read model, and do what `trio-extreme listeners remove` does."""
    service.query("DELETE FROM booked")
    await remove_listener(service.store(), "balances")


async def leave_dead_letters(service, **options):
    service.bad = {("account-a", 1)}
    await service.work(**options)
    service.bad.clear()


async def follow_one_account(service, **options):
    """Run a release with another stream, which leaves rows and dead letters."""
    service.bad = {("account-a", 1)}
    await service.write()
    async with service.deployed(stream="account-a", **options) as listener:
        await listener.reached(2)
    service.bad.clear()


@asynccontextmanager
async def after_a_reset(service):
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings, connect=node.connect) as new,
    ):
        service.conn = new
        service.written.clear()
        yield


# --- another stream or filter


async def check_change_of_stream(service, remedy, **options):
    await follow_one_account(service, **options)
    await refused(service.listener(**options), "stop all replicas, empty the read model, and remove the checkpoint")
    await (empty_and_remove(service) if remedy == "remove" else service.listener(**options).rebuild(service.clear))
    await service.check(**options)


@pytest.mark.parametrize("remedy", ["remove", "rebuild"])
async def test_another_stream(service, remedy):
    await check_change_of_stream(service, remedy)


@pytest.mark.postgres
@pytest.mark.parametrize("remedy", ["remove", "rebuild"])
async def test_another_stream_with_partitions(mock_clock, postgres_service, remedy):
    await check_change_of_stream(postgres_service, remedy, partitions=2)


@pytest.mark.postgres
@pytest.mark.parametrize("partitions", [None, 2])
async def test_another_stream_whose_checkpoint_is_removed_with_sql(mock_clock, postgres_service, partitions):
    await follow_one_account(postgres_service, partitions=partitions)
    postgres_service.query("DELETE FROM booked; DELETE FROM trio_extreme_checkpoints")
    await postgres_service.check(partitions=partitions)


@pytest.mark.postgres
async def test_another_stream_and_filter_in_a_new_version(mock_clock, postgres_service):
    service = postgres_service
    await service.write()
    async with service.deployed(stream="account-a", checkpoints=service.store(schema="v1")):
        await service.work(checkpoints=service.store(schema="v2"))
    service.query("CREATE VIEW booked AS SELECT * FROM v2.booked")
    assert service.booked() == service.written


async def test_another_filter(service):
    await service.work(filter=Filter.by_stream("account-a"))
    await refused(listener := service.listener(), r"call rebuild\(\)")
    await listener.rebuild(service.clear)
    await service.check()


async def test_a_mailer_with_another_filter_sends_only_the_missed_mail(service, caplog):
    async def send(event, db):
        sent.append((event.stream, event.number))

    async def send_missed(event, db):
        if event.stream != "account-a" and event.checkpoint <= last_missed:
            await send(event, db)

    sent = []
    await service.work(send, filter=Filter.by_stream("account-a"), start=END)
    async with service.deployed(send, start=END) as listener:
        assert "a mailer would send all its mail again" in caplog.text
        last_missed = Position.parse(re.search(r"events up to (\S+)", caplog.text)[1])
        await listener.patch(send_missed, atomic=True)
    await service.work(send, start=END)
    assert sorted(sent) == [(stream, number) for stream, numbers in service.written.items() for number in numbers]


@pytest.mark.postgres
@pytest.mark.parametrize("lacks", ["handler", "filter"])
async def test_a_new_version_has_the_events_that_an_old_replica_has_skipped(mock_clock, postgres_service, lacks):
    service = postgres_service
    paid = make_dataclass("Paid", [("card", str)])
    old, new = (Handlers(EventTypes(paid, ignore=["Opened"])) for _ in range(2))
    new.on(paid)(service.book)
    options = {"filter": Filter.by_type("Opened")} if lacks == "filter" else {}
    async with service.deployed(old, checkpoints=service.store(schema="v1"), **options) as listener:
        await service.write(rounds=2)
        await listener.reached(await service.conn.append("account-new", NewEvent("Opened")))
    await refused(service.listener(new, checkpoints=service.store(schema="v1")), "as a new version")
    version = ReadModelVersion("balances", "2")
    await service.work(new, checkpoints=service.store(version=version))
    service.query(f"CREATE VIEW booked AS TABLE {version.schema}.booked")
    assert service.booked() == service.written


# --- a second service


async def test_a_second_service_starts_after_one_change(service):
    async def send(event, db):
        sent.append(event.number)

    def second_service(**mailer):
        return run_listeners(service.listener(), service.listener(send, name="mail", **mailer))

    async def nothing(event, db):
        pass

    sent = []
    await service.work(nothing, name="bikes")
    advice = r"'bikes', which this program does not use.*adds_to=\{'mail': \[\]\}"
    with pytest.raises(CheckpointError, match=advice):
        async with second_service() as listeners:
            await listeners.settle()
    async with second_service(start=END) as listeners:
        await service.write("a", rounds=1)
        await listeners.settle()
    assert (service.booked(), sent) == (service.written, [2])


# --- a checkpoint that cannot be used


@pytest.mark.parametrize("text", ["damaged", f"C:{2**64 - 1}/P:{2**64 - 1}@$all"])
async def test_an_unreadable_checkpoint(service, text):
    await leave_dead_letters(service)
    service.query(f"UPDATE trio_extreme_checkpoints SET checkpoint = '{text}' WHERE name = 'balances'")  # noqa: S608
    await refused(service.listener(), r"empty \w+ read model,( and)? remove the checkpoint")
    await empty_and_remove(service)
    await service.check()


async def test_a_checkpoint_past_the_end(service):
    await leave_dead_letters(service)
    async with after_a_reset(service):
        await refused(service.listener(), r"follow docs/operations/restore\.md")
        await empty_and_remove(service)
        await service.check()


@pytest.mark.postgres
@pytest.mark.parametrize("remedy", ["restore", "rebuild"])
async def test_a_missing_row_of_a_partition(mock_clock, postgres_service, remedy):
    service = postgres_service
    tables = ["booked", "trio_extreme_checkpoints"]
    await service.work(partitions=2)
    for table in tables:
        service.query(f"CREATE TABLE old_{table} AS TABLE {table}")
    await service.work(partitions=2)
    service.query("DELETE FROM trio_extreme_checkpoints WHERE name = 'balances:partition:1'")
    await refused(service.listener(partitions=2), "restore all its rows together with the read model, or call rebuild")
    if remedy == "restore":
        for table in tables:
            service.query(f"TRUNCATE {table}; INSERT INTO {table} TABLE old_{table}")
    else:
        await service.listener(partitions=2).rebuild(service.clear)
    await service.check(partitions=2)


@pytest.mark.postgres
@pytest.mark.parametrize("start", [None, END])
async def test_a_mailer_that_starts_in_an_empty_database(mock_clock, postgres_service, caplog, start):
    async def send(event, db):
        sent.append(event.id)

    service, sent = postgres_service, []
    await service.work(send, start=start, on_error=None)
    async with service.deployed(send, start=start, on_error=None):
        service.query("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        await trio.sleep(3)
        assert "in an empty database it creates the table and starts over" in caplog.text
    await service.work(send, start=start, on_error=None)
    assert (len(set(sent)), len(sent)) == (12, 12 if start is END else 18)


@pytest.mark.postgres
async def test_a_dropped_checkpoint_table(mock_clock, postgres_service, caplog):
    service = postgres_service
    await service.work()
    async with service.deployed():
        service.query("DROP TABLE trio_extreme_checkpoints")
        await trio.sleep(3)
        assert "empty the read model and restart the program" in caplog.text
        service.query("DELETE FROM booked")
        with pytest.raises(CheckpointError, match="was dropped") as refusal:
            await service.work()
        service.query(str(refusal.value).partition("and run: ")[2])
        # In a rolling restart, the old replicas are still there.
        await service.check()
    await service.check()


@pytest.mark.postgres
async def test_a_checkpoint_that_is_deleted_together_with_the_rows(mock_clock, postgres_service):
    service = postgres_service
    await service.work()
    async with service.deployed():
        service.query("DELETE FROM trio_extreme_checkpoints WHERE name = 'balances'; DELETE FROM booked")
        await trio.sleep(3)
    await service.check()


# --- names


async def test_a_listener_that_was_renamed_by_mistake(service):
    await service.work()
    await refused(service.listener(name="typo"), "the checkpoint 'balances', which this program does not use")
    await service.check(name="balances")


@pytest.mark.postgres
async def test_a_schema_that_was_changed_by_mistake(mock_clock, postgres_service):
    service = postgres_service
    await service.work()
    store = service.store(schema="typo", setup="SELECT 1")
    await refused(service.listener(checkpoints=store), "give its store schema='public'")
    await service.check(checkpoints=service.store(schema="public"))


async def count(event, db):
    db.defer(f"INSERT INTO counted VALUES ({event.number})")  # noqa: S608 - a number


async def check_both_models(service, **options):
    async with service.deployed(count, name="counts", start=START) as counts:
        await service.check(**options)
        await service.catch_up(counts)
    assert sorted(service.query("SELECT * FROM counted")) == sorted(service.query("SELECT number FROM booked"))


async def check_new_listener_with_a_taken_name(service):
    advice = "give the new listener a name= of its own"
    await service.work()
    service.query("CREATE TABLE counted (number INTEGER)")
    store = service.store()
    with pytest.raises(InvalidArgument, match=advice):
        async with run_listeners(service.listener(), service.listener(count)):
            pass
    async with running(service.listener(checkpoints=store)):
        await refused(service.listener(count, checkpoints=store), advice)
    await check_both_models(service)


async def test_a_new_listener_with_a_taken_name(service):
    await check_new_listener_with_a_taken_name(service)


@pytest.mark.postgres
async def test_a_new_listener_with_a_taken_name_in_postgres(mock_clock, postgres_service):
    await check_new_listener_with_a_taken_name(postgres_service)


@pytest.mark.parametrize("standby", [False, True])
async def test_two_read_models_that_have_shared_a_name(service, caplog, standby):
    advice = "give each a name= of its own, and then rebuild both read models"
    await service.work()
    service.query("CREATE TABLE counted (number INTEGER)")
    await service.work(count)
    if standby:
        async with service.deployed(), service.deployed(count):
            assert advice in caplog.text
    else:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(refused, service.listener(), advice)
            await trio.sleep(0.5)
            # This is the commit of the other listener, whose process a lock in SQLite does not exclude.
            service.query("UPDATE trio_extreme_checkpoints SET checkpoint = replace(checkpoint, 'C:', 'C:9')")
            await service.write()
    await service.listener(name="bookings", start=START).rebuild(service.clear)
    await service.listener(count, name="counts", start=START).rebuild(lambda db: db.execute("DELETE FROM counted"))
    await check_both_models(service, name="bookings")


# --- dead letters


@pytest.mark.parametrize("remedy", ["drain", "rebuild", "discard"])
async def test_dead_letters_without_the_policy(service, remedy):
    await leave_dead_letters(service)
    script = service.listener(on_error=None)
    await refused(service.listener(on_error=None), "If you discard them, the read model lacks their events")
    if remedy == "drain":
        await service.work()
    elif remedy == "rebuild":
        await script.rebuild(service.clear)
    else:
        await script.discard_dead_letters(await script.dead_letters())
    await service.work(on_error=None)
    assert service.booked() == (service.but(a=[0, 2, 3]) if remedy == "discard" else service.written)


@pytest.mark.postgres
async def test_dead_letters_of_another_key(mock_clock, postgres_service):
    service = postgres_service
    options = {"partitions": 2, "key": lambda event: event.stream.upper(), "key_version": 2}
    await leave_dead_letters(service, partitions=2)
    await refused(service.listener(**options), "stop all replicas, and call rebuild")
    await service.listener(**options).rebuild(service.clear)
    await service.check(**options)


async def test_a_full_queue(service, caplog, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.dead_letters.monitor.MAX_ENTRIES", 2)
    service.bad = {("account-a", 1)}
    async with service.deployed():
        await service.write(rounds=5)
        await trio.sleep(5)
    assert "deploy a handler that accepts these events" in caplog.text
    service.bad.clear()
    await service.check()


@pytest.mark.postgres
async def test_a_dropped_table_of_dead_letters(mock_clock, postgres_service, caplog):
    service = postgres_service
    service.bad = {("account-a", 1)}
    await service.work()
    async with service.deployed() as listener:
        service.query("DROP TABLE trio_extreme_dead_letters")
        await trio.sleep(4)
        assert "call rebuild() and restart the program" in caplog.text
        service.bad.clear()
        await listener.rebuild(service.clear)
    await service.check()


async def test_a_dead_letter_of_another_server(service):
    await leave_dead_letters(service)
    service.query(f"UPDATE trio_extreme_dead_letters SET event_id = '{'0' * 32}'")  # noqa: S608 - a constant
    async with service.deployed() as listener:
        await trio.sleep(5)
        assert [entry.error for entry in await listener.dead_letters()] == ["OtherEvent"]
        await listener.rebuild(service.clear)
    await service.check()


async def test_a_dead_letter_that_is_wrongly_marked_as_gone(service, caplog):
    await leave_dead_letters(service)
    service.query("UPDATE trio_extreme_dead_letters SET is_gone = 1")
    async with service.deployed() as listener:
        await listener.retry_dead_letters()
        assert "the read model needs a rebuild" in caplog.text
        await listener.rebuild(service.clear)
    await service.check()


async def test_a_patch_that_is_refused_because_of_dead_letters(service):
    async def needs_earlier_rows(event, db):
        await service.book(event, db)
        if event.number and not await db.fetchall("SELECT 1 FROM counted"):
            raise LookupError
        await count(event, db)

    async def clear(db):
        await service.clear(db)
        await db.execute("DELETE FROM counted")

    await service.work()
    service.query("CREATE TABLE counted (number INTEGER)")
    await service.work(needs_earlier_rows)
    async with service.deployed(needs_earlier_rows) as listener:
        with pytest.raises(CheckpointError, match="If no retry can succeed without the patch, call rebuild"):
            await listener.patch(count, atomic=True)
        await listener.rebuild(clear)
    await service.check(needs_earlier_rows)
    assert service.query("SELECT * FROM counted") == service.query("SELECT number FROM booked")


# --- rebuilds


async def test_a_projection_that_was_reset(service, node, admin):
    async def catch_up():
        await node.wait_for_projections()
        await listener.reached(await service.conn.last_number(CATEGORY))

    await service.write()
    async with service.deployed(stream=CATEGORY) as listener:
        await catch_up()
    await admin.reset_projection("$by_category")
    await node.wait_for_projections()
    await refused(service.listener(stream=CATEGORY), r"would get its events again: call rebuild\(\)")
    await service.listener(stream=CATEGORY).rebuild(service.clear)
    async with service.deployed(stream=CATEGORY) as listener:
        await service.write()
        await catch_up()
    assert service.booked() == service.written


async def test_a_rebuild_of_a_listener_that_has_started_at_the_end(service):
    await service.write()
    await service.work(start=END)
    async with service.deployed(start=END) as listener:
        with pytest.raises(InvalidArgument, match="call it on a listener with the same name whose start= is START"):
            await listener.rebuild(service.clear)
        await service.listener().rebuild(service.clear)
    await service.check(start=END)


async def test_a_rebuild_without_transactions(service):
    async def book(event):
        booked.setdefault(event.stream, []).append(event.number)

    booked = {}
    options = {"checkpoints": MemoryCheckpoints(), "on_error": None}
    await service.work(book, **options)
    with pytest.raises(InvalidArgument, match="clear the read model, and remove its checkpoint"):
        await service.listener(book, **options).rebuild(service.clear)
    booked.clear()
    await service.work(book, **options | {"checkpoints": MemoryCheckpoints()})
    assert booked == service.written


# --- persistent subscriptions


@pytest.mark.parametrize("stream", [ALL, "account-a"])
async def test_a_recreated_group_loses_neither_parked_nor_new_events(service, conn, admin, stream):
    async def handle(event):
        if (event.stream, event.number) in service.bad:
            raise KeyError
        handled.add(event.number)

    def consumer():
        return run_listeners(GroupListener(conn, stream, "mail", handle))

    handled = set()
    options = {"filter": ACCOUNTS} if stream == ALL else {}
    settings = PersistentSettings(named_consumer_strategy=ConsumerStrategy.PINNED_BY_CORRELATION)
    await conn.create_persistent(stream, "mail", settings, **options)
    service.bad = {("account-a", 1)}
    async with consumer(), consumer():
        await service.write("a")
        start = await conn.head() if stream == ALL else await conn.last_number(stream)
        await trio.sleep(5)
        assert handled == {0, 2}
        service.bad.clear()
        await admin.replay_parked(stream, "mail")
        await trio.sleep(5)
    await service.write("a")
    await conn.delete_persistent(stream, "mail")
    await service.write("a")
    await conn.create_persistent(stream, "mail", replace(settings, start_from=start), **options)
    async with consumer(), consumer():
        await trio.sleep(5)
    assert sorted(handled) == service.written["account-a"]
