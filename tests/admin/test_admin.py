"""`open_admin` with embedded nodes of every version: changes made over HTTP take effect over TCP."""

import ssl
from functools import partial
from itertools import count, product
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
import trio
import trio.lowlevel
import trio.testing
import trustme

from tests.sessions.steps import cancelled_at
from tests.support.helpers import new_events
from tests.support.peer import Call
from trio_extreme import (
    AccessDenied,
    Admin,
    ConnectionClosed,
    Credentials,
    GroupNotFound,
    GroupSummary,
    NakAction,
    NotAuthenticated,
    PersistentSettings,
    ProjectionNotFound,
    ProjectionsNotRunning,
    ReadOnly,
    Settings,
    Unsupported,
    UserDetails,
    UserExists,
    UserNotFound,
    open_admin,
    open_connection,
)
from trio_extreme.admin.sharing import LIFETIME
from trio_extreme.embedded import VERSIONS, open_cluster, open_node
from trio_extreme.net.http import Response, serve

JANE = UserDetails("jane", "Jane Doe", ("staff",), disabled=False)
EVERYBODY = ["admin", "jane", "ops"]


async def can_log_in(node, login, password):
    settings = node.settings.replace(username=login, password=password)
    try:
        async with open_connection(settings, connect=node.connect):
            return True
    except NotAuthenticated:
        return False


async def add_jane(admin):
    await admin.create_user("jane", "secret", full_name="Jane Doe", groups=["staff"])


async def test_changes_to_users_take_effect(node, admin):
    assert [user.login for user in await admin.users()] == ["admin", "ops"]
    await add_jane(admin)
    assert await can_log_in(node, "jane", "secret")
    assert [user.login for user in await admin.users()] == EVERYBODY
    assert await admin.user("jane") == JANE
    await admin.update_user("jane", full_name="J.", groups=("$admins",))
    assert await admin.user("jane") == UserDetails("jane", "J.", ("$admins",), disabled=False)
    await admin.disable_user("jane")
    assert (await admin.user("jane")).disabled
    await trio.sleep(1)  # a server may remember a password it has seen for a moment
    assert not await can_log_in(node, "jane", "secret")
    await admin.enable_user("jane")
    await admin.reset_password("jane", "second")
    assert await can_log_in(node, "jane", "second")
    await admin.change_password("jane", current="second", new="third")
    await trio.sleep(1)
    assert (await can_log_in(node, "jane", "second"), await can_log_in(node, "jane", "third")) == (False, True)
    await admin.delete_user("jane")
    await trio.sleep(1)
    assert not await can_log_in(node, "jane", "third")
    assert [user.login for user in await admin.users()] == ["admin", "ops"]


async def test_existing_and_missing_users_raise_their_errors(admin):
    await add_jane(admin)
    # Creating the same user again is idempotent.
    await add_jane(admin)
    with pytest.raises(UserExists, match="there is a user 'jane' already") as exists:
        await admin.create_user("jane", "another")
    assert exists.value.login == "jane"
    calls = [
        *(admin.user, admin.enable_user, admin.disable_user, admin.delete_user),
        partial(admin.update_user, full_name="", groups=()),
        lambda login: admin.reset_password(login, "x"),
    ]
    for call in calls:
        with pytest.raises(UserNotFound, match="there is no user 'john'") as missing:
            await call("john")
        assert missing.value.login == "john"


@pytest.mark.parametrize("version", VERSIONS)
async def test_access_denied_is_distinguished_from_not_authenticated(node):
    """Both get 401, so the client requests a second page to distinguish them."""
    settings = node.settings.replace(username="ops")
    async with open_admin(settings, connect=node.connect) as admin:
        with pytest.raises(AccessDenied, match="creating user 'jane': user 'ops' may not do this"):
            await add_jane(admin)
        jane = Credentials("jane", "secret")
        with pytest.raises(NotAuthenticated, match="the server does not accept user 'jane'"):
            await admin.delete_user("ops", credentials=jane)
        await admin.create_user("jane", "secret", credentials=Credentials("admin", "changeit"))
        # Everybody sees their own account.
        assert (await admin.user("$current", credentials=jane)).login == "jane"
        await admin.change_password("jane", current="secret", new="other")
        await trio.sleep(1)  # a server may remember a password it has seen for a moment
        with pytest.raises(NotAuthenticated):
            await admin.change_password("jane", current="secret", new="x")
        await admin.disable_user("jane", credentials=Credentials("admin", "changeit"))
        await trio.sleep(1)
        with pytest.raises(NotAuthenticated):
            await admin.change_password("jane", current="other", new="x")
    anonymous = settings.replace(username="", password="")
    async with open_admin(anonymous, connect=node.connect) as admin:
        with pytest.raises(AccessDenied, match="anonymous users may not do this; give a username"):
            await admin.delete_user("ops")


async def test_token_authentication(autojump_clock):
    async with open_node(port=None, version="20.10", tokens={"a.b.c": "admin"}) as node:
        settings = node.settings.replace(username="", password="", token="a.b.c")
        async with open_admin(settings, connect=node.connect) as admin:
            await add_jane(admin)
            assert await admin.user("jane") == JANE
            # Released programs may write `credentials=name and Credentials(name, …)`.
            assert await admin.user("jane", credentials="") == JANE
            with pytest.raises(NotAuthenticated):
                await admin.users(credentials=Credentials(token="x.y.z"))


@pytest.mark.parametrize("version", VERSIONS)
async def test_names_that_have_to_be_escaped(admin, conn):
    """Servers decode names in paths twice."""
    names = {"a", "a b", "a%20b", "a%2520b", "a/b", "a\\b", "a#b", "a?b", "a+b", "ž ", "$x", "a%"}
    for name in names:
        await admin.create_user(name, "secret")
        await conn.create_persistent(name, name)
    for name in sorted(names):
        summary = (await admin.group(name, name)).summary
        assert (summary.stream, summary.group) == (name, name)
        assert (await admin.user(name)).login == name
        await admin.delete_user(name)
        names.remove(name)
        assert {user.login for user in await admin.users()} == {"admin", "ops", *names}


async def test_the_web_interface_may_have_a_host_of_its_own(node):
    connect = AsyncMock(return_value=await node.connect(*node.settings.web_endpoint))
    async with open_admin(node.settings.replace(http_host="::1", http_port=2114), connect=connect) as admin:
        await admin.users()
        assert repr(admin) == "<Admin of [::1]:2114>"
    connect.assert_awaited_once_with("::1", 2114)


@pytest.mark.parametrize("address", [{"grpc": True}, {"nodes": "https://localhost", "gossip_tls": False}])
async def test_https_negotiates_http_1(address, nursery):
    """The scheme of a seed takes precedence over `gossip_tls`, and `grpc` without a port names no gRPC address."""
    authority = trustme.CA()
    client_tls, server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.configure_trust(client_tls)
    authority.issue_cert("localhost").configure_cert(server_tls)
    server_tls.set_alpn_protocols(["h2", "http/1.1"])
    ours, theirs = trio.testing.memory_stream_pair()
    server = trio.SSLStream(theirs, server_tls, server_side=True, https_compatible=True)
    nursery.start_soon(serve, server, AsyncMock(return_value=Response(200, (), b"[]")))
    async with open_admin(Settings(tls=client_tls, **address), connect=AsyncMock(return_value=ours)) as admin:
        assert await admin.groups() == []
    assert server.selected_alpn_protocol() == "http/1.1"


async def test_read_only_changes_nothing(node):
    async with open_admin(node.settings.replace(read_only=True), connect=node.connect) as admin:
        with pytest.raises(ReadOnly, match="creating user 'jane'"):
            await add_jane(admin)
        assert [user.login for user in await admin.users()] == ["admin", "ops"]


async def test_pending_calls_fail_when_the_block_ends(node, nursery):
    with node.faults.pause():
        async with open_admin(node.settings, connect=node.connect) as admin:
            call = Call(nursery, admin.users)
            await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(ConnectionClosed, match=r"^listing users: the block of open_admin\(\) has ended$"):
            await call.value()
    assert trio.current_time() == 0
    with pytest.raises(ConnectionClosed):
        await admin.users()


# --- projections


@pytest.mark.parametrize("version", VERSIONS)
async def test_projections(version, autojump_clock):
    async with (
        open_node(port=None, version=version, projections=True) as node,
        open_admin(node.settings, connect=node.connect) as admin,
        open_connection(node.settings, connect=node.connect) as conn,
    ):

        async def links():
            await trio.sleep(1)
            return await conn.last_number("$ce-people")

        await conn.append("people-1", new_events(2))
        assert await links() == 1
        names = [projection.name for projection in await admin.projections()]
        standard = {"$by_category", "$by_event_type", "$stream_by_category", "$streams"}
        assert set(names) - {"$by_correlation_id"} == standard
        await admin.disable_projection("$by_category")
        await conn.append("people-1", new_events(2))
        assert await links() == 1
        stopped = await admin.projection("$by_category")
        assert (stopped.status, stopped.is_running, stopped.progress < 100) == ("Stopped", False, True)
        node.faults.restart()
        await trio.sleep(1)
        assert not (await admin.projection("$by_category")).is_running
        await admin.enable_projection("$by_category")
        assert await links() == 3
        running = await admin.projection("$by_category")
        assert (running.is_running, running.progress) == (True, 100.0)
        await admin.reset_projection("$by_category")
        assert await links() == 7
        assert [event.number async for event in conn.read_stream("$ce-people") if event.link] == [0, 1, 2, 3]
        assert await admin.projection_state("$by_category") is None
        with pytest.raises(ProjectionNotFound):
            await admin.enable_projection("mine")
        ops = Credentials("ops", "changeit")
        if VERSIONS[version].ops_manage_projections:
            await admin.disable_projection("$streams", credentials=ops)
        else:
            with pytest.raises(AccessDenied):
                await admin.disable_projection("$streams", credentials=ops)


async def test_a_node_without_projections(admin):
    with pytest.raises(ProjectionsNotRunning, match="it was started without --run-projections"):
        await admin.projections()
    with pytest.raises(ProjectionNotFound):
        await admin.projection("$streams")


# --- groups


@pytest.mark.parametrize("version", VERSIONS)
async def test_groups(node, admin, version):
    known = VERSIONS[version]
    settings = PersistentSettings(start_from=0, checkpoint_max_count=1, checkpoint_min_count=1, message_timeout=86400)
    async with open_connection(node.settings.replace(connection_name="w"), connect=node.connect) as conn:
        assert await admin.groups() == []
        await conn.append("jobs", new_events(3))
        await conn.create_persistent("jobs", "work", settings)
        assert await admin.groups("jobs") == [GroupSummary("jobs", "work", "Live", 0, 0, 0, None, 2)]
        assert await admin.groups("other") == []
        async with conn.subscribe_persistent("jobs", "work", in_flight=2) as events:
            await events.nak(await anext(events), action=NakAction.PARK)
            for _ in range(2):
                await events.ack(await anext(events))
            await trio.lowlevel.checkpoint()
            found = await admin.group("jobs", "work")
            assert (found.summary.consumers, found.summary.processed, found.summary.last_known) == (1, 3, 2)
            assert found.settings == settings
            (worker,) = found.connections
            assert (worker.username, worker.name) == ("admin", "w" if known.supports_stop_at else "")
            assert found.parked == (1 if known.counts_parked else None)
            if known.supports_stop_at:
                await admin.replay_parked("jobs", "work", stop_at=0)
            else:
                with pytest.raises(Unsupported, match=r"since 20\.10"):
                    await admin.replay_parked("jobs", "work", stop_at=0)
            await admin.replay_parked("jobs", "work")
            assert (await anext(events)).number == 0
        with pytest.raises(GroupNotFound, match="stream 'jobs' has no group 'play'"):
            await admin.group("jobs", "play")
        with pytest.raises(GroupNotFound):
            await admin.replay_parked("jobs", "play")


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_replay_without_parked_events_does_not_block_later_ones(admin, conn):
    """On 3.9 it would never end, and the group would ignore all later ones."""
    await conn.create_persistent("jobs", "work")
    await admin.replay_parked("jobs", "work")
    await conn.append("jobs", new_events(1))
    async with conn.subscribe_persistent("jobs", "work") as events:
        await events.nak(await anext(events), action=NakAction.PARK)
        await trio.sleep(1)
        await admin.replay_parked("jobs", "work")
        with trio.fail_after(5):
            assert (await anext(events)).number == 0


@pytest.mark.parametrize("version", VERSIONS)
async def test_acked_events_do_not_count_as_waiting(admin, conn):
    await conn.create_persistent("jobs", "work")
    await conn.append("jobs", new_events(6))
    assert (await admin.group("jobs", "work")).waiting == 6
    async with conn.subscribe_persistent("jobs", "work", in_flight=6) as events:
        for _ in range(6):
            await events.ack(await anext(events))
        await trio.sleep(1)
        assert (await admin.group("jobs", "work")).waiting == 0


# --- a cluster


@pytest.mark.parametrize("version", ["4.1.1", "20.10"])
async def test_a_replica_forwards_changes_to_the_master(version, autojump_clock):
    async with open_cluster(3, port=None, version=version) as cluster:
        (replica, *_), master = cluster.replicas, cluster.master
        async with open_admin(replica.settings, connect=cluster.connect) as admin:
            await add_jane(admin)
        async with open_admin(master.settings, connect=cluster.connect) as admin:
            assert (await admin.user("jane")).login == "jane"
            await trio.sleep(1)
        assert await can_log_in(replica, "jane", "secret")
        cluster.kill(master)
        async with open_admin(replica.settings, connect=cluster.connect) as admin:
            assert [user.login for user in await admin.users()] == ["admin", "jane", "ops"]
            # Only the master has groups, so this waits for the next one.
            assert await admin.groups() == []
            assert cluster.master not in (None, master)


# --- cancelling


QUERY = "fromStream('s').when({})"
ACTIONS = {
    "users": lambda admin: admin.users(),
    "user": lambda admin: admin.user("jane"),
    "create_user": lambda admin: admin.create_user("john", "x"),
    "update_user": lambda admin: admin.update_user("jane", full_name="", groups=()),
    "enable_user": lambda admin: admin.enable_user("jane"),
    "disable_user": lambda admin: admin.disable_user("jane"),
    "delete_user": lambda admin: admin.delete_user("jane"),
    "reset_password": lambda admin: admin.reset_password("jane", "x"),
    "change_password": lambda admin: admin.change_password("jane", current="secret", new="x"),
    "projections": lambda admin: admin.projections(),
    "projection": lambda admin: admin.projection("$streams"),
    "projection_state": lambda admin: admin.projection_state("$streams"),
    "enable_projection": lambda admin: admin.enable_projection("$streams"),
    "disable_projection": lambda admin: admin.disable_projection("$streams"),
    "reset_projection": lambda admin: admin.reset_projection("$streams"),
    "projection_result": lambda admin: admin.projection_result("$streams"),
    "abort_projection": lambda admin: admin.abort_projection("$streams"),
    "create_projection": lambda admin: admin.create_projection(str(uuid4()), QUERY),
    "update_projection": lambda admin: admin.update_projection("mine", QUERY),
    "ensure_projection": lambda admin: admin.ensure_projection("mine", f"{QUERY} // {uuid4()}", reset=True),
    "delete_projection": lambda admin: admin.delete_projection("mine"),
    "restart_projections": lambda admin: admin.restart_projections(),
    "restart_groups": lambda admin: admin.restart_groups(),
    "groups": lambda admin: admin.groups(),
    "group": lambda admin: admin.group("jobs", "work"),
    "replay_parked": lambda admin: admin.replay_parked("jobs", "work", stop_at=1),
    "truncate_parked": lambda admin: admin.truncate_parked("jobs", "work", stop_at=1),
}


DEPLOYING = [f"{verb}_projection" for verb in ("create", "update", "ensure", "delete")]
"""These make several calls, each of which the others cover."""


def usual_cases():
    for name, grpc, of_all in product(ACTIONS, (False, True), (False, True)):
        if (name in DEPLOYING and (grpc or of_all)) or (grpc and of_all and name != "create_user"):
            continue
        if name == "truncate_parked" and not grpc:
            continue
        is_usual = not of_all and name not in DEPLOYING and (not grpc or name in ("create_user", "projection_state"))
        yield pytest.param(name, grpc, of_all, marks=() if is_usual else pytest.mark.long)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "grpc", "of_all"), list(usual_cases()))
async def test_cancelled_at_each_step(name, grpc, of_all, autojump_clock):
    """Nothing stays open, except a shared connection for its lifetime, and the next call is answered."""
    streams = []
    version = "26.2" if name == "truncate_parked" else "20.10"
    async with open_node(port=None, version=version, projections=True) as node:
        async with open_connection(node.settings, connect=node.connect) as conn:
            await conn.create_persistent("jobs", "work")

        async def connect(host, port):
            streams.append(await node.connect(host, port))
            return streams[-1]

        async with open_admin(node.connection_string if grpc else node.settings, connect=connect) as admin:
            for step in count(1):
                if name in DEPLOYING:
                    await admin.ensure_projection("mine", QUERY, reset=False)
                accounts = node._service.accounts
                accounts.create("jane", "Jane", ("staff",), "secret")
                with cancelled_at(step, of_all=of_all) as instrument:
                    await ACTIONS[name](admin)
                if grpc:
                    await trio.sleep(LIFETIME + 1)
                for stream in streams:
                    with pytest.raises(trio.ClosedResourceError):
                        await stream.receive_some()
                streams.clear()
                assert await admin.users()
                if not instrument.reached:
                    break
                jane = accounts.find("jane")
                if jane is not None:
                    accounts.delete(jane)
                assert step < 1000, "it never ends"


def test_the_cancellation_test_covers_every_method():
    assert {name for name in vars(Admin) if not name.startswith("_")} == set(ACTIONS)


async def test_cancellation_ends_the_block_at_once(node):
    with trio.move_on_after(1) as scope:
        async with open_admin(node.settings, connect=node.connect) as admin:
            with node.faults.pause():
                await admin.users()
    assert scope.cancelled_caught
    assert trio.current_time() == 1
