"""Listeners continue from what releases up to 0.11 have stored for members of a `(str, Enum)` class."""

from hashlib import sha256

import pytest
import trio

from tests.support.checkpoint_texts import without_id
from tests.support.enums import member
from tests.support.postgres import query
from trio_extreme import (
    ALL,
    CheckpointError,
    Checkpoints,
    FileCheckpoints,
    Filter,
    GroupListener,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    PostgresCheckpoints,
    SqliteCheckpoints,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node

LOANS = member("loans")


@pytest.fixture
async def conn(version):
    """A connection on the real clock, which databases need."""
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.append("loans", [NewEvent("Lent") for _ in range(4)])
        yield conn


async def ignore(*_):
    pass


async def handled(conn, stream, store, **options):
    """Run a listener until it has caught up, and return the numbers of its events."""
    numbers = []

    async def handle(event, *_):
        numbers.append(event.number)

    listener = Listener(conn, stream, handle, checkpoints=store, **options)
    with trio.fail_after(60):
        async with run_listeners(listener):
            await listener.catch_up()
    return sorted(numbers)


async def put(store, name, text):
    async with store.hold(name):
        await store.store(name, text)


@pytest.mark.parametrize("kind", [FileCheckpoints, SqliteCheckpoints])
async def test_an_old_checkpoint_continues_and_is_replaced_with_the_plain_form(conn, kind, path):
    store = kind(path)
    await put(store, "loans", "1@Names.MEMBER")
    assert await handled(conn, LOANS, store) == [2, 3]
    assert without_id(await store.load("loans")) == "3@loans"
    assert await handled(conn, LOANS, store) == []


@pytest.mark.parametrize("prefix", ["loans", "loan"])
async def test_an_old_checkpoint_in_the_log_keeps_the_mark_of_its_filter(conn, caplog, prefix):
    store = MemoryCheckpoints()
    await handled(conn, ALL, store, filter=Filter.by_stream("loans"))
    await put(store, ALL, without_id(await store.load(ALL)).replace(ALL, "Names.MEMBER"))
    await conn.append("loans", NewEvent("Lent"))
    assert await handled(conn, member(ALL), store, filter=Filter.by_stream(prefix)) == [4]
    assert ("another filter" in caplog.text) == (prefix != "loans")


@pytest.mark.parametrize("other", ["Names.OTHER", "Names.MEMBERS", "Names.MEMBER#5d41402a", "books", ""])
async def test_the_checkpoint_of_another_stream_is_still_rejected(conn, other):
    store = MemoryCheckpoints()
    await put(store, "loans", f"1@{other}")
    with pytest.raises(CheckpointError):
        await handled(conn, LOANS, store)


async def test_a_listener_with_a_plain_string_is_told_how_to_keep_the_checkpoint(conn):
    store = MemoryCheckpoints()
    await put(store, "loans", "1@Names.MEMBER")
    with pytest.raises(CheckpointError, match=r"replace Names\.MEMBER with the member's value"):
        await handled(conn, "loans", store)
    await put(store, "loans", "1@loans")
    assert await handled(conn, "loans", store) == [2, 3]


async def test_a_renamed_listener_is_told_about_the_old_checkpoint(conn):
    store = MemoryCheckpoints()
    await put(store, "before", "1@Names.MEMBER")
    with pytest.raises(CheckpointError, match="checkpoint 'before', which this program does not use"):
        await handled(conn, LOANS, store)


@pytest.mark.parametrize("name", [None, member("report")])
async def test_a_custom_store_that_formats_the_name_finds_its_checkpoint(conn, name):
    keys = {"checkpoint:Names.MEMBER": "1@loans"}

    class Store(Checkpoints):
        async def load(self, name):
            return keys.get(f"checkpoint:{name}")

        async def store(self, name, checkpoint):
            keys[f"checkpoint:{name}"] = checkpoint

    assert await handled(conn, LOANS, Store(), name=name) == [2, 3]


async def test_a_group_listener_keeps_the_name_that_its_parked_links_have(conn):
    assert GroupListener(conn, "loans", member("mail"), ignore).name == "loans::Names.MEMBER"


@pytest.mark.postgres
@pytest.mark.parametrize("partitions", [None, 1, 2])
async def test_an_old_checkpoint_continues_in_postgres(conn, dsn, partitions):
    store = PostgresCheckpoints(dsn)
    await put(store, "loans", "1@Names.MEMBER")
    idle = Listener(conn, LOANS, ignore, checkpoints=store, partitions=partitions)
    await idle.reached(1)
    assert await idle.patch(ignore, atomic=True) == 1
    assert await handled(conn, LOANS, store, partitions=partitions) == [2, 3]
    assert await handled(conn, LOANS, store, partitions=partitions) == []


@pytest.mark.postgres
async def test_partitions_continue_from_the_old_form_of_their_key_version(conn, dsn):
    store = PostgresCheckpoints(dsn)
    for row in ("loans", "loans:partition:1"):
        await put(store, row, "format 3, 2 partitions by key Names.MEMBER: 1@loans")
    options = {"partitions": 2, "key": lambda event: event.number, "key_version": member("v2")}
    assert await handled(conn, "loans", store, **options) == [2, 3]
    assert without_id(await store.load("loans")) == "format 3, 2 partitions by key v2: 3@loans"


@pytest.mark.postgres
@pytest.mark.parametrize(("partitions", "topic"), [(None, ""), (2, ""), (2, ":partitions:key stream.2")])
async def test_a_listener_holds_the_locks_that_old_replicas_ask_for(conn, dsn, partitions, topic):
    listener = Listener(conn, LOANS, ignore, checkpoints=PostgresCheckpoints(dsn), partitions=partitions)
    async with run_listeners(listener):
        await listener.catch_up()
        ((table,),) = query(dsn, "SELECT 'trio_extreme_checkpoints'::regclass::oid")
        key = int.from_bytes(sha256(f"trio_extreme {table} Names.MEMBER{topic}".encode()).digest()[:8], signed=True)
        assert query(dsn, "SELECT pg_try_advisory_lock(%s)", [key]) == [(False,)]
