"""The node gives away what servers give away, so that a test of rights holds in production."""

from contextlib import asynccontextmanager

import pytest
import trio

from trio_extreme import (
    AccessDenied,
    Acl,
    Credentials,
    NewEvent,
    NotAuthenticated,
    PersistentSettings,
    ProjectionFaulted,
    open_admin,
    open_connection,
)
from trio_extreme.embedded import User, open_node

pytestmark = pytest.mark.usefixtures("autojump_clock")

JANE = Credentials("jane", "secret")
OPS = Credentials("ops", "changeit")
SERVERS = [("23.10", False), ("23.10", True), ("26.1", True)]


@asynccontextmanager
async def serving(version, *, grpc=False, **options):
    """Yield a node with a stream that only admins may read, a connection and an `Admin`."""
    async with open_node(port=None, version=version, users={"jane": User("secret")}, **options) as node:
        settings = node.settings.replace(port=node.http_port, grpc=True) if grpc else node.settings
        async with (
            open_connection(settings, connect=node.connect) as conn,
            open_admin(settings, connect=node.connect) as admin,
        ):
            await conn.update_metadata("salary-1", acl=Acl(read="$admins"))
            await conn.append("salary-1", NewEvent.json("Paid", {"eur": 1}))
            yield node, conn, admin


@pytest.mark.parametrize(("version", "grpc"), SERVERS)
async def test_a_link_shows_an_event_that_the_user_may_not_read(version, grpc):
    async with serving(version, grpc=grpc) as (_, conn, _):
        await conn.append("links", NewEvent("$>", b"0@salary-1"))
        await conn.create_persistent("links", "g", PersistentSettings(start_from=0, resolve_link_tos=True))
        with pytest.raises(AccessDenied):
            await conn.read_event("salary-1", 0, credentials=JANE)
        assert (await conn.read_event("links", 0, credentials=JANE)).json() == {"eur": 1}
        assert [event.type async for event in conn.read_stream("links", credentials=JANE)] == ["Paid"]
        async with conn.subscribe("links", credentials=JANE) as events:
            assert (await anext(events)).type == "Paid"
        async with conn.subscribe_persistent("links", "g", credentials=JANE) as events:
            assert (await anext(events)).type == "Paid"


@pytest.mark.parametrize(("version", "grpc"), SERVERS)
async def test_only_subscriptions_of_26_1_end_when_their_right_is_taken_away(version, grpc):
    async with serving(version, grpc=grpc) as (_, conn, _):
        await conn.create_persistent("s", "g")
        async with (
            conn.subscribe("s", credentials=JANE) as catch_up,
            conn.subscribe_live("s", credentials=JANE) as live,
            conn.subscribe_persistent("s", "g", credentials=JANE) as group,
        ):
            with trio.move_on_after(1):
                await anext(catch_up)
            await conn.update_metadata("s", acl=Acl(read="$admins"))
            await conn.append("s", NewEvent("Secret"))
            assert (await anext(group)).type == "Secret"
            for events in (catch_up, live):
                if version == "26.1":
                    with pytest.raises(AccessDenied):
                        await anext(events)
                else:
                    assert (await anext(events)).type == "Secret"


COPY = "fromStream('salary-1').when({Paid: (s, e) => { emit('out', 'Copy', e.body); emit('$out', 'Copy', e.body); }})"


@pytest.mark.parametrize(("version", "grpc"), SERVERS)
async def test_the_projection_of_an_operator_reads_and_writes_everything(version, grpc):
    async with serving(version, grpc=grpc, projections=True) as (_, conn, admin):
        await admin.create_projection("p", COPY, emit=True, credentials=OPS)
        assert (await conn.read_event("out", 0, credentials=OPS)).json() == {"eur": 1}
        assert await conn.last_number("$out") == 0


async def test_up_to_5_0_it_has_the_rights_of_the_operator():
    async with serving("5.0", projections=True) as (_, _, admin):
        with pytest.raises(ProjectionFaulted, match="user 'ops', who may not read 'salary-1'"):
            await admin.create_projection("p", COPY, emit=True, credentials=OPS)


@pytest.mark.parametrize("grpc", [False, True])
@pytest.mark.parametrize(("login", "password"), [("", ""), ("jane", "secret"), ("jane", "wrong")])
async def test_an_insecure_node_checks_nothing_over_http(grpc, login, password):
    async with open_node(
        port=None, version="26.1", users={"jane": User("secret")}, insecure=True, projections=True
    ) as node:
        settings = node.settings.replace(grpc=grpc, username=login, password=password)
        async with open_admin(settings, connect=node.connect) as admin:
            await admin.create_projection("p", "fromStream('$projections-$all').when({$any() {}})")
            assert await admin.projection_state("p") == {}
            await admin.change_password("jane", current="secret", new="another")


async def test_a_version_without_the_option_insecure_still_checks():
    async with serving("5.0", insecure=True) as (_, _, admin):
        with pytest.raises(NotAuthenticated):
            await admin.users(credentials=Credentials("jane", "wrong"))
