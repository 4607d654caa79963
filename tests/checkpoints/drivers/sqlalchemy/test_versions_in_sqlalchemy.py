"""`SqlAlchemyCheckpoints(version=…, setup=metadata)`."""

import copy
import enum
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import postgresql

from tests.support.drivers import ALCHEMY, DRIVERS, each_driver, replicas
from tests.support.helpers import new_events
from tests.support.versions import ITEMS, catch_up, shop
from trio_extreme import InvalidArgument, ReadModelVersion
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["shop"]

pytestmark = pytest.mark.postgres

FIRST = ReadModelVersion("reports", "1")
Size = enum.Enum("Size", ["small"])
make_store = DRIVERS["psycopg"].store


def sales_in(version, *columns):
    return sa.Table("sales", sa.MetaData(schema=version.schema), sa.Column("item", sa.Text, index=True), *columns)


def listener_of(shop, version, table, **values):
    def add(event, db):
        db.execute(table.insert().values(item=event.json()["item"], **values))

    return shop.listener(make_store(shop.dsn, version=version, setup=table.metadata), add)


@each_driver(ALCHEMY)
@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=str)
def test_raw_sql_of_a_handler_uses_the_version(driver, shop, event_store_server, options):
    table = sa.Table("seen", sa.MetaData(schema=FIRST.schema), sa.Column("n", sa.Integer))
    shop.query("CREATE TABLE seen (n int)")
    shop.conn.append("people", new_events(3))
    with replicas(driver, event_store_server.settings, shop.dsn) as start:
        start(store=driver.store(shop.dsn, version=FIRST, setup=table.metadata), **options).until_at(2)
    assert (shop.query("TABLE reports_v1.seen"), shop.query("TABLE seen")) == ([(0,), (1,), (2,)], [])


def test_replicas_that_start_together_give_each_version_its_own_enum(shop):
    def build(number):
        version = ReadModelVersion("reports", number)
        size = sa.Enum(f"size{number}", name="size", schema=version.schema)
        catch_up(listener_of(shop, version, sales_in(version, sa.Column("size", size)), size=f"size{number}"))

    shop.order(4)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(build, "1122"))
    assert (shop.count("reports_v1"), shop.count("reports_v2")) == (shop.fold(), shop.fold())
    assert shop.objects_in_public() == []


class Wrapped(sa.TypeDecorator):
    impl = sa.Enum("a", name="wrapped")
    cache_ok = True


@pytest.mark.parametrize(
    "kind",
    [
        sa.Enum("a", name="e"),
        sa.ARRAY(sa.Enum("a", name="e")),
        Wrapped(),
        sa.Text().with_variant(sa.Enum("a", name="e"), "postgresql"),
        postgresql.DOMAIN("d", sa.Text()),
    ],
    ids=["enum", "array", "decorator", "variant", "domain"],
)
def test_no_type_is_created_outside_the_version(shop, kind):
    # SQLAlchemy gives these types the schema of the metadata.
    with suppress(InvalidArgument):
        catch_up(listener_of(shop, FIRST, sales_in(FIRST, sa.Column("size", kind))))
    assert shop.objects_in_public() == []


def mapped_sales(**attributes):
    """Return a table whose enum comes from an annotation."""
    base = type("Base", (orm.DeclarativeBase,), {"metadata": sa.MetaData(schema=FIRST.schema), **attributes})

    class Sale(base):
        __tablename__ = "sales"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        item: orm.Mapped[str]
        size: orm.Mapped[Size | None]

    return Sale.__table__


def test_a_new_version_rejects_an_enum_without_a_schema(shop):
    shop.order(2)
    with pytest.raises(InvalidArgument, match=r"all versions would share the type of sales\.size"):
        catch_up(listener_of(shop, FIRST, mapped_sales()))
    assert shop.schemas() == []
    remedy = {enum.Enum: sa.Enum(enum.Enum, schema=FIRST.schema)}
    catch_up(listener_of(shop, FIRST, mapped_sales(type_annotation_map=remedy), size=Size.small))
    assert (shop.count("reports_v1"), shop.objects_in_public()) == (shop.fold(), [])


def test_an_enum_without_a_type_and_an_existing_version_are_accepted(shop):
    shop.order(2)
    as_text = {enum.Enum: sa.Enum(enum.Enum, native_enum=False)}
    catch_up(listener_of(shop, FIRST, mapped_sales(type_annotation_map=as_text)))
    catch_up(listener_of(shop, FIRST, mapped_sales()))
    assert (shop.count("reports_v1"), shop.objects_in_public()) == (shop.fold(), [])


@pytest.mark.parametrize("schema", ["public", sa.BLANK_SCHEMA], ids=["public", "blank"])
def test_the_other_tables_of_the_metadata_are_left_alone(shop, schema):
    shop.query(f"CREATE TABLE items (item TEXT PRIMARY KEY); INSERT INTO items SELECT unnest(ARRAY{ITEMS})")
    before = set(shop.objects_in_public())
    metadata = sa.MetaData(schema=FIRST.schema)
    items = sa.Table("items", metadata, sa.Column("item", sa.Text, primary_key=True), schema=schema)
    sa.Table("users", metadata, sa.Column("id", sa.Integer, sa.Sequence("user_ids", schema="public")), schema=schema)
    shop.order(4)
    catch_up(listener_of(shop, FIRST, sa.Table("sales", metadata, sa.Column("item", sa.ForeignKey(items.c.item)))))
    assert (shop.count("reports_v1"), set(shop.objects_in_public())) == (shop.fold(), before)


def test_a_copied_store_creates_the_tables(shop):
    store = copy.copy(make_store(shop.dsn, version=FIRST, setup=sales_in(FIRST).metadata))
    catch_up(shop.listener(store))
    assert shop.count("reports_v1") == {}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"version": FIRST, "setup": sa.MetaData()}, "MetaData.*; its schema is None"),
        ({"version": FIRST, "setup": "CREATE TABLE a ()"}, r"setup must be a MetaData\(schema=version\.schema\)"),
        ({"setup": sa.MetaData()}, "setup needs a version"),
    ],
)
def test_a_wrong_setup_is_rejected(dsn, arguments, message):
    with pytest.raises(InvalidArgument, match=message):
        make_store(dsn, **arguments)


def test_a_version_needs_postgres(tmp_path):
    with pytest.raises(InvalidArgument, match="version must be None, unless the database is PostgreSQL"):
        SqlAlchemyCheckpoints(sa.create_engine(f"sqlite:///{tmp_path}/a.db"), version=FIRST)
