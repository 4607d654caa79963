"""Follows the recipes and remedies of docs/guides/permissions.md, as users who are no admins."""

import ast
import re
import sys
from contextlib import asynccontextmanager
from textwrap import dedent

import pytest
import trio

import trio_extreme
from tests.support.accounts import changes_in, deposit, warnings_in
from tests.support.snapshots import EVERY, Jobs, append_ones, snapshots_of, stored_in, take_snapshot
from tests.support.versioned_service import block_with, edited
from trio_extreme import (
    ALL,
    START,
    AccessDenied,
    Acl,
    Credentials,
    DeadLetter,
    Filter,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    NotAuthenticated,
    Park,
    PersistentSettings,
    SqliteCheckpoints,
    StreamMetadata,
    blocking,
    open_connection,
    run_listeners,
)
from trio_extreme.cli.root import commands
from trio_extreme.embedded import User, open_node, run_inline
from trio_extreme.testing import serve_event_store

pytestmark = [pytest.mark.slow, pytest.mark.versions("5.0", "26.1")]

PASSWORD = "a-password"
INTERN = Credentials("intern", PASSWORD)
LINK_STREAMS = ("$ce-payroll", "$et-Paid", "$bc-run", "$streams")
WITH_SNAPSHOTS = ("write_metadata=()", 'write_metadata="services"')

without_tcp = pytest.mark.parametrize("version", ["23.10", "26.1"])
with_projections = pytest.mark.parametrize("projections", [True], ids=["projections"])


@pytest.fixture
def projections():
    return False


@pytest.fixture
async def node(version, projections, autojump_clock):
    users = {"intern": User(PASSWORD)}
    async with open_node(port=None, version=version, projections=projections, users=users) as opened:
        yield opened


def creation_command():
    return block_with("user create", "sh", "permissions").split()


async def grant(conn, *changes):
    """Make the calls of the service's script that set the default ACL and the ACL of `$all`."""
    script = block_with("set_default_acl", page="web-services")
    calls = dedent(re.search(r" +streams = .*?update_metadata\(ALL.*?\n", script, re.DOTALL)[0])
    source = edited(calls.replace("conn.", "await conn."), *changes)
    program = compile(source, "web-services.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    await eval(program, {"conn": conn, **vars(trio_extreme)})  # noqa: S307 - our own guide


@pytest.fixture
def follow_recipe(conn, admin, monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_NEW_PASSWORD", PASSWORD)

    async def follow(*changes, login="shop"):
        # The command itself runs in `test_the_commands_user_follows_the_log`, because it needs a port.
        parser = commands.commands["user"].commands["create"]
        groups = parser.make_context("create", creation_command()[3:]).params["groups"]
        await admin.create_user(login, PASSWORD, groups=groups)
        await grant(conn, *changes)

    return follow


@asynccontextmanager
async def logged_in(node, login):
    async with open_connection(node.settings.replace(username=login, password=PASSWORD), connect=node.connect) as conn:
        yield conn


def collector(conn, streams):
    async def collect(event):
        streams.append(event.stream)

    orders = Filter.by_stream("order-")
    return Listener(conn, ALL, collect, filter=orders, checkpoints=MemoryCheckpoints(), on_ahead="raise")


async def types_in(conn, stream, credentials=None):
    return [event.type async for event in conn.read_stream(stream, credentials=credentials)]


async def pay(conn):
    await conn.append("payroll-1", NewEvent.json("Paid", {"salary": 5000}, metadata={"$correlationId": "run"}))
    await trio.sleep(1)


async def salaries_for_intern(conn, stream):
    try:
        return [event.json()["salary"] async for event in conn.read_stream(stream, credentials=INTERN)]
    except AccessDenied:
        return "denied"


# --- the recipe for a service


async def test_a_service_runs_commands_and_listeners_also_after_a_restart(node, conn, follow_recipe, tmp_path):
    await follow_recipe()
    await conn.ensure_persistent("a", "mailer", PersistentSettings(start_from=START))
    applied = []
    is_broken = True

    async def handle(event, db):
        if is_broken:
            raise KeyError
        applied.append(event.number)

    async with logged_in(node, "shop") as shop:
        store = SqliteCheckpoints(tmp_path / "shop.db", run_sync=run_inline)
        options = {"filter": Filter.by_stream(regex="^a$"), "on_ahead": "raise"}
        listener = Listener(shop, ALL, handle, checkpoints=store, name="sums", on_error=DeadLetter(), **options)
        parker = Listener(
            shop, "a", lambda event: handle(event, None), checkpoints=MemoryCheckpoints(), on_error=Park("p")
        )
        accounts = Jobs(shop)(every=100)
        async with run_listeners(listener, parker) as running:
            await accounts.decide("a", deposit(1))
            await running.settle()
        is_broken = False
        async with run_listeners(listener) as running:
            node.faults.restart(down=2)
            await accounts.decide("a", deposit(2))
            await running.settle()
            assert (applied, await listener.dead_letters()) == ([0, 1], [])
        async with shop.subscribe_persistent("a", "mailer") as events:
            assert (await anext(events)).number == 0
    assert (await changes_in(conn), await types_in(conn, "p")) == ([1, 2], ["Deposited"])


async def test_the_commands_user_follows_the_log():
    async with open_node(version="26.1") as node, open_connection(node.settings) as conn:
        url = f"esdb://admin:changeit@127.0.0.1:{node.settings.port}?tls=false"
        words = [url if word.startswith("esdb://") else word for word in creation_command()[1:]]
        await trio.run_process(
            [sys.executable, "-m", "trio_extreme", *words, "--password-stdin"], stdin=PASSWORD.encode()
        )
        await grant(conn)
        streams = []
        async with (
            open_connection(node.settings.replace(username="shop", password=PASSWORD)) as shop,
            run_listeners(listener := collector(shop, streams)),
        ):
            await listener.reached(await shop.append("order-1", NewEvent("Placed")))
    assert streams == ["order-1"]


async def test_only_admins_hide_events_and_other_users_have_no_access(node, conn, follow_recipe):
    await follow_recipe()
    await conn.append("order-1", [NewEvent("Placed"), NewEvent("Paid")])
    for user in (Credentials("shop", PASSWORD), INTERN):
        with pytest.raises(AccessDenied):
            await conn.update_metadata("order-1", truncate_before=2, credentials=user)
        with pytest.raises(AccessDenied):
            await conn.set_metadata("order-1", StreamMetadata(truncate_before=2), credentials=user)
        with pytest.raises(AccessDenied):
            await conn.delete_stream("order-1", expected=1, credentials=user)
    with pytest.raises(AccessDenied):
        await conn.append("order-1", NewEvent("Forged"), credentials=INTERN)
    with pytest.raises(AccessDenied):
        await conn.get_metadata("order-1", credentials=INTERN)
    with pytest.raises(AccessDenied):
        await conn.head(credentials=INTERN)
    assert await salaries_for_intern(conn, "order-1") == "denied"
    assert await types_in(conn, "order-1") == ["Placed", "Paid"]


async def test_an_omitted_permission_is_rejected(conn, follow_recipe):
    with pytest.raises(InvalidArgument, match="would leave write_metadata to everybody"):
        await follow_recipe((" write_metadata=(),", ""))
    assert not (await conn.get_default_acl()).user_streams


async def test_the_recipe_of_a_second_service_leaves_the_first_running(node, follow_recipe):
    await follow_recipe()
    first = []
    second = []
    async with logged_in(node, "shop") as shop, run_listeners(listener := collector(shop, first)):
        await listener.reached(await shop.append("order-1", NewEvent("Placed")))
        await follow_recipe(login="billing")
        async with logged_in(node, "billing") as billing, run_listeners(other := collector(billing, second)):
            node.faults.restart(down=2)
            written = await billing.append("order-2", NewEvent("Placed"))
            await listener.reached(written)
            await other.reached(written)
    assert first == second == ["order-1", "order-2"]


async def test_granting_all_to_a_second_user_ends_the_listener_of_the_first(node, conn):
    async def grant_to_another_user():
        await conn.update_metadata(ALL, acl=Acl(read="billing"))
        await conn.append("order-1", NewEvent("Placed"))
        # Old servers check the permission only when the listener subscribes again.
        node.faults.restart(down=2)
        await trio.sleep(60)

    await conn.update_metadata(ALL, acl=Acl(read="intern"))
    async with logged_in(node, "intern") as first:
        with pytest.raises(AccessDenied):  # noqa: PT012 - the block raises the listener's error
            async with run_listeners(collector(first, [])):
                await trio.sleep(1)
                await grant_to_another_user()
                await trio.sleep(3600)


# --- where ACLs do not protect events


@without_tcp
@with_projections
async def test_every_user_reads_the_events_that_the_standard_projections_link(conn, follow_recipe):
    nobody = "Acl(read=(), write=(), delete=(), read_metadata=(), write_metadata=())"
    await follow_recipe(("user_streams=streams", f"user_streams={nobody}, system_streams={nobody}"))
    for stream in LINK_STREAMS:
        await conn.update_metadata(stream, acl=Acl(read="accounting"))
    await pay(conn)
    assert await salaries_for_intern(conn, "payroll-1") == "denied"
    assert [await salaries_for_intern(conn, stream) for stream in LINK_STREAMS] == [[5000]] * 4
    assert [event.data async for event in conn.read_stream("$category-payroll", credentials=INTERN)] == [b"payroll-1"]


@without_tcp
@with_projections
async def test_an_acl_after_the_first_event_protects_a_category_until_a_reset(node, conn, admin, follow_recipe):
    await follow_recipe()
    await pay(conn)
    for payments in (2, 3):
        assert await salaries_for_intern(conn, "$ce-payroll") == [5000] * (payments - 1)
        await conn.update_metadata("$ce-payroll", acl=Acl(read="services"))
        node.faults.restart(down=2)
        await pay(conn)
        assert await salaries_for_intern(conn, "$ce-payroll") == "denied"
        assert await types_in(conn, "$ce-payroll", Credentials("shop", PASSWORD)) == ["Paid"] * payments
        await admin.reset_projection("$by_category")
        await trio.sleep(1)


@without_tcp
async def test_without_the_standard_projections_no_stream_of_links_is_open(conn, follow_recipe):
    await follow_recipe()
    await pay(conn)
    assert [await salaries_for_intern(conn, stream) for stream in LINK_STREAMS] == ["denied"] * 4


async def test_read_on_all_overrides_every_acl_and_includes_password_hashes(node, conn, admin, follow_recipe):
    await follow_recipe()
    await admin.create_user("accounting", "another-password")
    await conn.update_metadata("payroll-1", acl=Acl(read="accounting"))
    await pay(conn)
    async with logged_in(node, "shop") as shop:
        with pytest.raises(AccessDenied):
            await types_in(shop, "payroll-1")
        last = {event.stream: event async for event in shop.read_all()}
    assert last["payroll-1"].json() == {"salary": 5000}
    assert {"hash", "salt"} <= {key.lower() for key in last["$user-accounting"].json()}


def test_a_served_node_checks_users_only_with_insecure_false():
    def read_log(password, **options):
        with serve_event_store(users={"shop": User(PASSWORD)}, **options) as server:
            url = server.connection_string.replace("admin:changeit", f"shop:{password}")
            with blocking.open_connection(url) as conn:
                conn.append("order-1", NewEvent("Placed"))
                return [event.stream for event in conn.read_all()]

    assert "order-1" in read_log("wrong")
    with pytest.raises(NotAuthenticated):
        read_log("wrong", insecure=False)
    with pytest.raises(AccessDenied):
        read_log(PASSWORD, insecure=False)


# --- snapshots


@pytest.mark.parametrize("may_write", [False, True])
async def test_a_service_stores_snapshots_if_it_may_write_metadata(node, conn, follow_recipe, caplog, may_write):
    await follow_recipe(*[WITH_SNAPSHOTS] if may_write else [])
    await append_ones(conn, EVERY)
    async with logged_in(node, "shop") as shop:
        job = Jobs(shop)
        await take_snapshot(job())
        await take_snapshot(job())
    assert job.applied == ([] if may_write else [1] * EVERY)
    assert (len(await stored_in(conn)), len(warnings_in(caplog))) == ((1, 0) if may_write else (0, 2))


async def revoke_between_snapshots(node, conn, acl):
    """Store a snapshot while the intern has this ACL's permissions, revoke them, and try to store another."""
    shared = acl.replace(read=(*acl.read, "intern"), write_metadata=(*acl.write_metadata, "intern"))
    async with logged_in(node, "shop") as shop:
        for current in (shared, acl):
            await conn.update_metadata("a", acl=current)
            await append_ones(conn, EVERY)
            await take_snapshot(Jobs(shop)())


async def test_with_a_grant_in_the_acl_of_the_events_snapshots_follow_a_revocation(node, conn, follow_recipe, caplog):
    await follow_recipe(WITH_SNAPSHOTS)
    acl = Acl(read="services", write_metadata="services")
    await revoke_between_snapshots(node, conn, acl)
    assert (len(await stored_in(conn)), warnings_in(caplog)) == (2, [])
    assert (await conn.get_metadata(snapshots_of("a"))).acl == acl
    assert await salaries_for_intern(conn, snapshots_of("a")) == "denied"


async def test_with_a_grant_on_the_snapshots_a_revoked_user_gets_no_newer_state(node, conn, follow_recipe, caplog):
    await follow_recipe()
    await conn.update_metadata(snapshots_of("a"), acl=Acl(write_metadata="services"))
    await revoke_between_snapshots(node, conn, Acl(read="services", write_metadata=()))
    (warning,) = warnings_in(caplog)
    assert "could not be stored" in warning
    states = [event.json() async for event in conn.read_stream(snapshots_of("a"), credentials=INTERN)]
    assert states == [{"changes": [1] * EVERY}]
