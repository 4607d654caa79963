"""The programs of docs/operations/changes.md, through deploys and rollbacks. The tables must equal the events."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from textwrap import indent
from types import ModuleType
from urllib.parse import urlsplit

import psycopg
import pytest
import trio

from tests.checkpoints.models import SqliteModel
from tests.documents.versioned import VERSION, block_with, edited, run_command, sql_to_drop
from tests.examples.processes import TIMEOUT, running, serving
from tests.support.postgres import PASSWORD, dsn, pgbouncer, postgres, query
from trio_extreme import NewEvent, blocking

__all__ = ["dsn", "pgbouncer", "postgres"]

pytestmark = pytest.mark.postgres

PROGRAM = block_with("FastAPI(", "python")
STORE = "store = PostgresCheckpoints(DSN, schema=SCHEMA, setup=SETUP)\n"
SEARCH_PATH = ', options=f"-csearch_path={SCHEMA}"'

UPPER_CASE = ('["item"]', '["item"].upper()')
TYPO = ('["item"]', '["iten"]')
HANGING = ("    db.defer(", "    await asyncio.Event().wait()\n    db.defer(")
NO_LOGGING = ("logging.basicConfig(level=logging.INFO)", "")
NO_GRACE = ("start_timeout=30", "start_timeout=30, grace=0")


@pytest.fixture(autouse=True)
def _environment(monkeypatch, event_store_server, dsn, tmp_path):
    monkeypatch.setenv("TRIO_EXTREME_URL", event_store_server.connection_string)
    monkeypatch.setenv("DATABASE_URL", dsn)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def order(event_store_server):
    """A function that appends orders."""

    def append(many, item="tea", stream="orders-ana"):
        conn.append(stream, [NewEvent.json("OrderPlaced", {"item": item}) for _ in range(many)])

    with blocking.open_connection(event_store_server.settings) as conn:
        yield append


def load(version, *changes):
    """Return a release of the program as a module."""
    module = ModuleType("reports")
    exec(edited(PROGRAM, (VERSION, version), NO_LOGGING, *changes), vars(module))  # noqa: S102 - our own guide
    return module


@asynccontextmanager
async def replica(version, *changes):
    """Yield a release at the moment when it would begin to serve."""
    module = load(version, *changes)
    async with AsyncExitStack() as stack:
        if hasattr(module, "engine"):
            stack.push_async_callback(module.engine.dispose)
            await module.create_tables()
        async with module.lifespan(module.app):
            yield module


def run(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, TIMEOUT))


def finish(folder, *arguments):
    """Run a module to its end, and return the exit code with the last line of the output."""
    with running(folder, {}, *arguments) as program:
        return program.process.wait(TIMEOUT), program.log.strip().rpartition("\n")[2]


def save(folder, files):
    for name, source in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(source, "utf-8")
    return folder


def test_the_service_is_deployed_and_rolled_back_under_uvicorn(tmp_path, order, dsn):
    def release(version, *changes):
        return save(tmp_path / version, {"reports.py": edited(PROGRAM, (VERSION, version), *changes)})

    def serve(folder):
        return serving(folder, {}, "uvicorn", "reports:app", "--fd", "{fd}")

    order(600)
    with serve(release("1")) as (old, to_old):
        assert to_old.get("/sales").json() == [["tea", 600]]
        assert finish(release("2", TYPO), "reports") == (1, "reports_v2 has dead letters")
        assert finish(release("3", UPPER_CASE), "reports")[0] == 0
        assert query(dsn, "TABLE reports_v3.sales") == [("TEA", 600)]
        order(600)
        with serve(tmp_path / "3") as (_, to_new):
            assert to_new.get("/sales").json() == [["TEA", 1200]]
            old.terminate()
            order(600)
            with serve(tmp_path / "1") as (_, to_rolled_back):
                assert to_rolled_back.get("/sales").json() == [["tea", 1800]]


def test_a_new_column_is_filled_while_the_old_version_serves(order):
    column = [("many INTEGER", "many INTEGER, buyer TEXT"), ("%s, 1", "%s, 1, %s"), ('"]])', '"], event.stream])')]

    async def main():
        async with replica("1") as old, replica("2", *column) as new:
            assert (old.sales(), new.sales()) == ([("tea", 3)], [("tea", 3, "orders-ana")])

    order(3)
    run(main())


def test_a_dead_letter_fails_the_release_step_but_locks_no_replica_out(order):
    async def main():
        assert len(await load("1").build()) == 1
        async with replica("1") as restarted:
            assert restarted.sales() == [("tea", 3)]
            await restarted.listener.discard_dead_letters(await restarted.listener.dead_letters())
            assert await load("1").build() == []
        assert len(await load("2").build()) == 1

    order(1, None, "orders-ben")
    order(3)
    run(main())


def test_a_release_step_with_a_full_queue_fails(order, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.dead_letters.monitor.MAX_ENTRIES", 2)
    order(5)
    with pytest.raises(TimeoutError):
        asyncio.run(load("1", TYPO, NO_GRACE, ("3600", "1"), ("batch=500", "batch=1")).build())


def test_a_replica_with_a_limited_wait_serves_stale_answers(order):
    limited = indent(edited(block_with("wait_for"), ("60", "0.1")), " " * 8)
    change = ("        await listener.catch_up()\n        yield", f"{limited}        yield")

    async def main():
        async with replica("1", HANGING, NO_GRACE, change) as stalled:
            assert (stalled.app.state.running.is_ready, stalled.sales()) == (True, [("tea", 3)])

    order(3)
    run(load("1").build())
    order(1)
    run(main())


async def check_deploy_and_rollback(order, rows_of, *changes):
    await asyncio.to_thread(order, 3)
    async with replica("1", *changes), replica("1", *changes), replica("2", *changes, UPPER_CASE):
        assert (rows_of("1"), rows_of("2")) == ([("tea", 3)], [("TEA", 3)])
    await asyncio.to_thread(order, 2)
    async with replica("2", *changes, UPPER_CASE), replica("1", *changes):
        assert (rows_of("1"), rows_of("2")) == ([("tea", 5)], [("TEA", 5)])


def test_the_form_for_sqlite(order, tmp_path):
    def rows_of(version):
        return SqliteModel(tmp_path / f"reports_v{version}.db").query("SELECT * FROM sales")

    run(check_deploy_and_rollback(order, rows_of, (STORE, block_with("SqliteCheckpoints")), ("%s", "?")))


def test_the_form_for_sqlalchemy_leaves_an_older_table_alone(order, dsn):
    def rows_of(version):
        return query(dsn, f"SELECT item, count(*) FROM reports_v{version}.sales GROUP BY item")  # noqa: S608 - ours

    query(dsn, "CREATE TABLE sales (item TEXT)")
    form = block_with("MetaData") + "table = sa.Table('sales', metadata, sa.Column('item', sa.Text))\n"
    insert = (
        'db.defer(COUNT, [event.json()["item"]])',
        'await db.execute(table.insert(), {"item": event.json()["item"]})',
    )
    run(check_deploy_and_rollback(order, rows_of, (STORE, form), insert))
    assert query(dsn, "TABLE sales") == []


def test_the_form_for_pgbouncer(order, pgbouncer, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", pgbouncer("session"))
    with pytest.raises(psycopg.OperationalError, match="unsupported startup parameter"):
        load("1").sales()
    changes = [(SEARCH_PATH, ""), ('"SELECT * FROM sales"', 'f"SELECT * FROM {SCHEMA}.sales"')]
    run(check_deploy_and_rollback(order, lambda version: load(version, *changes).sales(), *changes))


def test_an_extension_in_its_own_schema_outlasts_a_version(order, dsn):
    query(dsn, "CREATE SCHEMA extensions; CREATE EXTENSION citext SCHEMA extensions")
    changes = [("path={SCHEMA}", "path={SCHEMA},extensions"), ("item TEXT", "item CITEXT")]
    order(1)
    order(1, "Tea")
    for version in "12":
        run(load(version, *changes).build())
    query(dsn, sql_to_drop("reports_v1"))
    assert load("2", *changes).sales() == [("tea", 2)]


def test_default_privileges_let_another_role_monitor_a_later_version(order, dsn, monkeypatch, request):
    async def main():
        async with replica("1"):
            as_monitor = dsn.replace("tester", "monitor")
            assert query(as_monitor, "TABLE reports_v1.sales") == [("tea", 1)]
            assert await asyncio.to_thread(trio.run, run_command, "doctor", as_monitor) == 0

    query(dsn, f"CREATE USER shop PASSWORD '{PASSWORD}'; CREATE USER monitor PASSWORD '{PASSWORD}'")
    request.addfinalizer(lambda: query(dsn, "DROP OWNED BY shop; DROP OWNED BY monitor; DROP ROLE shop, monitor"))
    query(dsn, "GRANT CREATE ON DATABASE postgres TO shop")
    monkeypatch.setenv("DATABASE_URL", dsn.replace("tester", "shop"))
    query(dsn.replace("tester", "shop"), block_with("PRIVILEGES", "sql"))
    order(1)
    run(main())


def test_a_service_without_a_schema_adopts_versions(order, dsn):
    named = ('name="reports"', 'name="sales"')
    unversioned = ["0", named, (SEARCH_PATH, ""), (" schema=SCHEMA,", "")]

    async def main():
        async with replica(*unversioned) as old, replica(*unversioned):
            assert await load("1", named).build() == []
            assert old.sales() == [("tea", 3)]
        await asyncio.to_thread(order, 2)
        async with replica("1", named), replica("1", named) as new:
            async with replica(*unversioned) as rolled_back:
                assert rolled_back.sales() == new.sales() == [("tea", 5)]
            assert await asyncio.to_thread(trio.run, run_command, "remove", dsn, "--yes") == 0
            query(dsn, "DROP TABLE sales")
            await asyncio.to_thread(order, 1)
            await new.listener.catch_up()
            assert new.sales() == [("tea", 6)]

    order(3)
    run(main())
    assert query(dsn, "TABLE trio_extreme_checkpoints") == []


# --- Django

VIEWS = """
from django.db.models import Count
from django.http import JsonResponse
from django.urls import path
from reports.models import Sale

urlpatterns = [path("sales", lambda _: JsonResponse(dict(Sale.objects.values_list("item").annotate(Count("id")))))]
"""
WSGI = "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\n"


@pytest.fixture
def django_release(tmp_path, dsn, monkeypatch):
    """A function that replaces the project's files with a release. The migrations stay."""
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    # Two releases can have the same size and time, so that Python would use the first one's bytecode.
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    login = {
        "NAME": "postgres",
        "USER": "tester",
        "PASSWORD": PASSWORD,
        "HOST": "127.0.0.1",
        "PORT": urlsplit(dsn).port,
    }
    settings = {
        "ALLOWED_HOSTS": ["127.0.0.1"],
        "DATABASES": {"default": {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"pool": True}, **login}},
        "DEFAULT_AUTO_FIELD": "django.db.models.BigAutoField",
        "INSTALLED_APPS": ["reports"],
        "ROOT_URLCONF": "views",
    }

    def release(version, *changes):
        files = {
            "settings.py": "".join(f"{name} = {value!r}\n" for name, value in settings.items()),
            "views.py": VIEWS,
            "wsgi.py": WSGI + block_with("commands.listen import"),
            "wsgi_and_wait.py": "import signal, wsgi\nprint('loaded', flush=True)\nsignal.pause()\n",
            "reports/__init__.py": "",
            "reports/models.py": edited(block_with("class Sale"), (VERSION, version)),
            "reports/management/commands/listen.py": edited(block_with("class Command"), *changes),
        }
        return save(tmp_path, files)

    return release


@contextmanager
def django_replica(folder):
    """Yield the first answer of a replica."""
    gunicorn = ["gunicorn", "--preload", "--workers=2", "--bind=fd://{fd}", "wsgi"]
    with serving(folder, {}, *gunicorn) as (web, client), running(folder, {}, "django", "listen") as worker:
        yield client.get("/sales").json()
        assert (web.terminate(), worker.terminate()) == (0, 0)
        assert "Traceback" not in web.log + worker.log


def test_the_form_for_django_under_gunicorn(django_release, order, dsn):
    order(300)
    assert finish(django_release("1"), "django", "listen", "--build")[0] == 0
    assert query(dsn, "SELECT count(*) FROM reports_v1.sales") == [(300,)]
    assert query(dsn, "SELECT count(*) FROM pg_indexes WHERE indexdef LIKE '%sales USING btree (item)'") == [(1,)]
    failed = finish(django_release("2", TYPO), "django", "listen", "--build")
    assert failed == (1, "CommandError: reports_v2 has dead letters")
    with django_replica(django_release("3", UPPER_CASE)) as answer:
        assert answer == {"TEA": 300}
        order(300)
        with django_replica(django_release("1")) as after_rollback:
            assert after_rollback == {"tea": 600}


def test_gunicorn_forks_no_connection_of_the_pool(django_release, dsn):
    """Workers that shared a connection would receive each other's rows."""
    folder = django_release("1")
    assert finish(folder, "django", "listen", "--build")[0] == 0
    with running(folder, {"PGAPPNAME": "master"}, "wsgi_and_wait") as master:
        master.until(lambda: "loaded" in master.log)
        master.until(lambda: query(dsn, "SELECT FROM pg_stat_activity WHERE application_name = 'master'") == [])


@pytest.mark.long
def test_gunicorn_without_its_listener_logs_a_limited_wait_and_serves_stale_answers(django_release, order):
    folder = django_release("1")
    order(3)
    assert finish(folder, "django", "listen", "--build")[0] == 0
    order(1)
    limited = "from trio_extreme import blocking\nwith blocking.move_on_after(15):\n    listener.catch_up()"
    save(folder, {"wsgi.py": edited((folder / "wsgi.py").read_text("utf-8"), ("listener.catch_up()", limited))})
    with serving(folder, {}, "gunicorn", "--preload", "--bind=fd://{fd}", "wsgi") as (web, client):
        assert client.get("/sales").json() == {"tea": 3}
        assert "catch_up() has waited" in web.log


@pytest.mark.long
def test_the_migrations_of_django_leave_the_tables_of_earlier_releases_alone(django_release, order, dsn):
    def migrate():
        assert finish(folder, "django", "makemigrations", "reports")[0] == finish(folder, "django", "migrate")[0] == 0

    folder = django_release("0")
    save(folder, {"reports/models.py": block_with("class Sale").partition("    class Meta")[0]})
    migrate()
    query(dsn, "INSERT INTO reports_sale (item) VALUES ('tea')")
    order(1)
    for version in "12":
        django_release(version)
        migrate()
        assert finish(folder, "django", "listen", "--build")[0] == 0
    for table in ["reports_sale", "reports_v1.sales", "reports_v2.sales"]:
        assert query(dsn, f"TABLE {table}") == [(1, "tea")]
