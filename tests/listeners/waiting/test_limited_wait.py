"""`Listener.has_reached` on Trio. tests/bridge/test_limited_wait.py has the other APIs."""

from dataclasses import replace
from math import nan

import pytest
import trio

from tests.sessions.steps import GRPC, TCP
from tests.support.listening import listen, running
from trio_extreme import ALL, InvalidArgument, Listener, NewEvent, PostgresCheckpoints, open_connection, run_listeners
from trio_extreme.embedded import open_node


async def test_it_returns_true_as_soon_as_the_result_is_handled(conn, autojump_clock):
    async def slow(event):
        await trio.sleep(3)

    async with running(listener := listen(conn, slow)):
        result = await conn.append("people", NewEvent("Born"))
        began = trio.current_time()
        assert await listener.has_reached(result, within=2) is False
        assert trio.current_time() - began == pytest.approx(2)
        assert await listener.has_reached(result, within=60) is True
        assert trio.current_time() - began < 4
        assert await listener.has_reached(None, within=1) is True


async def test_a_hundred_callers_keep_their_own_limits(conn, autojump_clock):
    async def slow(event):
        await trio.sleep(50.5)

    async def ask(seconds):
        answers[seconds] = await listener.has_reached(result, within=seconds)

    answers = {}
    async with running(listener := listen(conn, slow)):
        result = await conn.append("people", NewEvent("Born"))
        async with trio.open_nursery() as nursery:
            for seconds in range(1, 101):
                nursery.start_soon(ask, seconds)
    assert answers == {seconds: seconds > 50 for seconds in range(1, 101)}


async def test_it_returns_false_while_the_listener_has_ended(conn, seen, autojump_clock):
    async with running(listener := listen(conn, seen)):
        earlier = await conn.append("people", NewEvent("Born"))
        await listener.reached(earlier)
    later = await conn.append("people", NewEvent("Born"))
    with trio.fail_after(1):
        assert await listener.has_reached(earlier, within=60) is False
        assert await listener.has_reached(later, within=60) is False
    async with running(listener):
        assert await listener.has_reached(later, within=60) is True


async def test_it_returns_false_after_the_connection_has_ended(node, seen, autojump_clock):
    async with open_connection(node.settings, connect=node.connect) as conn:
        listener = listen(conn, seen)
        result = await conn.append("people", NewEvent("Born"))
    with trio.fail_after(1):
        assert await listener.has_reached(result, within=60) is False


async def test_it_returns_false_if_a_question_to_the_server_times_out(node, seen, autojump_clock):
    async with open_connection(node.settings.replace(operation_timeout=1), connect=node.connect) as conn:
        # The result of a repeated append has no position, so the listener must ask the server.
        result = replace(await conn.append("people", NewEvent("Born")), position=None)
        with node.faults.pause():
            assert await listen(conn, seen, ALL).has_reached(result, within=60) is False


@pytest.mark.parametrize("within", [0, -1, nan, None, "2", True])
async def test_a_wrong_limit_is_rejected(conn, seen, within):
    with pytest.raises(InvalidArgument, match="within"):
        await listen(conn, seen).has_reached(0, within=within)


async def test_a_wrong_result_is_an_error(conn, seen):
    with pytest.raises(InvalidArgument, match="a WriteResult, a DeleteResult or a checkpoint"):
        await listen(conn, seen).has_reached("people", within=1)


@pytest.mark.postgres
@pytest.mark.parametrize("options", [{"standby": True}, {"partitions": 2}], ids=["standby", "partitions"])
async def test_both_replicas_answer_in_time_while_the_database_is_frozen(dsn, postgres, options):
    async def handle(event, db):
        await db.execute("SELECT 1")

    async with open_node(version="26.1") as node, open_connection(node.settings) as conn:
        replicas = [
            Listener(conn, ALL, handle, checkpoints=PostgresCheckpoints(dsn, timeout=60), **options) for _ in "12"
        ]
        async with run_listeners(replicas[0]), run_listeners(replicas[1]):
            result = await conn.append("people", NewEvent("Born"))
            assert [await each.has_reached(result, within=30) for each in replicas] == [True, True]
            postgres.freeze()
            try:
                result = await conn.append("people", NewEvent("Born"))
                for each in replicas:
                    began = trio.current_time()
                    assert await each.has_reached(result, within=0.3) is False
                    assert trio.current_time() - began < 3
            finally:
                postgres.thaw()
            assert [await each.has_reached(result, within=30) for each in replicas] == [True, True]


@pytest.fixture(params=[GRPC, TCP])
async def live(request):
    """A connection on the real clock, which PostgreSQL needs."""
    async with open_node(version=request.param) as node, open_connection(node.settings) as conn:
        yield conn


@pytest.mark.postgres
@pytest.mark.slow
@pytest.mark.parametrize("partitions", [None, 2])
async def test_a_process_that_does_not_run_the_listener_logs_in_once_for_each_call(live, dsn, seen, partitions):
    async def fetch_dsn():
        logins.append(dsn)
        await trio.lowlevel.checkpoint()
        return dsn

    logins = []
    watching = listen(live, seen, checkpoints=PostgresCheckpoints(fetch_dsn), partitions=partitions)
    async with running(listen(live, seen, checkpoints=PostgresCheckpoints(dsn), partitions=partitions)):
        for calls in (1, 2, 3):
            assert await watching.has_reached(await live.append("people", NewEvent("Born")), within=30)
            assert len(logins) == calls


@pytest.mark.postgres
@pytest.mark.slow
@pytest.mark.parametrize("is_cut_short", [False, True])
async def test_only_the_first_call_waits_for_a_pool_with_one_free_session(live, dsn, pgbouncer, seen, is_cut_short):
    async def fetch_dsn():
        logins.append(pooled)
        if len(logins) == 2 and is_cut_short:
            # The caller's time ends while this login waits for a session.
            limit.relative_deadline = 0.5
        await trio.lowlevel.checkpoint()
        return pooled

    logins = []
    pooled = pgbouncer("session", default_pool_size=1)
    watching = listen(live, seen, checkpoints=PostgresCheckpoints(fetch_dsn))
    async with running(working := listen(live, seen, checkpoints=PostgresCheckpoints(dsn))):
        await working.reached(result := await live.append("people", NewEvent("Born")))
        with trio.CancelScope() as limit:
            await watching.reached(result)
        assert limit.cancelled_caught is is_cut_short
        for _ in range(2):
            assert await watching.has_reached(result, within=0.95)
    assert len(logins) == 4
