"""A patch handles all events up to the checkpoint, or raises, and no event that arrives meanwhile is lost."""

from datetime import timedelta

import pytest
import trio
from psycopg.conninfo import make_conninfo

from tests.sessions.steps import always_both_protocols
from tests.support.database_clock import jumping_between_statements
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, running
from tests.support.load_balancer import behind_load_balancer
from tests.support.postgres import query
from tests.support.read_models import PostgresModel, SqliteModel, until
from tests.support.service_user import ADMIN
from trio_extreme import (
    ALL,
    CheckpointError,
    Connection,
    Filter,
    MemoryCheckpoints,
    NewEvent,
    PostgresCheckpoints,
    Settings,
    StreamMetadata,
    open_connection,
)
from trio_extreme.embedded import open_cluster

SECOND = timedelta(seconds=1)

both_kinds = pytest.mark.parametrize("atomic", [False, True])


@pytest.fixture
async def node(version, autojump_clock, open_test_node):
    """A node whose events expire by the mock clock."""
    async with open_test_node(port=None, version=version, now=lambda: 1e9 + trio.current_time()) as opened:
        yield opened


async def check_moving_patch(version, model, *, atomic, catches_up, **options):
    async def patch(event, db):
        if event.number == 0:
            balancer.switch()
        await db.execute(f"UPDATE seen SET number = number + 100 WHERE number % 100 = {event.number}")  # noqa: S608

    async with behind_load_balancer(version) as (conn, balancer):
        # They are large, so that the leader cannot send them all before the switch.
        for _ in range(20):
            await conn.append("people", NewEvent("Born", b"x" * 300_000))
        await balancer.lag(500)
        listener = listen(conn, model.insert, checkpoints=model.store(), page_size=2, **options)
        async with running(listener) as nursery:
            await listener.reached(await conn.append("people", new_events(5)))
            if catches_up:
                nursery.start_soon(balancer.lag, 0)
                await listener.patch(patch, atomic=atomic)
                assert model.rows() == list(range(100, 125))
            else:
                with pytest.raises(CheckpointError, match="the patch would miss events"):
                    await listener.patch(patch, atomic=atomic)
                assert not atomic or model.rows() == list(range(25))


@pytest.mark.slow
@always_both_protocols
@both_kinds
@pytest.mark.parametrize("catches_up", [False, True])
@pytest.mark.parametrize("options", [{}, {"stream": ALL, "filter": Filter.by_stream("people")}], ids=["stream", "log"])
async def test_a_patch_that_moves_to_a_lagging_follower(autojump_clock, version, path, options, *, atomic, catches_up):
    await check_moving_patch(version, SqliteModel(path), atomic=atomic, catches_up=catches_up, **options)


@pytest.mark.slow
@pytest.mark.postgres
@both_kinds
async def test_a_patch_of_partitions_that_moves_to_a_lagging_follower(mock_clock, monkeypatch, version, dsn, atomic):
    async with jumping_between_statements(mock_clock, monkeypatch):
        await check_moving_patch(version, PostgresModel(dsn), atomic=atomic, catches_up=False, partitions=2)


@always_both_protocols
async def test_a_patch_that_begins_on_a_lagging_follower_calls_no_handler(autojump_clock, version, seen):
    async with behind_load_balancer(version) as (conn, balancer), running(listener := listen(conn, Seen())):
        await conn.append("people", new_events(2))
        await balancer.lag(500)
        await listener.reached(await conn.append("people", new_events(2)))
        balancer.switch()
        with pytest.raises(CheckpointError, match="the patch would miss events"):
            await listener.patch(seen)
    assert seen.checkpoints == []


@always_both_protocols
async def test_a_patch_waits_for_a_follower_that_has_only_seen_the_deletion(autojump_clock, version, seen):
    async with behind_load_balancer(version) as (conn, balancer), running(listener := listen(conn, Seen())) as nursery:
        await conn.append("people", new_events(2))
        await conn.delete_stream("people", expected=1, credentials=ADMIN)
        await balancer.lag(500)
        await listener.reached(await conn.append("people", new_events(2)))
        balancer.switch()
        nursery.start_soon(balancer.lag, 0)
        await listener.patch(seen)
    assert seen.checkpoints == [2, 3]


@always_both_protocols
@pytest.mark.parametrize("source", ["leader", "log", "none"])
async def test_a_patch_of_a_deleted_stream_ends_in_a_cluster(autojump_clock, version, seen, source, caplog):
    """`source` is what can confirm the deletion."""
    async with open_cluster(3, version=version, port=None) as cluster:
        leader = await cluster.wait_for_master()
        await trio.sleep(2)
        settings = cluster.replicas[0].settings
        if source == "leader":
            nodes = [(node.host, node.http_port) for node in cluster.nodes]
            settings = Settings(nodes=nodes, grpc=settings.grpc, username="admin", password="changeit")
        if source != "log":
            # This user may not read `$all`.
            settings = settings.replace(username="ops")
        async with (
            open_connection(leader.settings, connect=cluster.connect) as writer,
            open_connection(settings, connect=cluster.connect) as conn,
            running(listener := listen(conn, Seen())),
        ):
            await listener.reached(await writer.append("people", new_events(2)))
            await writer.delete_stream("people", expected=1)
            await trio.sleep(2)
            with trio.fail_after(60):
                await listener.patch(seen)
            # A second search of the log would have to download this event, whose stream has the same prefix.
            await writer.append("people-2", NewEvent("Large", bytes(100_000)))
            await trio.sleep(2)
            await listener.patch(seen)
            assert conn.statistics().bytes_received < 100_000
    assert seen.checkpoints == []
    assert ("count as gone" in caplog.text) == (settings.grpc and source == "none")


@always_both_protocols
async def test_reached_does_not_search_a_follower_up_to_the_end_of_the_leader(autojump_clock, version, monkeypatch):
    async def head_and_switch(*arguments, **options):
        monkeypatch.undo()
        head = await Connection.head(*arguments, **options)
        balancer.switch()
        return head

    options = {"checkpoints": MemoryCheckpoints(), "filter": Filter.by_stream("people")}
    async with behind_load_balancer(version) as (conn, balancer):
        async with running(listener := listen(conn, Seen(), ALL, **options)):
            await listener.reached(await conn.append("people", new_events(1)))
        await balancer.lag(500)
        written = await conn.append("people", new_events(1))
        monkeypatch.setattr(Connection, "head", head_and_switch)
        with pytest.raises(trio.TooSlowError), trio.fail_after(3):
            await listen(conn, Seen(), ALL, **options).reached(written)


@both_kinds
@pytest.mark.parametrize("version", ["3.9.4", "23.10", "26.1"])
@pytest.mark.parametrize("change", ["deleted", "truncated", "expired"])
async def test_a_stream_without_events_is_no_lagging_follower(conn, path, seen, change, atomic):
    async with running(listener := listen(conn, Seen(), checkpoints=SqliteModel(path).store())):
        await listener.reached(await conn.append("people", new_events(3)))
        if change == "deleted":
            await conn.delete_stream("people", expected=2)
        else:
            hiding = StreamMetadata(truncate_before=3) if change == "truncated" else StreamMetadata(max_age=SECOND)
            await conn.set_metadata("people", hiding)
        await trio.sleep(2)
        assert await listener.patch(seen, atomic=atomic) == 2
    assert seen.checkpoints == []


async def test_a_listener_whose_start_lies_in_the_future_can_be_patched(conn, seen):
    await conn.append("people", new_events(2))
    async with running(listener := listen(conn, Seen(), start=10)):
        await listener.patch(seen)
    assert seen.checkpoints == [0, 1]


@always_both_protocols
@pytest.mark.service_user
async def test_a_patch_that_has_its_last_event_does_not_need_the_server(conn, node, path):
    async def patch(event, db):
        await model.insert(event, db)
        node.faults.restart(down=100)
        await trio.sleep(1)

    model = SqliteModel(path)
    async with running(listener := listen(conn, Seen(), checkpoints=model.store())):
        await listener.reached(await conn.append("people", new_events(1)))
    with trio.fail_after(10):
        await listener.patch(patch, atomic=True)
    assert model.rows() == [0]


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize("level", [r"repeatable\ read", "serializable"])
async def test_partitions_that_wait_for_an_atomic_patch_see_its_rows(event_store_connection, dsn, level):
    async def pay(event, db):
        db.defer("UPDATE totals SET payments = payments + 1 WHERE account = %s", [event.stream])

    async def fill(event, db):
        db.defer("INSERT INTO totals VALUES (%s, 1)", [event.stream])
        if event.stream == accounts[-1]:
            await pay_all()
            await until(lambda: len(query(dsn, "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock'")) >= 4)

    async def pay_all():
        for account in accounts:
            await conn.append(account, NewEvent("Paid"))

    def replica():
        store = PostgresCheckpoints(make_conninfo(dsn, options=f"-c default_transaction_isolation={level}"))
        return listen(conn, pay, ALL, filter=Filter.by_stream("account-"), checkpoints=store, partitions=4)

    conn = event_store_connection
    accounts = [f"account-{number}" for number in range(12)]
    query(dsn, "CREATE TABLE totals (account TEXT PRIMARY KEY, payments INTEGER)")
    await pay_all()
    async with running(listener := replica()):
        await listener.reached(await conn.head())
        await replica().patch(fill, atomic=True)
        await listener.reached(await conn.head())
    assert dict(query(dsn, "SELECT * FROM totals")) == dict.fromkeys(accounts, 2)
