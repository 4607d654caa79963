"""A write to `$settings` makes a server end the index subscriptions of users outside `$admins`."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.grpc_nodes import KATE, open_over_grpc
from trio_extreme import AccessDenied, Acl, DefaultAcl, Filter, NewEvent
from trio_extreme.embedded.grpc import reading
from trio_extreme.embedded.grpc.errors import access_denied

pytestmark = pytest.mark.usefixtures("autojump_clock")

ORDERS = Filter.by_index("$idx-ce-order")
versions = pytest.mark.parametrize("version", ["26.0", "26.1", "26.2"])


@asynccontextmanager
async def subscribed(conn, filter=ORDERS):
    """Yield a live subscription of `KATE` that has handed out event 0."""
    await conn.append("order-1", NewEvent("Placed"))
    with trio.fail_after(300):
        async with conn.subscribe_all(filter=filter, credentials=KATE) as events:
            assert (await anext(events)).number == 0
            await trio.sleep(0.1)
            yield events


@versions
@pytest.mark.parametrize("filter", [ORDERS, Filter.by_stream("$idx-ce-order")])
async def test_the_subscription_continues_without_a_gap(version, filter):
    async with open_over_grpc(version) as (_, conn):
        await conn.update_metadata("$all", acl=Acl(read=KATE.login))
        async with subscribed(conn, filter) as events:
            for number, pause in enumerate([0, 0, 0.5, 5, 0, 0, 0, 5], 1):
                for _ in range(2):
                    await conn.set_default_acl(DefaultAcl())
                    await trio.sleep(pause)
                await conn.append("order-1", NewEvent("Placed"))
                assert (await anext(events)).number == number


@versions
async def test_a_user_who_has_lost_the_permission_gets_the_error(version):
    async with open_over_grpc(version) as (_, conn):
        await conn.set_default_acl(DefaultAcl(system_streams=Acl(read=KATE.login)))
        async with subscribed(conn) as events:
            await conn.set_default_acl(DefaultAcl(system_streams=None))
            await conn.append("order-1", NewEvent("Secret"))
            with pytest.raises(AccessDenied):
                await anext(events)


@versions
async def test_a_user_who_never_had_the_permission_gets_the_error(version):
    async with open_over_grpc(version) as (_, conn), conn.subscribe_all(filter=ORDERS, credentials=KATE) as events:
        with trio.fail_after(60), pytest.raises(AccessDenied):
            await anext(events)


async def test_a_server_that_ends_every_call_causes_no_busy_loop(monkeypatch):
    def deny(reader):
        calls.append(reader)
        assert len(calls) < 20
        raise access_denied()

    calls = []
    monkeypatch.setattr(reading._Reader, "_recheck_index", deny)
    async with open_over_grpc() as (_, conn):
        # Earlier denials may come from the node's start, so they are retried sooner.
        await trio.sleep(1)
        async with conn.subscribe_all(filter=ORDERS) as events:
            with trio.move_on_after(4.5):
                await anext(events)
    assert len(calls) == 5
