"""Has a release store some of everything, for test_stored.py: `python -m tests.released.write VERSION`.

The package of that release comes from git, and writes stored/VERSION. Never write a folder again to silence a failure.
This program runs with each release, so it asks what the package has.

Listeners and a copy stop after the events of `BEFORE`. Then `AFTER` is appended, and the node is exported.
"""

import gzip
import os
import sqlite3
import subprocess
import sys
from contextlib import asynccontextmanager, closing, nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from inspect import signature
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Literal
from unittest.mock import patch
from uuid import NAMESPACE_URL, uuid5

import pytest
import trio
from pydantic import BaseModel, Field

import trio_extreme
from tests.released.programs import ROOT, extract
from tests.support.postgres import find_programs, running_postgres
from trio_extreme import (
    ALL,
    ANY,
    END,
    START,
    Acl,
    CheckpointError,
    FileCheckpoints,
    Filter,
    Listener,
    MemoryCheckpoints,
    NakAction,
    NewEvent,
    Park,
    PersistentSettings,
    SqliteCheckpoints,
    StreamMetadata,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import open_node

STORED = Path(__file__).with_name("stored")
NOW = 1_700_000_000
TIMEOUT = 30

BEFORE = [
    ("order-1", "Placed", '{"name":"Perić"}'.encode(), b'{"$correlationId":"x"}', True),
    ("order-2", "Placed", b'{\n "spaced": 1.10 }', b"", True),
    ("order-1", "Paid", b"not JSON", b"", True),
    ("order-1", "Packed", b"", b"", False),
    ("фото", "Taken", bytes(range(256)), b"\xff", False),
    ("links", "$>", b"1@order-1", b"", False),
    ("cut", "Cut", b"0", b"", False),
    ("cut", "Kept", b"1", b"", False),
    ("soft", "Deleted", b"", b"", False),
    ("hard", "Deleted", b"", b"", False),
]
AFTER = [
    ("order-1", "Shipped", b"{}", b"", True),
    ("cut", "Added", b"2", b"", False),
    ("order-3", "Opened", b"{}", b"", True),
]
"""Events: stream, type, data, metadata, and whether they claim to be JSON."""
METADATA = StreamMetadata(max_count=10, acl=Acl(read=("jane", "$ops")), custom={"owner": "Pera"})
GROUP = PersistentSettings(
    start_from=START, resolve_link_tos=False, max_retry_count=3, checkpoint_min_count=1, checkpoint_max_count=1
)
GROUP_COUNT = 6
LISTENERS = {
    "stream": ("order-1", {}),
    "category": ("$ce-order", {}),
    "all": (ALL, {}),
    "filtered": (ALL, {"filter": Filter.by_stream("order-")}),
    "from the end": (ALL, {"start": END}),
    "from the end of nothing": ("order-3", {"start": END}),
}
PARTITIONED = {
    "by stream": {},
    "by id": {"key": attrgetter("id"), "key_version": "id"},
    "by number": {"key": attrgetter("number"), "key_version": "number"},
    "by data": {"key": attrgetter("data"), "key_version": "data"},
}
"""A listener with partitions for each type of key."""
SETUP = "CREATE TABLE IF NOT EXISTS handled (listener TEXT, type TEXT)"
WITH_IDS = {
    "stream": ("orders", {}),
    "projection": ("links", {}),
    "filtered": (ALL, {"filter": Filter.by_stream("orders")}),
}
"""A listener for each form of a checkpoint in format 4."""
COUNTER = "fromStream('people').when({$init: () => ({count: 0}), $any: state => { state.count += 1 }})"


def id_of(stream, type_):
    return uuid5(NAMESPACE_URL, f"{stream} {type_}")


async def append(conn, events):
    for stream, type_, data, metadata, is_json in events:
        await conn.append(stream, NewEvent(type_, data, metadata, id=id_of(stream, type_), is_json=is_json))


async def log_of(conn):
    """Return a line for each event of the log, with all that it has."""
    # Like a server, the node hides the checkpoints of groups on `$all`. They are stored, so they are compared too.
    pages = sys.modules.get("trio_extreme.embedded.grpc.pages")
    with patch.object(pages, "_is_hidden", return_value=False) if hasattr(pages, "_is_hidden") else nullcontext():
        return [
            f"{event.position} {event.number}@{event.stream} {event.type} {event.id} {event.created} {event.is_json} "
            f"{event.data!r} {event.metadata!r}"
            async for event in conn.read_all()
        ]


@asynccontextmanager
async def opened(path, version):
    async with (
        open_node(path=path, version=version, projections=True, now=lambda: NOW) as node,
        open_connection(node.settings) as conn,
    ):
        yield node, conn


async def listen(conn, stream, handle, **options):
    """Run a listener until it has caught up."""
    done = trio.Event()

    async def caught_up():
        done.set()

    listener = Listener(conn, stream, handle, caught_up=caught_up, **options)
    with trio.fail_after(TIMEOUT):
        async with trio.open_nursery() as nursery:
            await nursery.start(listener.run)
            await done.wait()
            await listener.pause()
            nursery.cancel_scope.cancel()


async def run_listeners(conn, checkpoints, *, has_version=False):
    """Run each listener to the end. Return the types of our events that it got, which a database also gets."""
    found = {}
    for name, (stream, options) in LISTENERS.items():
        types = found[name] = []

        async def handle(event, db=None, name=name, types=types):
            if not event.stream.startswith("$"):
                types.append(event.type)
                if db is not None:
                    await db.execute(f"INSERT INTO handled VALUES ('{name}', '{event.type}')")  # noqa: S608 - our names

        # A store with a version rejects END. The stream other than the log is empty at the first start.
        is_rejected = has_version and options.get("start") is END
        chosen = {"start": await conn.head() if stream == ALL else START} if is_rejected else options
        await listen(conn, stream, handle, checkpoints=checkpoints, name=name, **chosen)
    return found


async def fill(node, conn):
    await append(conn, BEFORE)
    await conn.set_metadata("order-2", METADATA)
    await conn.set_metadata("cut", StreamMetadata(truncate_before=1))
    await conn.delete_stream("soft", expected=ANY)
    await conn.delete_stream("hard", expected=ANY, hard=True)
    await conn.scavenge()
    async with open_admin(node.settings) as admin:
        await admin.create_user("jane", "secret", full_name="Jane Doe", groups=["staff"])
    await conn.create_persistent("order-1", "mail", GROUP)
    async with conn.subscribe_persistent("order-1", "mail") as events:
        await events.ack(await anext(events))
        await events.nak(await anext(events), action=NakAction.PARK)
        await events.ack(await anext(events))
    await listen(conn, "order-2", fail, checkpoints=MemoryCheckpoints(), name="picky", on_error=Park("parked"))
    await settle()


async def fail(event):
    raise ValueError("out of tea")


async def settle():
    """Give projections and groups time to write: old releases have no call that waits for them."""
    await trio.sleep(3)


async def store_in_postgres(conn, folder):
    with running_postgres() as server:
        await run_listeners(conn, trio_extreme.PostgresCheckpoints(server.dsn, setup=SETUP))
        await dump(server, folder / "postgres.sql")
    if hasattr(trio_extreme, "ReadModelVersion"):
        await store_version(conn, folder)


def versioned_store(dsn):
    return trio_extreme.PostgresCheckpoints(dsn, version=trio_extreme.ReadModelVersion("orders", "1"), setup=SETUP)


async def store_version(conn, folder):
    with running_postgres() as server:
        await run_listeners(conn, versioned_store(server.dsn), has_version=True)
        await dump(server, folder / "version.sql")


async def dump(server, path):
    await trio.run_process([find_programs() / "pg_dump", "--no-owner", "--no-acl", "--file", path, server.dsn])


async def run_partitions(conn, dsn, until, *, stuck_at=None):
    """Run the listeners with partitions, each until `until(listener)` returns. One type of event may hang."""
    # With one store object, no listener looks like the renamed successor of another.
    store = trio_extreme.PostgresCheckpoints(dsn, setup=SETUP)
    for name, options in PARTITIONED.items():

        async def handle(event, db, name=name):
            if event.type == stuck_at:
                await trio.sleep_forever()
            if not event.stream.startswith("$"):
                await db.execute("INSERT INTO handled VALUES (%s, %s)", [name, f"{event.type}@{event.stream}"])

        listener = Listener(conn, ALL, handle, checkpoints=store, name=name, start=START, partitions=4, **options)
        with trio.fail_after(TIMEOUT):
            async with trio.open_nursery() as nursery:
                await nursery.start(listener.run)
                await until(listener)
                nursery.cancel_scope.cancel()


async def store_partitions(conn, folder):
    """Leave one partition behind. Then a release that divides the events differently skips or repeats some."""
    with running_postgres() as server:
        await run_partitions(conn, server.dsn, lambda _: settle(), stuck_at="Paid")
        await dump(server, folder / "partitions.sql")
        async with opened(folder / "target.db", "26.1") as (_, target):
            store = trio_extreme.PostgresCheckpoints(server.dsn)
            await trio_extreme.copying.move_checkpoints(conn, target, store, list(PARTITIONED))
        await dump(server, folder / "moved-partitions.sql")


@asynccontextmanager
async def running_with_dead_letters(conn, store, *, failing):
    """Run a listener until it has caught up. Its handler fails for one type of event."""

    async def handle(event, db):
        if event.type == failing:
            raise KeyError
        await db.execute(f"INSERT INTO handled VALUES ('{event.stream}', '{event.type}')")  # noqa: S608 - our names

    options = {} if isinstance(store, SqliteCheckpoints) else {"partitions": 4}
    options |= {"name": "orders", "filter": Filter.by_stream("order-"), "on_error": trio_extreme.DeadLetter()}
    listener = Listener(conn, ALL, handle, checkpoints=store, **options)
    with trio.fail_after(TIMEOUT):
        async with trio_extreme.run_listeners(listener) as running:
            await running.settle()
            yield listener


async def store_dead_letters(conn, folder):
    """Save the databases while the listener runs, because a replica removes its status when it stops."""
    with TemporaryDirectory() as scratch:
        path = Path(scratch, "live.db")
        async with running_with_dead_letters(conn, SqliteCheckpoints(path, setup=SETUP), failing="Paid"):
            await settle()
            with closing(sqlite3.connect(path)) as live, closing(sqlite3.connect(folder / "dead-letters.db")) as saved:
                live.backup(saved)
    with running_postgres() as server:
        store = trio_extreme.PostgresCheckpoints(server.dsn, setup=SETUP)
        async with running_with_dead_letters(conn, store, failing="Paid"):
            await settle()
            await dump(server, folder / "dead-letters.sql")


async def store_rejection(conn, folder):
    """Try to translate the checkpoint of the listener with dead letters, which leaves a marker."""
    path = folder / "rejected.db"
    path.write_bytes((folder / "dead-letters.db").read_bytes())
    async with opened(folder / "target.db", "26.1") as (_, target):
        with pytest.raises(CheckpointError, match="dead letters"):
            await trio_extreme.copying.move_checkpoints(conn, target, SqliteCheckpoints(path), ["orders"])


async def copy(conn, folder):
    async with opened(folder / "target.db", "26.1") as (_, target):
        async with trio_extreme.open_copier(conn, target) as copier:
            await copier.caught_up()
        await settle()
        if move := getattr(trio_extreme.copying, "move_checkpoints", None):
            (folder / "moved.json").write_bytes((folder / "checkpoints.json").read_bytes())
            await move(conn, target, FileCheckpoints(folder / "moved.json"), list(LISTENERS))


async def place_order(conn, type_, *, origin="12:-1"):
    """Append an event, and a link to it like that of a projection. `origin` has that projection's id and epoch."""
    written = await conn.append("orders", NewEvent(type_))
    await conn.append("links", NewEvent("$>", b"%d@orders" % written.last, f'{{"$v":"{origin}:1:4"}}'.encode()))


async def handled_by(name, conn, folder):
    """Run a listener of `WITH_IDS` to the end, and return the types of its events."""

    async def handle(event):
        types.append(event.type)

    types = []
    stream, options = WITH_IDS[name]
    await listen(conn, stream, handle, checkpoints=FileCheckpoints(folder / "ids.json"), name=name, **options)
    return types


async def store_ids(folder):
    async with opened(folder / "ids.db", "26.1") as (_, conn):
        await place_order(conn, "Placed")
        for name in WITH_IDS:
            await handled_by(name, conn, folder)


async def run_release(conn, folder, *types, prefixes=("orders",), accepts=False):
    """Run a release of a read model, or accept its gaps. It has a function for each of these types."""

    async def handle(event, db):
        await db.execute("INSERT INTO handled VALUES ('orders', ?)", [event.type])

    handlers = trio_extreme.Handlers()
    handlers.on(*types)(handle)
    options = {"checkpoints": SqliteCheckpoints(folder / "gaps.db", setup=SETUP), "filter": Filter.by_stream(*prefixes)}
    if accepts:
        await Listener(conn, ALL, handlers, **options).accept_gaps()
    else:
        await listen(conn, ALL, handlers, **options)


async def store_gaps(folder):
    """Leave a checkpoint in format 5 with an earlier filter, a full list of types, and an accepted gap."""
    async with opened(folder / "gaps-source.db", "26.1") as (_, conn):
        await conn.append("gifts", NewEvent("Placed"))
        await conn.append("orders", [NewEvent("Paid"), *(NewEvent(f"Type{n}") for n in range(200)), NewEvent("Lost")])
        await run_release(conn, folder, "Placed", prefixes=("orders", "gifts"))
        await conn.append("orders", NewEvent("Placed"))
        await run_release(conn, folder, "Placed")
        await run_release(conn, folder, "Placed", "Paid", accepts=True)


async def run_with_key(conn, dsn, key):
    async def handle(event, db):
        pass

    listener = Listener(
        conn, "orders", handle, checkpoints=trio_extreme.PostgresCheckpoints(dsn), partitions=2, key=key
    )
    with trio.fail_after(TIMEOUT):
        async with trio_extreme.run_listeners(listener) as running:
            await running.settle()


async def store_key_samples(folder):
    async with opened(folder / "keys-source.db", "26.1") as (_, conn):
        await conn.append("orders", [NewEvent("Placed"), NewEvent("Paid")])
        with running_postgres() as server:
            await run_with_key(conn, server.dsn, attrgetter("type"))
            await dump(server, folder / "keys.sql")


async def end_with_error(store):
    """Let a listener handle one event, and fail at the next. It leaves a status row, and its store leaves a trace."""

    async def handle(event, db):
        if event.number:
            raise KeyError
        await db.execute("INSERT INTO handled VALUES ('orders', 'Placed')")

    async with open_node(version="26.1") as node, open_connection(node.settings) as conn:
        await conn.append("orders", [NewEvent("Placed"), NewEvent("Paid")])
        listener = Listener(conn, "orders", handle, checkpoints=store, start=START)
        with trio.fail_after(TIMEOUT), pytest.raises(KeyError):
            async with trio_extreme.run_listeners(listener) as running:
                await running.wait()


async def store_failure(folder):
    await end_with_error(SqliteCheckpoints(folder / "failure.db", setup=SETUP))


async def store_failure_in_postgres(folder):
    """The trace is a view in `public`, and a comment on any other schema."""
    with running_postgres() as server:
        for schema in ("people", "public"):
            await end_with_error(trio_extreme.PostgresCheckpoints(server.dsn, schema=schema, setup=SETUP))
        await dump(server, folder / "failure.sql")


COUNTING_SETUP = "CREATE TABLE IF NOT EXISTS runs (n INTEGER); INSERT INTO runs VALUES (1)"


async def store_setup_runs(folder):
    await SqliteCheckpoints(folder / "setup.db", setup=COUNTING_SETUP).load("sales")


async def store_setup_runs_in_postgres(folder):
    with running_postgres() as server:
        await trio_extreme.PostgresCheckpoints(server.dsn, setup=COUNTING_SETUP).load("sales")
        await dump(server, folder / "setup.sql")


async def fill_table(conn, folder, name, table, *, stop_at):
    """Run a listener until an event. Each call has its own store, so the checkpoints of other names count as unused."""

    async def handle(event, db):
        await db.execute(f"INSERT INTO {table} VALUES (?)", [event.number])  # noqa: S608 - our names
        return trio_extreme.STOP if event.number == stop_at else None

    setup = "CREATE TABLE IF NOT EXISTS sales (n INTEGER); CREATE TABLE IF NOT EXISTS bills (n INTEGER)"
    store = SqliteCheckpoints(folder / "first-pass.db", setup=setup)
    with trio.fail_after(TIMEOUT):
        await Listener(conn, "orders", handle, checkpoints=store, name=name).run()


async def store_first_pass(folder):
    """Leave a new listener halfway to an unused checkpoint, so that its check for a rename is unfinished."""
    async with opened(folder / "first-pass-source.db", "26.1") as (_, conn):
        await conn.append("orders", [NewEvent("Placed") for _ in range(6)])
        await fill_table(conn, folder, "retired", "sales", stop_at=4)
        await fill_table(conn, folder, "billing", "bills", stop_at=2)


async def store_standard_projections(folder):
    """Leave a standard projection with another query and a new epoch, and one that an update has faulted."""
    async with opened(folder / "standard.db", "26.1") as (node, conn), open_admin(node.settings) as admin:
        await conn.append("eu.pay.1", NewEvent("Paid"))
        await admin.ensure_projection("$by_category", "last\n.", reset=True)
        with pytest.raises(trio_extreme.ProjectionFaulted):
            await admin.update_projection("$stream_by_category", "middle\n.")
        await node.wait_for_projections()


@dataclass
class Lent:
    day: int


@dataclass
class Recalled:
    pass


def deadlines_on(conn, folder, day):
    """Return deadlines whose clock is at a day since 1970. On day 100, the loan of day 99 fails."""

    def due(loan):
        return datetime.fromtimestamp(loan.day * 86_400, UTC) if isinstance(loan, Lent) else None

    def recall(loan, _):
        return [] if loan.day == 99 and day == 100 else [Recalled()]

    types = trio_extreme.EventTypes(Lent, Recalled)
    loans = trio_extreme.Aggregates(conn, types, initial=lambda: None, evolve=lambda _, event: event)
    options = {"checkpoints": SqliteCheckpoints(folder / "deadlines.db"), "name": "loans"}
    return trio_extreme.Deadlines(loans, "loan-", due=due, decide=recall, now=lambda: due(Lent(day)), **options)


async def settle_deadlines(deadlines):
    with trio.fail_after(TIMEOUT):
        async with trio_extreme.run_listeners(deadlines) as running:
            await running.settle()


async def store_deadlines(folder):
    """Leave a dropped, a held, a failing, a fired and a waiting deadline."""
    async with opened(folder / "deadlines-source.db", "26.1") as (_, conn):
        for day in 1, 2, 99, 100, 110:
            await conn.append(f"loan-{day}", NewEvent.of(Lent(day)))
        deadlines = deadlines_on(conn, folder, 100)
        await settle_deadlines(deadlines)
        await deadlines.drop_held(["loan-1"])


async def send_mail(conn):
    """Run an outbox to the end, and return the streams of the events that it has handled."""

    async def send(event):
        sent.append(event.stream)

    sent = []
    outbox = trio_extreme.Outbox(conn, "email", send, filter=Filter.by_stream("order-"))
    with trio.fail_after(TIMEOUT):
        async with trio_extreme.run_listeners(outbox) as running:
            await running.settle()
    return sent


async def store_outbox(folder):
    """Leave an outbox that has handled one order, and has stopped at the next."""

    async def stop(_):
        return trio_extreme.STOP

    async with opened(folder / "outbox.db", "26.1") as (_, conn):
        for stream in ("order-1", "order-2"):
            await send_mail(conn)
            await conn.append(stream, NewEvent("Placed"))
        await trio_extreme.Outbox(conn, "email", stop, filter=Filter.by_stream("order-")).run()


async def store_searched_copy(folder):
    """Copy a program's stream whose name begins with `$`. The list `$copy-searched` says that none is missing."""
    async with (
        opened(folder / "searched-source.db", "26.1") as (_, source),
        opened(folder / "searched-target.db", "26.1") as (_, target),
    ):
        await source.append("$audit", NewEvent("Opened"))
        await cut_over(source, target)


async def cut_over(source, target):
    async with trio_extreme.open_copier(source, target) as copier:
        await copier.cut_over()


async def copy_orphans(folder):
    """Copy the streams of two projections. One is deleted before the first run, and the other after it."""
    async with (
        opened(folder / "orphans-source.db", "26.1") as (node, source),
        opened(folder / "orphans-target.db", "26.1") as (_, target),
        open_admin(node.settings) as admin,
    ):
        await source.append("people", [NewEvent.json("Born", {}), NewEvent.json("Born", {})])
        for name in ("orphan", "late"):
            query = f"fromStream('people').when({{Born: () => emit('{name}', '{name}', {{}})}})"
            await admin.ensure_projection(name, query, emit=True, watch=0)
        await node.wait_for_projections()
        (folder / "orphans-head.txt").write_text(str(await source.head()))
        await source.append("people", NewEvent.json("Moved", {}))
        for name in ("orphan", "late"):
            await admin.delete_projection(name)
            await node.wait_for_projections()
            await cut_over(source, target)


async def write_over_grpc(folder):
    """Write what only a newer server has. Its end of the log is another kind of position."""
    async with opened(folder / "grpc.db", "26.1") as (node, conn):
        await conn.append("people", NewEvent.json("Born", {}))
        if hasattr(trio_extreme.Admin, "create_projection"):
            await conn.create_persistent(ALL, "mail", GROUP, filter=Filter.by_stream("people"))
            async with conn.subscribe_persistent(ALL, "mail") as events:
                await events.ack(await anext(events))
            async with open_admin(node.settings) as admin:
                await admin.create_projection("counter", COUNTER)
        await settle()
        (folder / "head.txt").write_text(str(await conn.head()))
        await listen(conn, ALL, fail, checkpoints=FileCheckpoints(folder / "grpc.json"), start=END)
        (folder / "grpc.log").write_text("\n".join(await log_of(conn)), "utf-8")


@dataclass
class Deposited:
    amount: int


def accounts_on(conn):
    types = trio_extreme.EventTypes(Deposited)
    return trio_extreme.Aggregates(conn, types, initial=int, evolve=lambda balance, event: balance + event.amount)


@dataclass
class Statement:
    deposits: dict[int, Decimal]


def statements_on(conn, applied):
    """Return an `Aggregates` with snapshots. `applied` gets the amount of each event that `evolve` is called with."""

    def evolve(statement, event):
        applied.append(event.amount)
        statement.deposits[len(statement.deposits)] = Decimal(event.amount) / 4
        return statement

    snapshots = trio_extreme.Snapshots("statement", Statement, version=3, every=2)
    types = trio_extreme.EventTypes(Deposited)
    return trio_extreme.Aggregates(conn, types, initial=lambda: Statement({}), evolve=evolve, snapshots=snapshots)


async def store_snapshot(path, aggregates_on):
    """Store a snapshot of two events, and one event after it."""
    async with opened(path, "26.1") as (_, conn):
        for amount in (1, 2, 3):
            await aggregates_on(conn, []).decide("account-1", lambda _, n=amount: [Deposited(n)], id=str(amount))


class Small(BaseModel):
    kind: Literal["small"] = "small"


class Large(BaseModel):
    kind: Literal["large"] = "large"
    amount: int = Field(alias="sum")


def sizes_on(conn, applied, large=Large):
    """Like `statements_on`, but the state has a union of models. Only the tag of `large` is passed explicitly."""

    def evolve(sizes, event):
        applied.append(event.amount)
        return [*sizes, Small() if event.amount == 1 else large(kind="large", sum=event.amount)]

    declared = list[Annotated[Small | large, Field(discriminator="kind")]]
    snapshots = trio_extreme.Snapshots("sizes", declared, version=1, every=2)
    types = trio_extreme.EventTypes(Deposited)
    return trio_extreme.Aggregates(conn, types, initial=list, evolve=evolve, snapshots=snapshots)


async def export(node, streams, path):
    url = f"eventstore://admin:changeit@{node.settings.address}"
    command = [sys.executable, "-m", "trio_extreme", "export", "--url", url, *streams]
    path.write_bytes((await trio.run_process(command, capture_stdout=True)).stdout)


async def export_groups(folder):
    """Create each group at the end of `jobs`, before the event with its number. The backup shortens the older lists."""
    async with open_node(version="23.10") as node, open_connection(node.settings) as conn:
        for number in range(GROUP_COUNT):
            await conn.create_persistent("jobs", str(number), PersistentSettings(max_retry_count=number))
            await conn.append("jobs", NewEvent(f"Job{number}"))
        await export(node, [ALL], folder / "groups.jsonl")


async def deposit(conn, amount):
    """Send a command that always has the same id."""
    return await accounts_on(conn).decide("account-1", lambda _: [Deposited(amount), Deposited(1)], id="request-1")


async def react(conn, amount):
    """Send commands that always have the same cause: without a purpose, with one, and for two streams."""
    accounts, cause, events = accounts_on(conn), await conn.read_event("account-1", 0), [Deposited(amount)]
    decide = partial(accounts.decide, "account-2", lambda _: events, cause=cause)
    both = partial(accounts.decide_with, "account-3", [(accounts, "account-4")], lambda *_: [events, events])
    try:
        unnamed = await decide(purpose="")
    except trio_extreme.InvalidArgument:
        # Up to 0.15, this command has no purpose at all.
        unnamed = await decide()
    return [unnamed, await decide(purpose="fee"), *await both(cause=cause, purpose="share")]


async def write_formats_of_0_15(folder):
    if "whole_history" in signature(Listener).parameters:
        for store in (store_ids, store_failure, store_failure_in_postgres, store_searched_copy):
            await store(folder)


async def write_formats_of_0_16(folder):
    if hasattr(Listener, "accept_gaps"):
        await store_gaps(folder)
        await store_key_samples(folder)
        await store_first_pass(folder)
        await store_setup_runs(folder)
        await store_setup_runs_in_postgres(folder)
        await store_standard_projections(folder)
        await store_outbox(folder)
        await store_deadlines(folder)


async def write(folder):
    is_since_0_4 = hasattr(getattr(trio_extreme, "Aggregates", None), "decide_with")
    is_since_0_9 = hasattr(Listener, "catch_up")
    await write_formats_of_0_15(folder)
    await write_formats_of_0_16(folder)
    if hasattr(trio_extreme, "Aggregates"):
        async with opened(folder / "commands.db", "26.1") as (_, conn):
            await deposit(conn, 30)
            if is_since_0_4:
                await react(conn, 7)
    if hasattr(trio_extreme, "Snapshots"):
        await store_snapshot(folder / "snapshots.db", statements_on)
    if is_since_0_9:
        await store_snapshot(folder / "tags.db", sizes_on)
        await export_groups(folder)
    async with opened(folder / "source.db", "4.1.1") as (node, conn):
        await fill(node, conn)
        await run_listeners(conn, FileCheckpoints(folder / "checkpoints.json"))
        await run_listeners(conn, SqliteCheckpoints(folder / "checkpoints.db", setup=SETUP))
        if hasattr(trio_extreme, "PostgresCheckpoints"):
            await store_in_postgres(conn, folder)
        if hasattr(trio_extreme, "open_copier"):
            await copy(conn, folder)
            await write_over_grpc(folder)
        if is_since_0_4:
            await store_partitions(conn, folder)
            await copy_orphans(folder)
        if hasattr(trio_extreme, "DeadLetter"):
            await store_dead_letters(conn, folder)
        if is_since_0_9:
            await store_rejection(conn, folder)
        await append(conn, AFTER)
        await settle()
        await export(node, [ALL], folder / "all.jsonl")
        await export(node, ["order-1", "фото", "cut"], folder / "streams.jsonl")
        (folder / "source.log").write_text("\n".join(await log_of(conn)), "utf-8")


def main(release):
    with TemporaryDirectory() as package, TemporaryDirectory() as folder:
        extract(release, ["trio_extreme"], package)
        # Python looks in the current folder first, so the child finds that package and today's tests.
        command = [sys.executable, "-m", "tests.released.write", release, folder]
        subprocess.run(command, cwd=package, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)
        (STORED / release).mkdir(parents=True)
        for file in Path(folder).iterdir():
            # The others are locks.
            if content := file.read_bytes():
                (STORED / release / f"{file.name}.gz").write_bytes(gzip.compress(content, mtime=0))


if __name__ == "__main__":
    if len(sys.argv) == 2:
        main(sys.argv[1])
    else:
        assert Path(trio_extreme.__file__).is_relative_to(Path.cwd())
        trio.run(write, Path(sys.argv[2]))
