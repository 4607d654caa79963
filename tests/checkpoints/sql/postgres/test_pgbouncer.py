"""Listeners behind a real PgBouncer."""

import threading

import psycopg
import pytest
import trio

from tests.checkpoints.real_clock import node
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.pool_sessions import REFUSAL, sessions
from tests.support.postgres import query
from tests.support.read_models import PostgresModel
from trio_extreme import CheckpointError, ListenerState, Skip

__all__ = ["node"]

pytestmark = pytest.mark.postgres


async def test_replicas_work_in_session_mode_and_leave_nothing_behind(conn, pgbouncer):
    model = PostgresModel(pgbouncer("session", default_pool_size=4))
    first, second = (listen(conn, model.insert, checkpoints=model.store(), standby=True) for _ in range(2))
    async with trio.open_nursery() as nursery:
        async with running(first):
            await nursery.start(second.run)
            await second.reached(await conn.append("people", new_events(10)))
            assert second.status.state is ListenerState.WAITING
        await second.reached(await conn.append("people", new_events(10)))
        nursery.cancel_scope.cancel()
    assert model.rows() == list(range(20))
    with sessions(model.dsn, 4) as left:
        assert left == []


async def test_one_session_is_enough(pgbouncer):
    assert await PostgresModel(pgbouncer("session", default_pool_size=1)).store().load("people") is None


@pytest.mark.parametrize(("size", "round_robin"), [(1, 0), (3, 0), (2, 1), (3, 1)])
async def test_transaction_mode_is_refused_and_nothing_is_left_behind(conn, pgbouncer, size, round_robin):
    model = PostgresModel(pgbouncer("transaction", default_pool_size=size, server_round_robin=round_robin))
    with sessions(model.dsn, size):
        pass
    with pytest.raises(CheckpointError, match=REFUSAL):
        await listen(conn, model.insert, checkpoints=model.store(), standby=True).run()
    with sessions(model.dsn, size) as left:
        assert left == []
    assert query(model.dsn, "SELECT FROM pg_tables WHERE schemaname = 'public'") == []


async def test_transaction_mode_is_refused_while_other_clients_keep_the_pool_busy(pgbouncer):
    def keep_busy():
        with psycopg.connect(dsn, autocommit=True, prepare_threshold=None) as client:
            while not is_over.is_set():
                client.execute("SELECT pg_sleep(random() / 200)")

    dsn, is_over = pgbouncer("transaction", default_pool_size=4), threading.Event()
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(trio.to_thread.run_sync, keep_busy)
        try:
            for _ in range(20):
                with pytest.raises(CheckpointError, match=REFUSAL):
                    await PostgresModel(dsn).store().load("people")
        finally:
            is_over.set()


async def test_statement_mode_is_refused(pgbouncer):
    with pytest.raises(CheckpointError, match=REFUSAL):
        await PostgresModel(pgbouncer("statement")).store().load("people")


async def test_a_shared_session_that_shows_later_is_not_the_fault_of_an_event(conn, pgbouncer):
    async def handle(event, db):
        await db.execute("EXECUTE prepared_in_another_session")

    await conn.append("people", new_events(1))
    with pytest.raises(CheckpointError, match=REFUSAL):
        await listen(conn, handle, checkpoints=PostgresModel(pgbouncer("session")).store(), on_error=Skip()).run()


@pytest.mark.parametrize("more", ["-missing", "?options=-csearch_path%3Dblue"])
async def test_an_address_that_the_pool_refuses_is_not_waited_for(pgbouncer, more):
    with pytest.raises(CheckpointError, match="refuses the connection"):
        await PostgresModel(pgbouncer("session") + more).store().load("people")
