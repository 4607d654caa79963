"""Does what the manual warns against, checks the stated error or result, and follows the manual's remedy."""

from functools import partial

import pytest
import trio

from tests.support.accounts import Deposited, accounts_on, changes_in
from tests.support.bank import TABLE
from tests.support.example_processes import TIMEOUT, running, url_of
from tests.support.postgres import PASSWORD, dsn, postgres
from tests.support.read_models import SqliteModel
from tests.support.two_replicas import postgres_service, service
from tests.support.versioned_service import block_with, edited
from trio_extreme import CheckpointError, Filter, NewEvent, PostgresCheckpoints, blocking, run_listeners

__all__ = ["dsn", "postgres", "postgres_service", "service"]

pytestmark = [pytest.mark.slow, pytest.mark.versions("26.1")]

CATCH_UP = """
from examples.django_shop.events import conn
from examples.django_shop.management.commands.count_sales import make_listener
from trio_extreme import blocking

listener = make_listener(conn)
with blocking.run_listeners(listener):
    listener.catch_up()
"""


def test_after_djangos_flush_the_read_model_of_the_example_is_built_again(tmp_path, event_store_server):
    def django(*arguments):
        with running(tmp_path, variables, "django", *arguments) as command:
            assert command.process.wait(TIMEOUT) == 0, command.log

    def items_after_catching_up():
        django("shell", "-c", CATCH_UP)
        return SqliteModel(tmp_path / "shop.db").query("SELECT item, many FROM django_shop_sales ORDER BY item")

    url = url_of(event_store_server)
    variables = {"TRIO_EXTREME_URL": url, "DJANGO_SETTINGS_MODULE": "examples.django_shop.settings"}
    django("migrate", "--run-syncdb")
    # `flush` needs SQLite's table of sequences, and no model of the example has a sequence.
    SqliteModel(tmp_path / "shop.db").query("CREATE TABLE numbered (id INTEGER PRIMARY KEY AUTOINCREMENT)")
    with blocking.open_connection(url) as conn:
        conn.append("orders", NewEvent.json("OrderPlaced", {"item": "milk"}))
        assert items_after_catching_up() == [("milk", 1)]
        django("flush", "--no-input")
        conn.append("orders", NewEvent.json("OrderPlaced", {"item": "tea"}))
    assert items_after_catching_up() == [("milk", 1), ("tea", 1)]


@pytest.mark.postgres
async def test_a_key_that_changes_at_a_restart_stops_the_listener(postgres_service):
    async def book_until_stuck(event, db):
        if event.stream == "account-a":
            await trio.sleep_forever()
        await bank.book(event, db)

    bank = postgres_service
    await bank.write("ab", rounds=2)
    # Like `hash(event.stream)`, these give other keys in each process.
    before = {"account-a": 0, "account-b": 1}
    after = {"account-a": 1, "account-b": 0}
    stuck = bank.listener(book_until_stuck, partitions=16, key=lambda event: before[event.stream])
    async with run_listeners(stuck, grace=0.1):
        with trio.fail_after(600):  # noqa: ASYNC912 - it waits only in the loop
            while bank.booked() != {"account-b": [0, 1]}:  # noqa: ASYNC110 - no event
                await trio.sleep(1)
    with pytest.raises(CheckpointError, match="depend only on the event"):
        await bank.listener(partitions=16, key=lambda event: after[event.stream]).run()
    await bank.check(partitions=16, key=lambda event: before.get(event.stream, 2))


async def test_one_cause_pays_each_recipient_once_if_the_purpose_names_them(conn):
    source = block_with("async def pay_salaries", "py", "workflows")
    await conn.append("payroll", NewEvent("Approved"))
    event = await conn.read_event("payroll", 0)
    names = {}
    exec(source, names)  # noqa: S102 - our own guide
    for _delivery in range(2):
        await names["pay_salaries"](accounts_on(conn), lambda *_: ([Deposited(-100)], [Deposited(100)]), event)
    assert (await changes_in(conn, "account-ana"), await changes_in(conn, "account-ben")) == ([100], [100])


async def test_a_repair_with_a_wider_filter_applies_events_that_the_service_excludes(conn, service):
    async def add_item(event, db):
        db.defer("INSERT INTO items VALUES (?, ?)", [event.stream, event.number])

    source = block_with("def repair_order_7", "python", "in-place-changes")
    service.query("CREATE TABLE items (stream TEXT, number INTEGER)")
    await conn.append("order-7", [NewEvent("Placed"), NewEvent("Drafted"), NewEvent("Placed")])
    skipping = (
        "        if not is_cleared:",
        '        if event.type != "Placed":\n            return\n        if not is_cleared:',
    )
    async with service.deployed(add_item, name="items", filter=Filter.by_type("Placed")) as listener:
        await service.catch_up(listener)
        for changes, numbers in [([], [0, 1, 2]), ([skipping], [0, 2])]:
            names = {"conn": conn}
            exec(edited(source, *changes), names)  # noqa: S102 - our own guide
            await names["repair_order_7"](service.store(), add_item)
            assert [number for (number,) in service.query("SELECT number FROM items ORDER BY number")] == numbers


@pytest.mark.postgres
@pytest.mark.parametrize("missing", ["SELECT", "INSERT", "UPDATE", "DELETE"])
async def test_a_listener_without_a_grant_for_dead_letters_stops_and_loses_nothing(postgres_service, dsn, missing):
    async def fail_and_recover():
        bank.bad.add(("account-a", 2))
        async with run_listeners(listener := bank.listener()):
            await bank.write(rounds=2)
            await bank.catch_up(listener)
            await listener.retry_dead_letters()
            await trio.sleep(10)
            bank.bad.clear()
            await bank.until_whole(listener, 600)

    bank = postgres_service
    await bank.check()
    bank.query(f"CREATE ROLE shop LOGIN PASSWORD '{PASSWORD}'")
    try:
        bank.query("GRANT USAGE ON SCHEMA public TO shop; GRANT ALL ON ALL TABLES IN SCHEMA public TO shop")
        bank.query(f"REVOKE {missing} ON {TABLE} FROM shop")
        bank.store = partial(PostgresCheckpoints, f"{dsn}?user=shop")
        with pytest.raises(CheckpointError, match="permission denied"):
            await fail_and_recover()
        bank.query(f"GRANT {missing} ON {TABLE} TO shop")
        bank.bad.clear()
        async with run_listeners(listener := bank.listener()):
            await bank.until_whole(listener)
    finally:
        bank.query("DROP OWNED BY shop; DROP ROLE shop")
