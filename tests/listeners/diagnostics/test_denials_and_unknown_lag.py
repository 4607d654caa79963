"""A check that a listener could not make is reported as unknown, and a refusal by the server is reported at once."""

import logging

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen, logged, running
from tests.support.projection_resets import links, remove_event_ref, run_to_end
from tests.support.read_models import until
from trio_extreme import (
    ALL,
    AccessDenied,
    Acl,
    ListenerState,
    MemoryCheckpoints,
    NotAuthenticated,
    PostgresCheckpoints,
    ServerError,
    StreamMetadata,
    open_admin,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import User, open_node

pytestmark = pytest.mark.versions("23.10", "26.1")


def open_shop_node(version):
    return open_node(port=None, version=version, users={"shop": User("secret")})


def as_shop(node):
    return open_connection(node.settings.replace(username="shop", password="secret"), connect=node.connect)


@pytest.fixture
async def node(version, autojump_clock):
    async with open_shop_node(version) as opened:
        yield opened


def lag_of(listener):
    status = listener.status
    return status.lag_events, status.lag_seconds


def denials(caplog):
    return [text for text in logged(caplog, logging.WARNING) if "may not read its events" in text]


async def set_password(node, password):
    async with open_admin(node.settings, connect=node.connect) as admin:
        await admin.reset_password("shop", password)


@pytest.mark.parametrize("stream", ["people", ALL])
async def test_a_standby_that_may_not_read_says_so_before_it_takes_over(conn, node, seen, caplog, stream):
    options = {"checkpoints": MemoryCheckpoints(), "standby": True}
    await conn.update_metadata("people", acl=Acl(read="$admins"))
    await conn.append("people", new_events(1))
    async with as_shop(node) as shop, run_listeners(listen(conn, seen, stream, **options)):
        standby = listen(shop, seen, stream, **options)
        async with run_listeners(standby) as service:
            await trio.sleep(1.5)
            assert len(denials(caplog)) == 1
            assert isinstance(standby.status.last_error, AccessDenied)
            assert lag_of(standby) == (None, None)
            (report,) = service.status["listeners"]
            assert (report["state"], report["is_stalled"], service.is_ready) == ("waiting", True, True)
            await trio.sleep(130)
            assert len(denials(caplog)) == 3


async def test_a_standby_recovers_once_it_has_the_permission(conn, node, seen, caplog):
    options = {"checkpoints": MemoryCheckpoints(), "standby": True}
    async with as_shop(node) as shop, running(listen(conn, seen, **options)):
        standby = listen(shop, seen, **options)
        async with run_listeners(standby) as service:
            for reader, lag in [("$admins", (None, None)), ("shop", (0, 0))] * 2:
                await conn.update_metadata("people", acl=Acl(read=reader))
                await conn.append("people", new_events(1))
                await trio.sleep(5)
                assert lag_of(standby) == lag
                assert service.status["listeners"][0]["is_stalled"] == (reader != "shop")
    assert len(denials(caplog)) == 2


async def test_an_outage_is_no_refusal(conn, node, seen, caplog):
    options = {"checkpoints": MemoryCheckpoints(), "standby": True}
    await conn.append("people", new_events(1))
    async with running(listen(conn, seen, **options)), running(standby := listen(conn, seen, **options)):
        await trio.sleep(5)
        node.faults.restart(down=50)
        await trio.sleep(80)
        assert (lag_of(standby), standby.status.last_error, denials(caplog)) == ((0, 0), None, [])


@pytest.mark.parametrize("down", [0.3, 1, 1.4, 2.2, 3, 4.6])
async def test_a_server_that_starts_behind_a_proxy_is_no_refusal(seen, caplog, down, autojump_clock):
    async with open_shop_node("26.1") as node:
        proxy = node.faults.proxy()
        async with open_connection(node.settings, connect=proxy.connect) as conn:
            listener = listen(conn, seen)
            async with running(listener):
                await listener.reached(await conn.append("people", new_events(1)))
                await listener.pause()
                for _ in range(2):
                    await trio.sleep(5)
                    node.faults.restart(down=down)
                    node.faults.starting()
                    await trio.sleep(20)
                assert (lag_of(listener), listener.status.last_error, denials(caplog)) == ((0, 0), None, [])


async def test_a_paused_listener_whose_login_is_refused_has_an_unknown_lag(conn, node, seen, caplog):
    async with as_shop(node) as shop, running(listener := listen(shop, seen)):
        await listener.reached(await conn.append("people", new_events(1)))
        await listener.pause()
        await trio.sleep(5)
        assert lag_of(listener) == (0, 0)
        await set_password(node, "rotated")
        node.faults.kill_connections()
        await conn.append("people", new_events(2))
        await trio.sleep(20)
        assert lag_of(listener) == (None, None)
        assert isinstance(listener.status.last_error, NotAuthenticated)
        assert len(denials(caplog)) == 1
        assert "secret" not in caplog.text
        await set_password(node, "secret")
        await trio.sleep(20)
        assert listener.status.lag_events == 2
        listener.resume()
        assert await seen.wait_for(3) == [0, 1, 2]


@pytest.mark.parametrize("is_standby", [False, True])
async def test_any_failed_request_makes_the_lag_unknown_until_one_succeeds(conn, seen, monkeypatch, is_standby):
    def fail(*_, **__):
        raise ServerError("the index is broken")

    options = {"checkpoints": MemoryCheckpoints(), "standby": True}
    await conn.append("people", new_events(1))
    async with running(active := listen(conn, seen, **options)), running(standby := listen(conn, seen, **options)):
        listener = standby if is_standby else active
        await active.reached(0)
        await listener.pause()
        await trio.sleep(5)
        with monkeypatch.context() as patch:
            patch.setattr(conn, "read_stream", fail)
            if is_standby:
                # An idle standby waits in a subscription until the next event.
                await conn.append("people", new_events(1))
            await trio.sleep(5)
            assert lag_of(listener) == (None, None)
        await trio.sleep(5)
        assert (lag_of(listener), listener.status.last_error) == ((0, 0), None)


async def test_an_idle_standby_keeps_asking_until_it_gets_an_answer(conn, node, seen, monkeypatch):
    def fail(*_, **__):
        raise ServerError("the index is broken")

    options = {"checkpoints": MemoryCheckpoints(), "standby": True}
    await conn.append("people", new_events(1))
    async with (
        as_shop(node) as shop,
        running(listen(conn, seen, **options)),
        running(standby := listen(shop, seen, **options)),
    ):
        await trio.sleep(5)
        await conn.update_metadata("people", acl=Acl(read="$admins"))
        node.faults.kill_connections()
        await trio.sleep(10)
        assert isinstance(standby.status.last_error, AccessDenied)
        with monkeypatch.context() as patch:
            patch.setattr(shop, "read_stream", fail)
            await conn.update_metadata("people", acl=Acl(read="shop"))
            await trio.sleep(5)
        await trio.sleep(5)
        assert lag_of(standby) == (0, 0)


@pytest.mark.postgres
@pytest.mark.slow
@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_replica_without_a_partition_of_its_own_reports_a_refusal(dsn, version, seen, caplog, is_paused):
    def replica(conn):
        return listen(conn, seen, checkpoints=PostgresCheckpoints(dsn), partitions=1)

    async with (
        open_shop_node(version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
        as_shop(node) as shop,
        running(active := replica(conn)),
    ):
        await active.reached(await conn.append("people", new_events(1)))
        if is_paused:
            await active.pause()
        async with running(standby := replica(shop)):
            await until(lambda: lag_of(standby) == (0, 0))
            await conn.update_metadata("people", acl=Acl(read="$admins"))
            await until(lambda: denials(caplog))
            assert lag_of(standby) == (None, None)
            assert isinstance(standby.status.last_error, AccessDenied)
            assert standby.status.state is (ListenerState.PAUSED if is_paused else ListenerState.WAITING)


async def test_a_missing_projection_is_reported_although_the_first_check_fails(conn, node, seen, caplog):
    async with running(listen(conn, seen, "$ce-order")):
        await trio.sleep(50)
        node.faults.restart(down=100)
        await trio.sleep(500)
    assert len([text for text in logged(caplog, logging.WARNING) if "which does not exist" in text]) == 1


@pytest.mark.parametrize(("reader", "warnings"), [("shop", 0), ("$admins", 1)])
async def test_a_projection_that_cannot_be_compared_is_reported(conn, node, seen, caplog, *, reader, warnings):
    store = MemoryCheckpoints()
    async with as_shop(node) as shop:
        await conn.append("large", links(12))
        await run_to_end(shop, seen, store)
        await remove_event_ref(store, "large")
        await conn.append("large", links(12))
        await conn.set_metadata("large", StreamMetadata(max_count=3, acl=Acl(read_metadata=reader)))
        await run_to_end(shop, seen, store)
    assert ["could not check" in text for text in logged(caplog, logging.WARNING)] == [True] * warnings


async def test_a_store_that_cannot_be_listed_is_reported(conn, seen, caplog, monkeypatch):
    async def fail(*_):
        raise OSError

    monkeypatch.setattr(MemoryCheckpoints, "_load_all", fail)
    async with run_listeners(listen(conn, seen)):
        assert "could not check whether it was renamed: OSError" in caplog.text
