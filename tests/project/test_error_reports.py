"""No local variable in the traceback of an error shows a password or a token. Error trackers send those variables."""

import pickle
import ssl
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from traceback import walk_tb

import pytest
import trio
import trio.testing
import trustme
from sqlalchemy import NullPool

import trio_extreme as te
from tests.support.apis import TRIO, each_api
from tests.support.drivers import each_driver, replicas
from tests.support.postgres import PASSWORD as DATABASE_PASSWORD, dsn, free_port, postgres
from tests.support.reports import leaks, related
from trio_extreme import Credentials, NewAppend, NewEvent, Settings, blocking, cli
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
from trio_extreme.embedded import User, open_node
from trio_extreme.testing import open_scratch_db, serve_event_store

__all__ = ["dsn", "postgres"]

PASSWORD = "pa55-W0RD-zq"
OTHER = "0ther-W0RD-zq"
TOKEN = "t0ken-ZZ-4711"
SECRETS = [PASSWORD, OTHER, TOKEN, DATABASE_PASSWORD]
SECRETS += [b64encode(f"{login}:{text}".encode()).decode() for login in ("admin", "jane") for text in (PASSWORD, OTHER)]
USERS = {"admin": User(PASSWORD, ("$admins",)), "jane": User(OTHER)}
JANE = Credentials("jane", OTHER)
EVENT = partial(NewEvent, "Placed")

each_protocol = pytest.mark.parametrize("version", ["5.0", "26.1"], ids=["tcp", "grpc"])


@dataclass
class Placed:
    pass


@contextmanager
def reported(kind):
    """Expect an error, and search it."""
    with pytest.raises(kind) as raised:
        yield raised
    assert leaks(raised.value, SECRETS) == []


@pytest.fixture
def server(version):
    with serve_event_store(version=version, insecure=False, users=USERS) as served:
        yield served


def disturb(server, fault):
    # Trio's own thread may not make this call.
    with ThreadPoolExecutor(1) as thread:
        thread.submit(server.call, lambda node: getattr(node.faults, fault)()).result()


def url_of(settings, password=PASSWORD):
    if settings.grpc:
        return f"esdb://admin:{password}@{settings.host}:{settings.port}?tls=false"
    return f"eventstore://admin:{password}@{settings.host}:{settings.port}?http_port={settings.http_port}"


async def enter(face, manager):
    async with face.block(manager):
        pass


async def read(face, events):
    async with face.block(events):
        async for _ in face.each(events):
            pass


def test_the_search_finds_a_password_in_the_frame_of_a_cause():
    namespace = {"__name__": "library"}
    exec("def fail(headers):\n    raise OSError", namespace)  # noqa: S102 - a function outside the tests
    with pytest.raises(OSError) as raised:  # noqa: PT011 - it has no text
        namespace["fail"]([("authorization", f"Basic {SECRETS[-1]}".encode())])
    error = ValueError()
    error.__cause__ = raised.value
    assert leaks(ExceptionGroup("", [error]), SECRETS) == ["library.fail: headers"]


# --- connections


@pytest.mark.slow
@each_protocol
@each_api
def test_refused_calls(face, server):
    async def main():
        async with face.block(face.module.open_connection(url_of(server.settings))) as conn:
            await face.do(conn.append("orders", EVENT()))
            await face.do(conn.append("gone", EVENT()))
            await face.do(conn.delete_stream("gone", expected=0, hard=True))
            await face.do(conn.create_persistent("orders", "one", te.PersistentSettings(subscriber_max_count=1)))
            calls = [
                (te.WrongExpectedVersion, lambda: conn.append("orders", EVENT(), expected=7)),
                (te.AppendsFailed, lambda: conn.append_many([NewAppend(name, EVENT(), 7) for name in "ab"])),
                (te.StreamDeleted, lambda: conn.append("gone", EVENT())),
                (te.StreamNotFound, lambda: conn.read_event("missing", 0)),
                (te.EventNotFound, lambda: conn.read_event("orders", 7)),
                (te.AccessDenied, lambda: conn.append("$settings", EVENT(), credentials=JANE)),
                (te.NotAuthenticated, lambda: conn.append("a", EVENT(), credentials=Credentials("admin", OTHER))),
                (te.TrioExtremeError, lambda: conn.append("$a", EVENT(), credentials=Credentials(token=TOKEN))),
                (te.InvalidArgument, lambda: conn.append("", EVENT(), credentials=JANE)),
                (te.GroupExists, lambda: conn.create_persistent("orders", "one")),
                (te.GroupNotFound, lambda: conn.update_persistent("orders", "missing", te.PersistentSettings())),
            ]
            if server.settings.grpc:
                calls.append((te.AppendConflict, lambda: conn.append_atomically([NewAppend("orders", EVENT(), 7)])))
            else:
                calls.append((te.Unsupported, lambda: conn.append_atomically([NewAppend("orders", EVENT())])))
            for kind, call in calls:
                with reported(kind):
                    await face.do(call())
            with reported(te.StreamDeleted):
                orders = face.module.Aggregates(
                    conn, te.EventTypes(Placed), initial=lambda: 0, evolve=lambda state, _: state
                )
                await face.do(orders.decide("gone", lambda _: [Placed()]))
            with reported(te.StreamNotFound):
                await read(face, conn.read_stream("missing"))
            with reported(te.AccessDenied):
                await read(face, conn.read_all(credentials=JANE))
            with reported(te.AccessDenied):
                await read(face, conn.subscribe_all(credentials=JANE))
            with reported(te.GroupNotFound):
                await enter(face, conn.subscribe_persistent("orders", "missing"))
            async with face.block(conn.subscribe_persistent("orders", "one")) as events:
                with reported(te.TooManyConsumers):
                    await enter(face, conn.subscribe_persistent("orders", "one"))
                await face.do(conn.delete_persistent("orders", "one"))
                with reported(te.GroupNotFound):
                    await face.next(events)
        with reported(te.ConnectionClosed):
            await face.do(conn.ping())
        for kind, limit in [(te.ReadOnly, {"read_only": True}), (te.FrameTooLarge, {"max_frame_size": 4096})]:
            async with face.block(face.module.open_connection(server.settings.replace(**limit))) as conn:
                with reported(kind):
                    await face.do(conn.append("orders", EVENT(bytes(8192))))

    face.run(main())


@pytest.mark.slow
@each_protocol
@each_api
def test_failures_to_open(face, server):
    async def main():
        for opener in (face.module.open_connection, face.module.open_admin):
            for wrong in (f"{url_of(server.settings)}&unknown=1", url_of(server.settings).encode()):
                with reported(te.InvalidArgument):
                    await enter(face, opener(wrong))
        with reported(te.NotAuthenticated):
            await enter(face, face.module.open_connection(url_of(server.settings, OTHER)))
        disturb(server, "kill")
        with reported(te.ConnectFailed):
            await enter(face, face.module.open_connection(server.settings.replace(first_attempts=1)))

    face.run(main())


@pytest.mark.slow
@each_protocol
@each_api
def test_a_server_that_stops_answering(face, server):
    async def main():
        async with face.block(face.module.open_connection(server.settings.replace(operation_timeout=1))) as conn:
            disturb(server, "pause")
            with reported((te.OutcomeUnknown, te.OperationTimedOut)):
                await face.do(conn.append("orders", EVENT()))
            disturb(server, "resume")

    face.run(main())


@each_protocol
async def test_errors_about_stored_data(autojump_clock, version):
    """The other APIs only pass these on, like those above."""

    async def disturbed(_):
        await conn.append("busy", types.encode(Placed()))
        return [Placed()]

    types = te.EventTypes(Placed)
    opening = partial(open_node, port=None, version=version, users=USERS)
    async with opening() as node, te.open_connection(node.settings, connect=node.connect) as conn:
        orders = te.Aggregates(conn, types, initial=lambda: 0, evolve=lambda state, _: state)
        await conn.append("unknown", NewEvent("Lost"))
        await conn.append("unreadable", EVENT(b"{"))
        await conn.append("$$odd", NewEvent("$metadata", b"{"))
        await conn.append("cut", [types.encode(Placed()) for _ in range(2)])
        await conn.update_metadata("cut", truncate_before=1)
        async with conn.subscribe("cut") as left:
            pass
        for kind, call in [
            (te.UnknownEventType, lambda: orders.load("unknown")),
            (te.UnreadableEvent, lambda: orders.load("unreadable")),
            (te.HistoryIncomplete, lambda: orders.load("cut")),
            (te.TooManyConflicts, lambda: orders.decide("busy", disturbed)),
            (te.MetadataUnreadable, lambda: conn.update_metadata("odd", max_count=1)),
            (te.CheckpointBeyondEnd, lambda: read(TRIO, conn.subscribe("cut", after=7, on_ahead="raise"))),
            (te.SubscriptionDropped, lambda: anext(left)),
        ]:
            with reported(kind):
                await call()
        if node.settings.grpc:
            with reported(te.BadRequest):
                await read(TRIO, conn.read_all(filter=te.Filter.by_index("$idx-missing")))
        else:
            async with conn.transaction("orders", expected=te.ANY) as transaction:
                await transaction.write(EVENT())
            with reported(te.InvalidTransaction):
                await transaction.write(EVENT())
        async with opening() as other, te.open_connection(other.settings, connect=other.connect) as target:
            await target.append("unknown", EVENT())
            with reported(te.CopyStopped):
                async with te.open_copier(conn, target) as copier:
                    await copier.caught_up()


@each_protocol
async def test_a_node_that_is_not_ready(autojump_clock, version):
    opening = open_node(port=None, version=version, users=USERS)
    async with opening as node, te.open_connection(node.settings, connect=node.connect) as conn:
        node.faults.not_ready()
        with reported(te.NotReady):
            await conn.append("orders", EVENT())


@pytest.mark.slow
@pytest.mark.skipif(find_spec("_quickjs") is None, reason="it needs the extra `projections`")
@each_protocol
async def test_refused_projections(autojump_clock, version):
    opening = open_node(port=None, version=version, users=USERS, projections=True)
    async with opening as node, te.open_admin(node.settings, connect=node.connect) as admin:
        await admin.create_projection("count", "fromAll().when({})")
        with reported(te.ProjectionExists):
            await admin.create_projection("count", "fromStream('orders').when({})")
        with reported(te.ProjectionFaulted):
            await admin.ensure_projection("wrong", "from(")


class Failing(trio.abc.Stream):
    """A stream that passes its data to a function of Trio, which then breaks or waits for ever."""

    def __init__(self, stream, should_fail, *, is_stuck):
        self.stream = stream
        self.should_fail = should_fail
        self.broken, self.peer = trio.testing.lockstep_stream_one_way_pair()
        if not is_stuck:
            self.peer.close()

    async def send_all(self, data):
        await (self.broken if self.should_fail(bytes(data)) else self.stream).send_all(data)

    async def wait_send_all_might_not_block(self):
        await self.stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes=None):
        return await self.stream.receive_some(max_bytes)

    async def aclose(self):
        await self.stream.aclose()


@each_protocol
@pytest.mark.parametrize("is_stuck", [False, True], ids=["broken", "stuck"])
@pytest.mark.parametrize("is_cluster", [False, True], ids=["node", "cluster"])
async def test_a_connection_that_fails_while_the_password_is_sent(autojump_clock, version, is_stuck, is_cluster):
    async def connect(host, port):
        stream = await node.connect(host, port)
        return Failing(stream, lambda data: any(each.encode() in data for each in SECRETS), is_stuck=is_stuck)

    async with open_node(port=None, version=version, users=USERS) as node:
        settings = node.settings.replace(first_attempts=2, max_attempts=1)
        if is_cluster:
            settings = settings.replace(host=Settings.host, port=Settings.port, nodes=[f"{node.host}:2113"])
        with reported(te.ConnectFailed):
            async with te.open_connection(settings, connect=connect):
                pass
        async with te.open_admin(settings, connect=connect) as admin:
            with reported(te.TrioExtremeError):
                await admin.reset_password("jane", OTHER)
            with reported((trio.TooSlowError, te.ConnectionLost)), trio.fail_after(0.5):
                await admin.reset_password("jane", OTHER)


@each_protocol
async def test_an_open_connection_that_breaks_while_a_call_is_sent(autojump_clock, version):
    async def connect(host, port):
        return Failing(await node.connect(host, port), lambda data: b"orders" in data, is_stuck=False)

    opening = open_node(port=None, version=version, users=USERS)
    async with opening as node, te.open_connection(node.settings, connect=connect) as conn:
        with reported(te.TemporaryError):
            await conn.delete_stream("orders", expected=te.ANY)


@each_protocol
async def test_an_error_of_the_program_keeps_its_variables_while_a_call_is_stuck(autojump_clock, version):
    async def connect(host, port):
        return Failing(await node.connect(host, port), lambda data: b"orders" in data, is_stuck=True)

    def fail(item):
        raise KeyError(item)

    async def serve():
        async with te.open_connection(node.settings, connect=connect) as conn:
            with trio.move_on_after(0.5):
                await conn.last_number("orders")
            fail("tea")

    async with open_node(port=None, version=version, users=USERS) as node:
        with reported(KeyError) as raised:
            await serve()
    *_, (frame, _) = walk_tb(raised.value.__traceback__)
    assert frame.f_locals == {"item": "tea"}


async def test_an_update_of_a_group_that_is_cancelled_at_the_web_interface(autojump_clock):
    async def connect(host, port):
        if port == node.http_port:
            limit.cancel()
            await trio.sleep_forever()
        return await node.connect(host, port)

    async with open_node(port=None, version="23.10", users={"jane": User(OTHER, ("$ops",))}) as node:
        settings = node.settings.replace(username="jane", password=OTHER)
        async with te.open_connection(settings, connect=connect) as conn:
            await conn.create_persistent("orders", "mailer")
            with trio.CancelScope() as limit, reported(trio.Cancelled):
                await conn.ensure_persistent("orders", "mailer", te.PersistentSettings(max_retry_count=1), update=True)


async def test_a_task_that_has_caught_the_error_of_a_send_keeps_running(autojump_clock):
    shared = trio.BrokenResourceError()
    has_sent = trio.Event()
    finished = []

    def should_fail(data):
        if b"orders" in data:
            raise shared
        return False

    async def connect(host, port):
        return Failing(await node.connect(host, port), should_fail, is_stuck=False)

    async def bystander():
        with suppress(trio.BrokenResourceError):
            raise shared
        await has_sent.wait()
        finished.append("bystander")

    opening = open_node(port=None, version="5.0", users=USERS)
    async with (
        opening as node,
        te.open_connection(node.settings, connect=connect) as conn,
        trio.open_nursery() as tasks,
    ):
        tasks.start_soon(bystander)
        await trio.testing.wait_all_tasks_blocked()
        with reported(te.TemporaryError):
            await conn.delete_stream("orders", expected=te.ANY)
        has_sent.set()
    assert finished == ["bystander"]


# --- Admin


@pytest.mark.slow
@each_protocol
@each_api
def test_refused_calls_of_an_admin(face, server):
    async def main():
        async with face.block(face.module.open_admin(url_of(server.settings))) as admin:
            for kind, call in [
                (te.UserExists, lambda: admin.create_user("jane", PASSWORD)),
                (te.UserExists, lambda: admin.create_user(login="jane", password=PASSWORD)),
                (te.AccessDenied, lambda: admin.create_user("joe", PASSWORD, credentials=JANE)),
                (te.InvalidArgument, lambda: admin.create_user("joe", PASSWORD * 99)),
                (te.InvalidArgument, lambda: admin.create_user("joe", PASSWORD.encode())),
                (te.InvalidArgument, lambda: admin.create_user("joe", PASSWORD, groups="staff")),
                (te.UserNotFound, lambda: admin.reset_password("joe", OTHER)),
                (te.NotAuthenticated, lambda: admin.change_password("jane", current=PASSWORD, new=OTHER)),
                (TypeError, lambda: admin.change_password("jane", OTHER, PASSWORD)),
                (te.InvalidArgument, lambda: admin.users(credentials=Credentials(token=f"{TOKEN}\n."))),
                (te.GroupNotFound, lambda: admin.group("orders", "missing")),
                (te.ProjectionNotFound, lambda: admin.projection("missing")),
                (te.ProjectionsNotRunning, lambda: admin.create_projection("all", "fromAll()")),
            ]:
                with reported(kind):
                    await face.do(call())
            await face.do(admin.create_user("ann", OTHER))
            await face.do(admin.change_password("ann", current=OTHER, new=PASSWORD))
            disturb(server, "kill")
            # The node may still accept the socket before it closes it.
            with reported((te.ConnectFailed, te.OutcomeUnknown)):
                await face.do(admin.reset_password("jane", OTHER))

    face.run(main())


# --- settings


@pytest.mark.parametrize(
    "make",
    [
        lambda: Credentials("admin", PASSWORD * 99),
        lambda: Credentials("admin", f"{PASSWORD}\ud800"),
        lambda: Credentials(token=f"{TOKEN}é"),
        lambda: Settings(username="admin", password=PASSWORD, port=0),
        lambda: Settings(username="admin", pasword=PASSWORD),
        lambda: Settings(token=TOKEN).replace(port=0),
        lambda: Settings.from_url(f"esdb://admin:{PASSWORD}@db?tlsCaFile=missing.pem"),
        lambda: Settings.from_url(f"esdb://admin:{PASSWORD}@db?maxDiscoverAttempts=-2"),
        lambda: Settings.from_url(f"ConnectTo=tcp://admin:{PASSWORD}@db;HeartbeatTimeout=soon"),
        lambda: Settings.from_url("eventstore://admin@db:port", password=PASSWORD),
        lambda: Settings.from_env({"TRIO_EXTREME_TOKEN": TOKEN, "TRIO_EXTREME_PORT": "none"}),
    ],
)
def test_invalid_settings(make):
    with reported((te.InvalidArgument, TypeError)):
        make()


def test_the_wrong_password_of_a_key(tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.pem")
    context = Settings.from_url(f"eventstore://db?tls_ca_file={tmp_path / 'ca.pem'}").tls
    with reported(ssl.SSLError):
        context.load_cert_chain(tmp_path / "ca.pem", password=PASSWORD)


def test_a_traceback_keeps_its_lines_and_the_variables_of_the_program():
    def fail(item):
        raise KeyError(item)

    def handle():
        try:
            fail("tea")
        except KeyError:
            Settings.from_url(f"eventstore://admin:{PASSWORD}@db?tls=perhaps")

    with reported(te.InvalidArgument) as raised:
        handle()
    frames = {frame.f_code.co_name: frame for each in related(raised.value) for frame, _ in walk_tb(each.__traceback__)}
    assert {"handle", "from_url", "parse_url"} <= frames.keys()
    assert frames["fail"].f_locals == {"item": "tea"}


@pytest.mark.parametrize(
    "make",
    [
        lambda: Settings(connect_timeout=3000),
        lambda: Settings.from_url("esdb://db?keepAliveTimeout=10"),
        lambda: Settings.from_url("esdb://db?gossipTimeout=3000"),
        lambda: Settings.from_url("esdb://db?tls=false&tlsCaFile=ca.pem"),
        lambda: Settings.from_url("esdb://db?userKeyFile=key.pem"),
        lambda: Settings.from_env({"TRIO_EXTREME_TLS_SERVER_NAME": "db"}),
    ],
)
def test_a_warning_about_settings_names_the_line_of_the_program(make):
    with pytest.warns(UserWarning, match=": ") as caught:
        make()
    assert [(each.filename, each.lineno) for each in caught] == [(__file__, make.__code__.co_firstlineno)]


# --- stores


async def fail(_event, _db=None):
    raise KeyError("item")


@pytest.mark.slow
@each_protocol
@each_api
@pytest.mark.parametrize("kind", ["memory", "file", "sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def test_a_failed_listener(face, server, kind, tmp_path, request):
    stores = {
        "memory": te.MemoryCheckpoints,
        "file": lambda: te.FileCheckpoints(tmp_path / "checkpoints.json"),
        "sqlite": lambda: te.SqliteCheckpoints(tmp_path / "model.db"),
        "postgres": lambda: te.PostgresCheckpoints(request.getfixturevalue("dsn")),
    }

    async def main(store):
        async with face.block(face.module.open_connection(url_of(server.settings))) as conn:
            await face.do(conn.append("orders", EVENT()))
            handlers = face.module.Handlers()
            handlers.otherwise(face.function(fail))
            listener = face.module.Listener(conn, "orders", handlers, checkpoints=store)
            with reported(KeyError):
                async with face.block(face.module.run_listeners(listener)) as running:
                    await face.do(running.wait())

    face.run(main(stores[kind]()))


@pytest.mark.slow
@pytest.mark.postgres
@each_driver()
@pytest.mark.parametrize("version", ["26.1"])
def test_each_driver(driver, server, dsn):
    with blocking.open_connection(server.settings) as conn:
        conn.append("people", EVENT())
    for kind, each in [(KeyError, dsn), (te.CheckpointError, f"{dsn}_missing")]:
        with replicas(driver, server.settings, each) as start, reported(kind):
            raise start(fail).until_failed()


@pytest.mark.parametrize(
    "make",
    [
        lambda: te.PostgresCheckpoints(f"host=db;password={PASSWORD}"),
        lambda: te.PostgresCheckpoints(f"postgresql://shop:{PASSWORD}@db/shop", timeout=0),
        lambda: SqlAlchemyCheckpoints(f"postgresql://shop:{PASSWORD}@db/shop"),
        lambda: DjangoCheckpoints({"PASSWORD": PASSWORD}, timeout=0),
    ],
)
def test_invalid_arguments_of_a_store(make):
    with reported(te.InvalidArgument):
        make()


def test_a_pickled_store_whose_driver_is_missing(monkeypatch):
    stored = pickle.dumps(te.PostgresCheckpoints(f"postgresql://shop:{PASSWORD}@db/shop"))
    # This process has already resolved the lazy import of the driver.
    monkeypatch.setattr(te.PostgresCheckpoints, "_import_driver", lambda _: import_module("missing_driver"))
    with reported(ImportError):
        pickle.loads(stored)  # noqa: S301 - the test's own


@pytest.mark.parametrize("kind", ["text", "function", "invalid result", "failing function"])
async def test_a_database_that_cannot_be_reached(kind):
    address = f"postgresql://shop:{PASSWORD}@127.0.0.1:{free_port()}/shop"
    given = {
        "text": address,
        "function": partial(str, address),
        "invalid result": partial(str, f"host=127.0.0.1;password={PASSWORD}"),
        "failing function": partial(int, PASSWORD),
    }
    with reported(te.CheckpointError):
        await enter(TRIO, open_scratch_db(te.PostgresCheckpoints(given[kind])))


@pytest.mark.slow
@pytest.mark.postgres
@each_driver(["psycopg", "asyncpg"])
@pytest.mark.parametrize("version", ["26.1"])
def test_a_failed_login_of_the_program_with_an_engine_that_a_store_has_used(driver, server, dsn):
    engine = driver.engine(f"{dsn}_missing", poolclass=NullPool)
    with replicas(driver, server.settings, dsn) as start:
        assert start(store=SqlAlchemyCheckpoints(engine)).until_failed()

    async def main():
        with pytest.raises(Exception, match="does not exist") as raised:
            await enter(driver.face, engine.connect())
        assert {each.partition(".")[0] for each in leaks(raised.value, SECRETS)} == {"sqlalchemy"}

    driver.face.run(main())


# --- the command line


def test_a_crash_of_the_command_line(monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_DEBUG", "1")
    monkeypatch.setenv("TRIO_EXTREME_NEW_PASSWORD", OTHER)
    monkeypatch.setattr("trio_extreme.cli.root.set_up_log", lambda: None)
    url = f"esdb://admin:{PASSWORD}@127.0.0.1:{free_port()}?tls=false"
    with reported(te.ConnectFailed):
        cli.main(["user", "create", "jane", "--url", url])
