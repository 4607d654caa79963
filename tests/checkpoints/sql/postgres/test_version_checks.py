"""A store with a version prevents or reports wrong tables, and is quiet about correct programs."""

# ruff: noqa: S608 - the names are the tests' own

import logging

import psycopg
import pytest
import sqlalchemy as sa
import trio

from tests.support.drivers import ALCHEMY, DRIVERS, Alchemy, Own, each_driver, replicas
from tests.support.helpers import new_events
from tests.support.versioned_service import block_with
from tests.support.versions import SETUP, add_role, catch_up, shop
from trio_extreme import (
    CheckpointError,
    Handlers,
    InvalidArgument,
    Listener,
    PostgresCheckpoints,
    ReadModelVersion,
    blocking,
    open_connection,
    run_listeners,
)
from trio_extreme.testing.blocking import open_scratch_db

__all__ = ["add_role", "shop"]

pytestmark = pytest.mark.postgres

each_shape = pytest.mark.parametrize("options", [{}, {"batch": 500}, {"partitions": 2}], ids=str)
each_store = each_driver(["own-aio", "asyncpg", "django"])

EXTENSION = "CREATE SCHEMA IF NOT EXISTS extensions; CREATE EXTENSION IF NOT EXISTS citext SCHEMA extensions"
COUNT_TEA = "INSERT INTO sales SELECT 'Tea' WHERE NOT EXISTS (SELECT FROM sales WHERE item = 'TEA')"
ADD = "INSERT INTO sales VALUES ('tea')"
CUSTOMERS = "CREATE TABLE customers AS SELECT 0 AS points"
REWARD = "UPDATE public.customers SET points = points + 1"
REPORTING = "CREATE SCHEMA IF NOT EXISTS reporting; CREATE TABLE IF NOT EXISTS reporting.sales (item text)"


@pytest.fixture
def warnings(caplog):
    """A function that returns the warnings since its last call."""

    def take():
        found = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        caplog.clear()
        return found

    return take


def setup_for(driver, schema, names, kind):
    """Return the `setup` of a driver's store, for tables whose only column has this SQL type."""
    if isinstance(driver, Own):
        return ";".join(f"CREATE TABLE IF NOT EXISTS {name} (item {kind})" for name in names)
    if isinstance(driver, Alchemy):
        metadata = sa.MetaData(schema=schema)
        column = type("Kind", (sa.types.UserDefinedType,), {"get_col_spec": lambda _: kind, "cache_ok": True})
        for name in names:
            other, _, table = name.rpartition(".")
            sa.Table(table, metadata, sa.Column("item", column), schema=other or None)
        return metadata
    return [django_model(schema, name, kind) for name in names]


def django_model(schema, name, kind):
    from django.apps.registry import Apps  # noqa: PLC0415 - Django is imported when it is used
    from django.db import models  # noqa: PLC0415 - as above

    options = {"apps": Apps(), "app_label": "shop", "managed": False, "db_table": f'"{schema}"."{name}"'}
    field = type("Kind", (models.Field,), {"db_type": lambda *_, **__: kind})
    fields = {"item": field(), "id": models.BigAutoField(primary_key=True)}
    return type(name, (models.Model,), {"__module__": __name__, "Meta": type("Meta", (), options), **fields})


@pytest.fixture
def deploy(driver, shop, event_store_server):
    """A function that appends two events, and lets a version run the statements for each event that it lacks."""

    def run(*statements, number="1", tables=("sales",), kind="text", setup=None, **options):
        async def handle(event, db):
            for statement in statements:
                await driver.execute(db, statement)

        store = driver.store(shop.dsn)
        if number is not None:
            version = ReadModelVersion("reports", number)
            setup = setup or setup_for(driver, version.schema, tables, kind)
            store = driver.store(shop.dsn, version=version, setup=setup)
        events.extend(new_events(2))
        shop.conn.append("people", events[-2:])
        with replicas(driver, event_store_server.settings, shop.dsn) as start:
            start(handle, store=store, **options).until_at(len(events) - 1)

    events = []
    return run


def running(*statements):
    def handle(event, db):
        for statement in statements:
            db.execute(statement)

    return handle


# --- extensions


@each_driver()
@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_citext_ignores_case(deploy, shop, warnings, options):
    shop.query(EXTENSION)
    deploy(COUNT_TEA, kind="extensions.citext", **options)
    assert (shop.count("reports_v1"), warnings()) == ({"Tea": 1}, [])


def test_citext_that_setup_installs_ignores_case_also_in_a_scratch_database(shop, warnings):
    store = shop.store(setup=f"{EXTENSION}; {SETUP.replace('TEXT', 'extensions.citext')}")
    with open_scratch_db(store) as db:
        assert [db.execute(COUNT_TEA) for _ in range(2)] == [1, 0]
    shop.order(2)
    catch_up(shop.listener(store, running(COUNT_TEA)))
    assert (shop.count("reports_v1"), warnings()) == ({"Tea": 1}, [])


@each_store
def test_citext_beside_tables_is_reported_until_it_has_moved(deploy, shop, warnings):
    shop.query("CREATE SCHEMA crm; CREATE TABLE crm.leads (); CREATE EXTENSION citext SCHEMA crm")
    deploy(COUNT_TEA, kind="crm.citext")
    (warning,) = warnings()
    assert "sales.item case-sensitively, because citext is in the schema crm" in warning
    shop.query("CREATE SCHEMA extensions; ALTER EXTENSION citext SET SCHEMA extensions")
    deploy(COUNT_TEA, kind="citext", number="2")
    assert (shop.count("reports_v1"), shop.count("reports_v2"), warnings()) == ({"Tea": 2}, {"Tea": 1}, [])


@pytest.mark.parametrize("kind", ["citext", "citext[]", "email"])
def test_citext_in_public_is_reported_once_for_each_store(shop, warnings, kind):
    shop.query("CREATE EXTENSION citext; CREATE DOMAIN email AS citext")
    for _ in range(2):
        store = shop.store(setup=SETUP.replace("TEXT", f"public.{kind}"))
        catch_up(*[shop.listener(store, name=name) for name in "abc"])
        (warning,) = warnings()
        assert "sales.item" in warning


def test_an_extension_in_an_empty_version_does_not_move_it_to_the_end_of_the_path(shop):
    shop.query(f"{SETUP}; CREATE SCHEMA reports_v1; CREATE EXTENSION citext SCHEMA reports_v1")
    shop.order()
    driver = DRIVERS["psycopg"]
    setup = setup_for(driver, "reports_v1", ["sales"], "text")
    store = driver.store(shop.dsn, version=ReadModelVersion("reports", "1"), setup=setup)
    catch_up(shop.listener(store, lambda _, db: db.execute(sa.text(ADD))))
    assert (shop.count("reports_v1"), shop.count("public")) == ({"tea": 1}, {})


def test_only_the_views_of_an_extension_are_reachable(shop):
    shop.query(f"{EXTENSION}; CREATE EXTENSION pg_buffercache SCHEMA extensions")
    shop.query("CREATE SCHEMA bi; CREATE EXTENSION tablefunc SCHEMA bi; CREATE VIEW bi.overview AS SELECT 1")
    shop.build(setup=f"DROP VIEW IF EXISTS overview; {SETUP.replace('TEXT', 'citext')}")
    assert shop.query("TABLE bi.overview") == [(1,)]


@pytest.mark.parametrize(
    ("kind", "definition", "use"),
    [
        ("DOMAIN", "AS int", "CAST(1 AS extensions.ours)"),
        ("FUNCTION", "() RETURNS int RETURN 1", "extensions.ours()"),
        ("SEQUENCE", "", "nextval('extensions.ours')"),
    ],
)
def test_setup_cannot_drop_what_the_user_keeps_beside_an_extension(shop, warnings, kind, definition, use):
    shop.query(f"{EXTENSION}; CREATE {kind} extensions.ours {definition}")
    shop.build(setup=f"DROP {kind} IF EXISTS ours CASCADE; {SETUP.replace('TEXT', 'extensions.citext')}")
    assert shop.query(f"SELECT {use}") == [(1,)]
    (warning,) = warnings()
    assert "sales.item" in warning


def test_the_objects_of_common_extensions_are_not_the_users(shop, warnings):
    shop.query(EXTENSION)
    for name in "btree_gist", "hstore", "ltree", "pg_trgm", "pgcrypto", "tablefunc":
        shop.query(f"CREATE EXTENSION {name} SCHEMA extensions")
    shop.build(setup=SETUP.replace("TEXT", "citext"))
    assert warnings() == []


def test_a_path_that_configure_sets_gets_no_extensions(shop):
    shop.query(EXTENSION)
    shop.order()
    store = shop.store(setup=SETUP, configure="SET search_path = reports_v1")
    catch_up(shop.listener(store, running("INSERT INTO sales VALUES (current_setting('search_path'))")))
    assert shop.count("reports_v1") == {"reports_v1": 1}


# --- a version without tables. Django's store rejects such models when it is created.


def version_store(dsn, *, number="1", **scripts):
    return PostgresCheckpoints(dsn, version=ReadModelVersion("reports", number), **scripts)


def test_idempotent_versions_share_their_tables_on_request(shop, warnings):
    add = running("INSERT INTO reporting.sales SELECT 'tea' EXCEPT TABLE reporting.sales")
    shop.order()
    catch_up(shop.listener(shop.store(setup=REPORTING), add))
    assert "setup declares reporting.sales, but no table in the new version reports_v1" in warnings()[0]
    with pytest.raises(InvalidArgument, match='pass on_outside_setup="warn"'):
        catch_up(shop.listener(shop.store(number="2", setup=REPORTING), add))
    version = ReadModelVersion("reports", "2", on_outside_setup="warn")
    catch_up(shop.listener(PostgresCheckpoints(shop.dsn, version=version, setup=REPORTING), add))
    assert "no table in the new version reports_v2" in warnings()[0]
    assert shop.count("reporting") == {"tea": 1}


def test_an_unknown_reaction_is_rejected():
    with pytest.raises(InvalidArgument, match=r"on_outside_setup.*'warn' or 'raise'.*'fail'"):
        ReadModelVersion("reports", "1", on_outside_setup="fail")


@each_driver(["own-aio", "own-blocking", *ALCHEMY])
@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_adopting_versions_does_not_double_the_live_table(deploy, shop, options):
    add = ADD.replace("sales", "reporting.sales")
    shop.query(REPORTING)
    deploy(add, number=None, **options)
    with pytest.raises(InvalidArgument, match=r"declares reporting\.sales, .* in the schema 'public'"):
        deploy(add, tables=["reporting.sales"], **options)
    assert shop.schemas() == []
    deploy(ADD, **options)
    assert (shop.count("reporting"), shop.count("reports_v1")) == ({"tea": 2}, {"tea": 6})


@pytest.mark.parametrize(
    "scripts",
    [
        {"setup": SETUP, "configure": "SET search_path = reporting"},
        {"setup": 'create unlogged table if not exists/* ours */"reporting" . Sales(item text)'},
        {"setup": f"DO $$ BEGIN {REPORTING}; END $$"},
    ],
    ids=["path", "spelling", "block"],
)
def test_a_listener_is_rejected_even_if_another_has_created_the_version(shop, warnings, scripts):
    shop.order()
    catch_up(shop.listener(shop.store_in("reporting")))
    for name in "ab":
        with pytest.raises(InvalidArgument, match=r"reporting\.sales"):
            catch_up(shop.listener(version_store(shop.dsn, **scripts)))
        assert trio.run(version_store(shop.dsn, **scripts).load, name) is None
    (warning,) = warnings()
    assert "setup declares reporting.sales, but no table in the new version reports_v1" in warning
    assert shop.count("reporting") == shop.fold()


def test_a_locked_checkpoint_is_not_taken_for_a_missing_one(shop):
    shop.order()
    catch_up(shop.listener(shop.store_in("reporting")))
    with psycopg.connect(shop.dsn) as other:
        other.execute("LOCK reporting.trio_extreme_checkpoints")
        with pytest.raises(CheckpointError, match="lock timeout"):
            trio.run(version_store(shop.dsn, setup=REPORTING).load, "reports")


def test_checkpoints_that_are_forbidden_or_have_a_policy_are_not_read(shop, add_role):
    service = add_role("service", is_service=True)
    shop.order()
    for schema in ["forbidden", "reporting"]:
        catch_up(shop.listener(shop.store_in(schema)))
    table = "reporting.trio_extreme_checkpoints"
    shop.query(f"GRANT ALL ON SCHEMA reporting TO service; GRANT SELECT ON {table} TO service")
    shop.query(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; CREATE POLICY fails ON {table} USING (name::int > 0)")
    assert trio.run(version_store(service, setup=REPORTING).load, "reports") is None


def test_versions_can_share_a_table_of_a_migration_and_roll_back(shop):
    add = running("INSERT INTO reporting.sales SELECT 'tea' EXCEPT TABLE reporting.sales")
    shop.query(REPORTING)
    for number, setup in [("1", REPORTING), ("2", f"-- {REPORTING}"), ("1", REPORTING)]:
        shop.order()
        catch_up(shop.listener(version_store(shop.dsn, number=number, setup=setup), add))
    assert shop.count("reporting") == {"tea": 1}


def test_versions_that_each_create_a_second_schema_keep_working(shop):
    shop.order()
    for number in "12":
        store = version_store(shop.dsn, number=number, setup=REPORTING.replace("reporting", f"data{number}"))
        catch_up(shop.listener(store, running(ADD.replace("sales", f"data{number}.sales"))))
        assert shop.count(f"data{number}") == {"tea": 1}


@pytest.mark.parametrize(
    "setup", ["", "SET LOCAL timezone = 'UTC'", "CREATE TEMP TABLE notes () ON COMMIT DROP", f"{REPORTING}; {SETUP}"]
)
def test_a_setup_without_tables_or_with_one_of_its_own_is_quiet(shop, warnings, setup):
    shop.order()
    for number in "12":
        catch_up(shop.listener(version_store(shop.dsn, number=number, setup=setup), running()))
    assert warnings() == []


# --- writes outside the version


@each_driver()
@each_shape
def test_an_outside_write_is_reported_once(deploy, shop, warnings, options):
    shop.query(CUSTOMERS)
    for _ in range(2):
        deploy(ADD, REWARD, **options)
    (warning,) = warnings()
    assert "listener 'people' of the version reports_v1 writes to public.customers," in warning
    assert (shop.query("TABLE customers"), shop.count("reports_v1")) == ([(4,)], {"tea": 4})


@each_shape
@pytest.mark.parametrize("statements", [[REWARD], [ADD, REWARD]], ids=["one", "two"])
def test_a_deferred_outside_write_is_reported_under_trio(shop, event_store_server, warnings, options, statements):
    handlers = Handlers()

    @handlers.otherwise
    async def handle(event, db):
        for statement in statements if event.number == 20 else [ADD]:
            db.defer(statement)

    async def main():
        async with open_connection(event_store_server.settings) as conn:
            listener = Listener(conn, "people", handlers, checkpoints=shop.store(), **options)
            async with run_listeners(listener):
                await listener.catch_up()

    shop.query(CUSTOMERS)
    shop.conn.append("people", new_events(21))
    trio.run(main)
    (warning,) = warnings()
    assert "public.customers" in warning


@each_store
def test_a_listener_without_a_version_writes_outside_exactly_once(deploy, shop, warnings):
    shop.query(CUSTOMERS)
    for number in "12":
        deploy(ADD, number=number)
        deploy(REWARD, number=None, name="rewards")
    assert (shop.query("TABLE customers"), warnings()) == ([(8,)], [])


def test_outside_writes_are_checked_in_the_first_hundred_transactions_with_statements(shop, warnings):
    def handle(event, db):
        if event.number >= 10:
            table = {10: "public.first_part", 109: "public.last", 110: "public.later"}.get(event.number, "sales")
            db.execute(f"INSERT INTO {table} DEFAULT VALUES")

    shop.query("CREATE TABLE first (n int) PARTITION BY LIST (n); CREATE TABLE first_part PARTITION OF first DEFAULT")
    shop.query("CREATE TABLE last (); CREATE TABLE later ()")
    shop.conn.append("orders-1", new_events(111))
    catch_up(shop.listener(handle=handle))
    first, last = warnings()
    assert "to public.first," in first
    assert "to public.last," in last


def test_outside_reads_locks_and_undone_writes_are_quiet(shop, warnings):
    setup = """
        CREATE TABLE sales (item text REFERENCES public.products, id bigint) PARTITION BY LIST (item);
        CREATE TABLE public.cold PARTITION OF sales DEFAULT;
        CREATE TABLE notes (n int); CREATE TABLE public.chunk () INHERITS (notes);
        INSERT INTO public.products VALUES ('tea')
    """
    handle = running(
        "INSERT INTO scratch SELECT item FROM public.products FOR UPDATE",
        "INSERT INTO sales VALUES ('tea', nextval('public.ids'))",
        "DELETE FROM notes; DELETE FROM public.of_extension; SELECT lo_from_bytea(0, 'x'); NOTIFY sales",
        "SAVEPOINT trial; INSERT INTO public.products VALUES ('jam'); ROLLBACK TO trial",
    )
    shop.query("CREATE TABLE products (item text PRIMARY KEY); CREATE SEQUENCE ids")
    shop.query(f"{EXTENSION}; CREATE TABLE of_extension (); ALTER EXTENSION citext ADD TABLE of_extension")
    shop.order(2)
    catch_up(shop.listener(shop.store(setup=setup, configure="CREATE TEMP TABLE scratch (item text)"), handle))
    assert (shop.count("reports_v1"), warnings()) == ({"tea": 2}, [])


def test_a_swallowed_error_in_a_new_version_is_still_explained(shop):
    def handle(event, db):
        with pytest.raises(psycopg.DataError):
            db.execute("SELECT 1 / 0")

    shop.order()
    with pytest.raises(CheckpointError, match="returned after a statement had failed"), blocking.fail_after(60):
        shop.listener(handle=handle).run()


# --- a setup that changes, or runs again


@each_driver()
@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_a_table_added_under_the_same_number_is_rejected_until_the_number_is_raised(deploy, shop, warnings, options):
    deploy(tables=["stock"], **options)
    for _ in range(2):
        with pytest.raises(InvalidArgument, match=r"setup adds sales to the version reports_v1.*raise the version's"):
            deploy(ADD, tables=["stock", "sales"], **options)
    deploy(tables=["stock"], **options)
    deploy(ADD, number="2", tables=["stock", "sales"], **options)
    assert shop.query("SELECT to_regclass('reports_v1.sales')") == [(None,)]
    assert (shop.count("reports_v2"), warnings()) == ({"tea": 10}, [])


def test_a_table_that_a_new_listener_fills_is_created_before_the_deploy(shop):
    stock = "CREATE TABLE IF NOT EXISTS stock ()"
    shop.order(2)
    catch_up(shop.listener(shop.store(setup=stock), running()))
    store = shop.store(setup=f"{stock}; {SETUP}")
    with pytest.raises(InvalidArgument, match="create it in that schema before the deploy"):
        catch_up(shop.listener(store, running()))
    shop.query("CREATE TABLE reports_v1.sales (item text)")
    catch_up(shop.listener(store, running()), shop.listener(store, name="sales"))
    assert shop.count("reports_v1") == shop.fold()


@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_a_second_pass_and_a_late_table_are_rejected_under_trio(shop, event_store_server, options):
    async def handle(event, db):
        db.defer("INSERT INTO reporting.sales VALUES ('tea')")

    async def serve(store):
        async with (
            open_connection(event_store_server.settings) as conn,
            run_listeners(Listener(conn, "people", handle, checkpoints=store, **options)) as service,
        ):
            await service.settle()

    shop.conn.append("people", new_events(2))
    trio.run(serve, PostgresCheckpoints(shop.dsn, setup=REPORTING))
    with pytest.raises(InvalidArgument, match=r"declares reporting\.sales"):
        trio.run(serve, shop.store(setup=REPORTING))
    assert shop.count("reporting") == {"tea": 2}
    trio.run(serve, shop.store())
    with pytest.raises(InvalidArgument, match="setup adds stock"):
        trio.run(serve, shop.store(setup="CREATE TABLE stock ()"))


def test_additions_that_lack_no_events_are_quiet(shop, warnings):
    first = f"{SETUP}; CREATE TABLE days (n int) PARTITION BY LIST (n); CREATE TABLE a (); CREATE TABLE scratch ()"
    second = """
        CREATE TABLE day_1 PARTITION OF days FOR VALUES IN (1);
        CREATE VIEW overview AS TABLE sales;
        CREATE TABLE prices AS SELECT 3;
        CREATE TABLE copy (item text) PARTITION BY LIST (item); CREATE TABLE rest PARTITION OF copy DEFAULT;
        INSERT INTO copy TABLE sales;
        ALTER TABLE a RENAME TO b;
        DROP TABLE scratch; CREATE TABLE scratch ()
    """
    for setup in [first, second]:
        shop.order()
        shop.build(setup=setup)
    catch_up(shop.listener(shop.store(setup="CREATE TABLE stock ()"), running(), name="stock", filter=None))
    assert (shop.count("reports_v1"), warnings()) == (shop.fold(), [])


@each_driver(["asyncpg", "psycopg2"])
@pytest.mark.parametrize("materialized", [False, True])
def test_the_hooks_of_a_metadata_with_a_view_run_once(deploy, shop, materialized):
    metadata = sa.MetaData(schema="reports_v1")
    sales = sa.Table("sales", metadata, sa.Column("item", sa.Text))
    sa.schema.CreateView(
        sa.select(sales), "overview", metadata=metadata, schema="reports_v1", materialized=materialized
    )
    sa.event.listen(metadata, "after_create", sa.DDL(ADD))
    for _ in range(2):
        deploy(setup=metadata)
    assert shop.count("reports_v1") == {"tea": 1}


# --- the advice of messages and of the manual


@each_store
def test_a_handler_reaches_a_business_table_only_after_its_namesake_is_renamed(deploy, driver, shop, warnings):
    shop.query(f"{SETUP}; {ADD}")
    deploy("INSERT INTO seen SELECT item FROM sales", tables=["sales", "seen"])
    (warning,) = warnings()
    assert "In a handler, even a business model gets the version's table" in warning
    business = "public.sales" if isinstance(driver, Own) else "sales"
    deploy(f"INSERT INTO seen SELECT item FROM {business}", tables=["totals", "seen"], number="2")
    assert ([len(shop.query(f"TABLE reports_v{number}.seen")) for number in "12"], warnings()) == ([0, 4], [])


def test_the_guard_of_the_manual_gives_each_version_its_constraint(shop):
    for number in "122":
        shop.build(number=number, setup=f"{SETUP}; {block_with('conrelid', 'sql', 'read-model-versions')}")
        with pytest.raises(psycopg.errors.CheckViolation):
            shop.query(f"INSERT INTO reports_v{number}.sales VALUES ('')")


def test_the_service_can_use_only_a_version_that_its_role_has_built(shop, add_role):
    service = add_role("service", is_service=True)
    shop.build(dsn=add_role("migrator", is_service=True))
    with pytest.raises(CheckpointError, match="permission denied"):
        shop.build(dsn=service)
    for _ in range(2):
        shop.order()
        shop.build(number="2", dsn=service)
    assert shop.count("reports_v2") == shop.fold()


def test_a_restart_after_a_change_of_type_keeps_all_digits(shop):
    def handle(event, db):
        db.fetchall("INSERT INTO prices VALUES (%s) RETURNING 1", ["1.23456789"])

    def order_and_wait(many):
        shop.order(many)
        listener.catch_up()

    store = PostgresCheckpoints(shop.dsn, setup="CREATE TABLE IF NOT EXISTS prices (price real)")
    with blocking.run_listeners(listener := shop.listener(store, handle)):
        order_and_wait(10)
        shop.query("TRUNCATE prices; ALTER TABLE prices ALTER COLUMN price TYPE numeric")
        order_and_wait(1)
    with blocking.run_listeners(listener := shop.listener(store, handle)):
        order_and_wait(1)
    assert shop.query("SELECT price::text FROM prices") == [("1.23457",), ("1.23456789",)]
