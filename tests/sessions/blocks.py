"""A program for each public block, for `sweep.py`. Each prepares, has its block disturbed, and checks the data."""

from dataclasses import replace
from functools import partial

import trio

from tests.sessions.actions import GROUP
from tests.sessions.sweep import SIZE, STREAM, Disturbance, eventually
from tests.support.bridge_apis import handled_by
from tests.support.helpers import new_events
from trio_extreme import (
    ANY,
    STOP,
    ConnectFailed,
    ConnectionLost,
    FanoutListener,
    FileCheckpoints,
    Filter,
    GroupListener,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    OutcomeUnknown,
    SqliteCheckpoints,
    open_admin,
    open_connection,
    open_copier,
    run_listeners,
)
from trio_extreme.embedded import open_cluster, open_node, run_inline
from trio_extreme.testing import connect_to_event_store, open_event_store, open_scratch_db

NUMBERS = list(range(SIZE))
SETUP = "CREATE TABLE IF NOT EXISTS seen (number integer)"


async def insert(event, db):
    await db.execute(f"INSERT INTO seen VALUES ({event.number})")  # noqa: S608 - a number


async def work(trial, event, db=None):
    """Handle an event, with a wait in which it can be disturbed."""
    if db is not None:
        await insert(event, db)
    with trial.body():
        await trio.lowlevel.checkpoint()
    trial.handled.append(event.number)


async def work_and_stop(trial, event, db=None):
    await work(trial, event, db)
    return STOP if event.number == SIZE - 1 else None


async def work_through(trial, block, *, acks=False):
    async with block as events:
        with trial.body():
            async for event in events:
                await work(trial, event)
                if acks:
                    await events.ack(event)
                if len(set(trial.handled)) == SIZE:
                    break


async def create_group(trial):
    # Servers keep a gRPC consumer whose link is cut while it joins. Only the timeout frees its events.
    may_linger = trial.disturbance is Disturbance.CUT and trial.node.settings.grpc
    await trial.conn.create_persistent(STREAM, "group", replace(GROUP, message_timeout=0.5) if may_linger else GROUP)


async def check_acks(trial):
    """The group delivers each event again whose handling has not finished."""
    missing = set(NUMBERS) - set(trial.handled)
    async with trial.connection() as conn, conn.subscribe_persistent(STREAM, "group") as events:
        with trio.move_on_after(10):  # noqa: ASYNC912 - often nothing is missing
            while missing:
                missing.discard((await anext(events)).number)
    assert not missing, f"events {missing} were acked, or stay with a consumer that has left"


async def check_checkpoint(trial, store):
    """The checkpoint covers only handled events, and the name is free."""
    async with store.hold(STREAM):
        covered = NUMBERS[: handled_by(await store.load(STREAM))]
    assert set(covered) <= set(trial.handled)
    return covered


async def rows_of(store):
    async with store.begin(STREAM) as db:
        return [number for (number,) in await db.fetchall("SELECT number FROM seen ORDER BY number")]


# --- connections


async def connection(trial):
    async def part():
        async with trial.connection() as conn:
            with trial.body():
                await conn.append("other", NewEvent("t"))

    await trial.disturb(part, may_raise=(OutcomeUnknown,))


async def admin(trial):
    async def part():
        connect = None if trial.is_real_time else trial.node.connect
        async with open_admin(trial.node.settings, connect=connect) as opened:
            with trial.body():
                await opened.users()

    await trial.disturb(part, may_raise=(ConnectionLost, ConnectFailed))


async def transaction(trial):
    async def part():
        async with trial.conn.transaction("other", expected=ANY) as tx:
            with trial.body():
                for event in new_events(SIZE):
                    await tx.write(event)
            trial.handled += NUMBERS

    await trial.disturb(part, may_raise=(OutcomeUnknown,))
    async with trial.connection() as conn:
        stored = [event.number async for event in conn.read_stream("other", missing_ok=True)]
    assert stored == trial.handled or not (stored or trial.is_complete)


async def copier(trial):
    async def part():
        async with open_copier(trial.conn, target) as copy:
            with trial.body():
                await copy.caught_up()

    async with (
        open_node(port=None, version=trial.version) as other,
        open_connection(other.settings, connect=other.connect) as target,
    ):
        await trial.disturb(part)
        async with trial.connection() as source, open_copier(source, target) as resumed:
            await resumed.caught_up()
        assert [int(event.data) async for event in target.read_stream(STREAM)] == NUMBERS


# --- readers and subscriptions


async def iterate(trial, block):
    await trial.disturb(partial(work_through, trial, block))
    assert trial.handled == (NUMBERS if trial.is_complete else NUMBERS[: len(trial.handled)])


async def read_stream(trial):
    await iterate(trial, trial.conn.read_stream(STREAM, page_size=2))


async def read_all(trial):
    await iterate(trial, trial.conn.read_all(filter=Filter.by_stream(STREAM)))


async def subscribe(trial):
    await iterate(trial, trial.conn.subscribe(STREAM, page_size=2))


async def subscribe_all(trial):
    await iterate(trial, trial.conn.subscribe_all(filter=Filter.by_stream(STREAM)))


async def follow_live(trial, block):
    async def part():
        async with block as events:
            with trial.body():
                await trial.conn.append(STREAM, NewEvent("t"), expected=SIZE - 1)
                await anext(events.with_notices())

    await trial.disturb(part, may_raise=(OutcomeUnknown,))


async def subscribe_live(trial):
    await follow_live(trial, trial.conn.subscribe_live(STREAM))


async def subscribe_all_live(trial):
    await follow_live(trial, trial.conn.subscribe_all_live())


async def subscribe_persistent(trial):
    await create_group(trial)
    await trial.disturb(partial(work_through, trial, trial.conn.subscribe_persistent(STREAM, "group"), acks=True))
    await check_acks(trial)


# --- listeners


async def listen(trial, store, **options):
    await trial.disturb(Listener(trial.conn, STREAM, partial(work_and_stop, trial), checkpoints=store, **options).run)


async def listener(trial):
    store = MemoryCheckpoints()
    await listen(trial, store, checkpoint_events=2)
    await check_checkpoint(trial, store)


async def concurrent_listener(trial):
    store = MemoryCheckpoints()
    await listen(trial, store, concurrency=2, key=lambda event: event.number)
    await check_checkpoint(trial, store)


async def check_takeover(store):
    async with store.stand_by(STREAM) as try_hold:
        assert await try_hold(), "the lock was not released"


async def listener_with_file(trial):
    store = FileCheckpoints(trial.folder / "checkpoints")
    await listen(trial, store, standby=True)
    await check_takeover(FileCheckpoints(trial.folder / "checkpoints"))
    await check_checkpoint(trial, store)


async def listener_with_sqlite(trial):
    store = SqliteCheckpoints(trial.folder / "model.db", setup=SETUP)
    await listen(trial, store, standby=True)
    # SQLite removes the log when the last connection is closed.
    assert not (trial.folder / "model.db-wal").exists()
    await check_takeover(SqliteCheckpoints(trial.folder / "model.db"))
    assert await rows_of(store) == await check_checkpoint(trial, store)


async def store_transaction(trial, store=None):
    """The holder's connection stays usable after a disturbed transaction, which has committed all or nothing."""

    async def part():
        async with store.transaction(STREAM, None, "0") as db:
            await change_and_undo(trial, None, db)

    store = store or SqliteCheckpoints(trial.folder / "model.db", setup=SETUP)
    async with store.hold(STREAM):
        await trial.disturb(part)
        async with store.transaction(STREAM, await store.load(STREAM), "1") as db:
            assert await db.fetchall("SELECT number FROM seen") == []


async def change_and_undo(trial, event, db):
    await db.execute("INSERT INTO seen VALUES (-1)")
    with trial.body():
        await db.execute("DELETE FROM seen WHERE number = -1")
    return STOP


async def patch(trial, store=None, **options):
    """The listener continues after a disturbed patch, which has used its connection to the database."""
    store = store or SqliteCheckpoints(trial.folder / "model.db", setup=SETUP)
    async with trial.connection() as conn:
        each = Listener(conn, STREAM, insert, checkpoints=store, **options)
        async with run_listeners(each):
            await each.catch_up()
            await trial.disturb(partial(each.patch, partial(change_and_undo, trial)), counts_tasks=False)
            await conn.append(STREAM, NewEvent("t"))
            await each.catch_up()
    assert await rows_of(store) == [*NUMBERS, SIZE]


async def group_listener(trial):
    await create_group(trial)
    handle = partial(work_and_stop, trial)
    await trial.disturb(GroupListener(trial.conn, STREAM, "group", handle, concurrency=2, on_error=None).run)
    await check_acks(trial)


async def serve(trial, each, body, **options):
    async def part():
        async with run_listeners(each):
            with trial.body():
                await body()

    await trial.disturb(part, **options)


async def fanout_listener(trial):
    async def handle(event):
        await trio.lowlevel.checkpoint()

    async def body():
        await trial.conn.append(STREAM, NewEvent("t"), expected=SIZE - 1)
        await trio.sleep(0.01)

    await serve(trial, FanoutListener(trial.conn, STREAM, handle), body, may_raise=(OutcomeUnknown,))


async def running_group_listener(trial):
    await create_group(trial)
    each = GroupListener(trial.conn, STREAM, "group", partial(work, trial), on_error=None)
    await serve(trial, each, partial(eventually, lambda: len(set(trial.handled)) == SIZE))
    await check_acks(trial)


async def catch_up(trial):
    store = MemoryCheckpoints()
    each = Listener(trial.conn, STREAM, partial(work, trial), checkpoints=store)
    await serve(trial, each, each.catch_up)
    covered = await check_checkpoint(trial, store)
    assert covered == NUMBERS or not trial.is_complete


# --- the blocks for users' tests


async def node(trial):
    options = {} if trial.is_real_time else {"port": None, "run_sync": run_inline}
    opened = partial(open_node, version=trial.version, path=trial.folder / "db", **options)

    async def part():
        async with opened() as other:
            with trial.body():
                # The node has to wait for the end of this connection.
                await other.connect(other.settings.host, other.settings.port)

    await trial.disturb(part)
    # This raises if the file is still locked.
    async with opened():
        pass


async def cluster(trial):
    async def part():
        async with open_cluster(port=None, version=trial.version) as opened:
            with trial.body():
                await opened.wait_for_master()

    await trial.disturb(part)


async def event_store(trial):
    async def part():
        async with open_event_store({"version": trial.version}) as store, connect_to_event_store(store) as conn:
            with trial.body():
                await conn.ping()

    await trial.disturb(part)


async def scratch_db(trial, store=None):
    async def part():
        async with open_scratch_db(store or SqliteCheckpoints(trial.folder / "model.db", setup=SETUP)) as db:
            with trial.body():
                await db.execute("INSERT INTO seen VALUES (1)")

    await trial.disturb(part)
