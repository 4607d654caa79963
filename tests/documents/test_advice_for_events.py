"""Follows the guides on commands, typed events and projections through restores, resets, deploys and rollbacks."""

import json
import re
import sys
from dataclasses import dataclass

import pytest
import trio
from pydantic import BaseModel

from tests.support.pages import ROOT, read_page
from tests.support.read_models import SqliteModel
from tests.support.two_replicas import service
from tests.support.versioned_service import block_with, edited
from trio_extreme import (
    START,
    Aggregates,
    EventTypes,
    Handlers,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    SqliteCheckpoints,
    UnreadableEvent,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node
from trio_extreme.testing import recorded

__all__ = ["service"]

pytestmark = pytest.mark.slow


@pytest.fixture(params=["5.0", "26.1"], ids=["tcp", "grpc"])
async def node(request, autojump_clock):
    async with open_node(port=None, version=request.param, projections=True) as opened:
        yield opened


async def settle(listener):
    async with run_listeners(listener) as running:
        await running.settle()


async def deliver_all(conn, stream, handle):
    """Deliver every event of a stream, as after a crash that has lost the checkpoint."""
    await settle(Listener(conn, stream, handle, checkpoints=MemoryCheckpoints()))


# --- commands in reaction to an event


@dataclass
class Booked:
    amount: int


@dataclass
class Opened:
    balance: int


def evolve(balance, event):
    return event.balance if isinstance(event, Opened) else (balance or 0) + event.amount


@pytest.fixture
def accounts(conn):
    return Aggregates(conn, EventTypes(Booked, Opened), initial=lambda: None, evolve=evolve)


def charging(accounts, key_of):
    """Return a handler that charges a price and a fee, with the ids that the guide shows."""
    (fee_id,) = re.findall(r'`id=(f".+?")`', read_page("workflows"))

    async def charge(event):
        for expression, amount in [(edited(fee_id, ("fee", "price")), 30), (fee_id, 2)]:
            key = eval(expression, {"caused_by": key_of(event)})  # noqa: S307 - our own guide
            await accounts.decide("payments", lambda _, amount=amount: [Booked(amount)], cause=event, id=key)

    return charge


def caused_by(event):
    return json.loads(event.metadata)["$causedBy"]


@pytest.mark.parametrize(
    ("stream", "key_of", "expected"),
    [
        pytest.param("due", caused_by, 64, id="emitted"),
        pytest.param("billed", lambda event: event.json()["order"], 64, id="emitted-twice"),
        pytest.param("billed", caused_by, 128, id="emitted-twice-without-a-key"),
    ],
)
async def test_two_commands_for_an_emitted_event_and_a_reset(node, conn, admin, accounts, *, stream, key_of, expected):
    for source, target in [("orders", "due"), ("due", "billed")]:
        query = (
            f"fromStream('{source}').when({{Placed: (state, event) => {{ emit('{target}', 'Placed', event.body); }}}})"
        )
        await admin.ensure_projection(target, query, emit=True)
    await conn.append("orders", [NewEvent.json("Placed", {"order": order}) for order in (7, 8)])
    await node.wait_for_projections()
    await deliver_all(conn, stream, charging(accounts, key_of))
    assert await accounts.load("payments") == (64, 3)

    await admin.reset_projection("due")
    await node.wait_for_projections()
    await deliver_all(conn, stream, charging(accounts, key_of))
    total, _ = await accounts.load("payments")
    assert total == expected


async def test_a_deposit_waits_for_the_opening_event_of_its_period(conn, accounts):
    def deposit(balance):
        if balance is None:
            raise LookupError
        return [Booked(30)]

    async def open_period(event):
        await accounts.decide("account-2027", lambda _: [Opened(event.json())], cause=event, purpose="open")

    await conn.append("account-2026", NewEvent.json("Closed", 100))
    with pytest.raises(LookupError):
        await accounts.decide("account-2027", deposit, id="request-1")
    for _ in range(2):
        await deliver_all(conn, "account-2026", open_period)
        assert (await accounts.decide("account-2027", deposit, id="request-1")).state == 130


# --- a new field


@dataclass
class Sold:
    price: int


@dataclass
class SoldWithDiscount:
    price: int
    discount: int = 0


def release_with(sold):
    types = EventTypes()
    types.add(sold, name="Sold")
    handlers = Handlers(types)

    @handlers.on(sold)
    async def add(event, db):
        db.defer("INSERT INTO sales VALUES (?)", [event.body.price - getattr(event.body, "discount", 0)])

    return handlers


async def deploy_and_sell(service, old, new, sale):
    """Append an event while the old replica is still active, and another when it has stopped."""
    async with service.deployed(release_with(old), "sales"), service.deployed(release_with(new), "sales") as standby:
        await standby.reached(await service.conn.append("sales", NewEvent.of(sale, type="Sold")))
    async with service.deployed(release_with(new), "sales") as listener:
        await listener.reached(await service.conn.append("sales", NewEvent.of(sale, type="Sold")))


async def test_a_field_that_is_added_in_two_steps_reaches_every_row(service):
    service.query("CREATE TABLE sales (paid)")
    await deploy_and_sell(service, Sold, SoldWithDiscount, SoldWithDiscount(100))
    await deploy_and_sell(service, SoldWithDiscount, SoldWithDiscount, SoldWithDiscount(100, 30))
    assert service.query("SELECT paid FROM sales") == [(100,), (100,), (70,), (70,)]


async def test_a_field_that_is_added_in_one_step_needs_a_rebuild(service):
    service.query("CREATE TABLE sales (paid)")
    await deploy_and_sell(service, Sold, SoldWithDiscount, SoldWithDiscount(100, 30))
    assert service.query("SELECT paid FROM sales") == [(100,), (70,)]
    async with service.deployed(release_with(SoldWithDiscount), "sales") as listener:
        await listener.rebuild(lambda db: db.execute("DELETE FROM sales"))
        await listener.reached(1)
    assert service.query("SELECT paid FROM sales") == [(70,), (70,)]


def test_a_class_that_forbids_extra_fields_rejects_even_the_default_of_a_new_field():
    class Strict(BaseModel, extra="forbid"):
        price: int

    with pytest.raises(UnreadableEvent):
        recorded("Sold", SoldWithDiscount(100)).parse(Strict)


# --- timestamps


async def run_command(*arguments):
    command = [sys.executable, "-m", "trio_extreme", *arguments]
    return (await trio.run_process(command, cwd=ROOT, capture_stdout=True)).stdout


async def test_loans_keep_their_years_after_a_restore_and_a_rebuild(tmp_path):
    definitions, _ = block_with("class Types(", "python", "event-classes").split("\nloans = ")
    example = {"__name__": __name__}
    exec(definitions, example)  # noqa: S102 - our own guide
    types = example["Types"](example["Lent"])

    async def add(event, db):
        db.defer("INSERT INTO loans VALUES (?, ?)", [types.decode(event).year, event.created.year == 2020])

    async def rebuild_on(conn):
        setup = "CREATE TABLE IF NOT EXISTS loans (year, has_original_time)"
        listener = Listener(
            conn, "loans", add, checkpoints=SqliteCheckpoints(path, setup=setup), name="loans", start=START
        )
        await listener.rebuild(lambda db: db.execute("DELETE FROM loans"))
        await settle(listener)
        return SqliteModel(path).query("SELECT * FROM loans")

    path = tmp_path / "loans.db"
    backup = tmp_path / "backup.jsonl"
    async with (
        open_node(version="26.1", now=lambda: 1_600_000_000) as old,
        open_node(version="26.1") as new,
        open_connection(old.settings) as source,
        open_connection(new.settings) as target,
    ):
        await source.append("loans", NewEvent.json("Lent.Berlin", {}, {"year": 2018}))
        await source.append("loans", types.encode(example["Lent"](2019)))
        assert await rebuild_on(source) == [(2018, True), (2019, True)]
        backup.write_bytes(await run_command("export", "$all", "--url", old.connection_string))
        await run_command("import", "--restore", backup, "--url", new.connection_string)
        assert await rebuild_on(target) == [(2018, False), (2019, False)]


# --- projections

EXAMPLE = block_with("QUERY = ", "python", "projections")
QUERY = EXAMPLE.split('"""')[1]
ONE_ORDER = edited(QUERY, ("fromCategory('order')", "fromStream('order-1')"))


async def deploy(node, admin, query):
    """Start a replica that has this query and the call of the guide, and return the total."""
    (call,) = re.findall(r"await (admin\.ensure_projection\(.+?\))", EXAMPLE)
    await eval(call, {"admin": admin, "QUERY": query})  # noqa: S307 - our own guide
    return await total_of(node, admin)


async def total_of(node, admin):
    await node.wait_for_projections()
    return (await admin.projection_state("revenue"))["total"]


async def place(conn, stream, price, type="OrderPlaced"):
    await conn.append(stream, NewEvent.json(type, {"price": price}))


async def test_a_projection_counts_each_event_once_after_a_rollback_and_a_restart(node, conn, admin):
    await place(conn, "order-1", 4)
    await place(conn, "order-2", 3)
    releases = [ONE_ORDER, QUERY, ONE_ORDER, ONE_ORDER, QUERY]
    assert [await deploy(node, admin, query) for query in releases] == [4, 7, 4, 4, 7]


async def test_a_reset_repairs_a_rollback_to_a_release_that_does_not_reset(node, conn, admin):
    await place(conn, "order-1", 4)
    await place(conn, "order-2", 3)
    assert await deploy(node, admin, QUERY) == 7
    await admin.ensure_projection("revenue", ONE_ORDER, reset=False)
    assert await total_of(node, admin) == 11
    await admin.reset_projection("revenue")
    assert await total_of(node, admin) == 4


async def test_a_projection_counts_a_new_version_of_an_event_once_it_has_the_name(node, conn, admin):
    (handler,) = re.findall(r" +OrderPlaced: .+\n", QUERY)
    with_both = edited(QUERY, (handler, handler + handler.replace("OrderPlaced", "'OrderPlaced.v2'")))
    await place(conn, "order-1", 1)
    assert [await deploy(node, admin, query) for query in (QUERY, with_both)] == [1, 1]
    await place(conn, "order-1", 2, "OrderPlaced.v2")
    assert await total_of(node, admin) == 3
    # A rollback past step 1 misses the new version, until the name is deployed again.
    assert [await deploy(node, admin, query) for query in (QUERY, with_both)] == [1, 3]
