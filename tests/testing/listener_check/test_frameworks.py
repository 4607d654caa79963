"""The check with SQLAlchemy and Django, in a project of its own and under the test runners that their users have."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SQLALCHEMY = """
import os, unittest
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from trio_extreme import DeadLetter, NewEvent, ReadModelVersion, aio
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
from trio_extreme.testing.aio import check_listener

DSN = os.environ["DSN"]
VERSION = ReadModelVersion("shop", "1")

class Base(DeclarativeBase):
    metadata = sa.MetaData(schema=VERSION.schema if DSN else None)

class Sale(Base):
    __tablename__ = "sales"
    item: Mapped[str] = mapped_column(primary_key=True)
    count: Mapped[int]

async def right(event, db):
    sale = await db.get(Sale, "tea", with_for_update=True) or Sale(item="tea", count=0)
    sale.count += 1
    db.add(sale)

async def wrong(event, db):
    await db.merge(Sale(item="tea", count=int(event.stream[-1])))

async def read(db):
    return sorted(await db.execute(sa.select(Sale.item, Sale.count)))

async def check(handle, read):
    engine = create_async_engine(DSN.replace("://", "+asyncpg://") or "sqlite+aiosqlite:///shop.db")
    try:
        if DSN:
            store = SqlAlchemyCheckpoints(async_sessionmaker(engine), version=VERSION, setup=Base.metadata)
        else:
            store = SqlAlchemyCheckpoints(async_sessionmaker(engine))
            async with engine.begin() as connection:
                await connection.run_sync(Base.metadata.create_all)
        options = {"partitions": 4 if DSN else None, "on_error": DeadLetter()}
        await check_listener(
            lambda conn: aio.Listener(conn, "$ce-order", handle, checkpoints=store, **options),
            [(f"order-{number}", NewEvent("Placed")) for number in (1, 2, 3)],
            read=read,
            reset="DELETE FROM sales WHERE item LIKE 't%'",
        )
    finally:
        await engine.dispose()

@pytest.mark.asyncio
async def test_shop():
    await check(right, read)
    with pytest.raises(AssertionError, match="'order'"):
        await check(wrong, "SELECT * FROM sales")

class Tests(unittest.IsolatedAsyncioTestCase):
    async def test_shop(self):
        await test_shop()
"""

SETTINGS = """
import os
from urllib.parse import urlsplit

url = urlsplit(os.environ["DSN"])
server = {"NAME": url.path[1:], "HOST": url.hostname, "PORT": url.port, "USER": url.username, "PASSWORD": url.password}
DATABASES = {"default": {"ENGINE": "django.db.backends." + (url.scheme or "sqlite3"), **server}}
INSTALLED_APPS = ["shop", "trio_extreme.django"]
"""

MODELS = """
from django.db import models

class Sale(models.Model):
    item = models.TextField(primary_key=True)
    count = models.IntegerField(default=0)
"""

DJANGO = """
import os
import pytest
from django.test import TransactionTestCase
from shop.models import Sale
from trio_extreme import DeadLetter, InvalidArgument, NewEvent, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.testing.blocking import check_listener

def right(event, db):
    sale, _ = Sale.objects.select_for_update().get_or_create(item="tea")
    sale.count += 1
    sale.save()

def wrong(event, db):
    Sale(item="tea", count=int(event.stream[-1])).save()

def check(handle, read=lambda db: sorted(Sale.objects.values_list("item", "count"))):
    options = {"partitions": 4 if os.environ["DSN"] else None, "on_error": DeadLetter()}
    check_listener(
        lambda conn: blocking.Listener(conn, "$ce-order", handle, checkpoints=DjangoCheckpoints(), **options),
        [(f"order-{number}", NewEvent("Placed")) for number in (1, 2, 3)],
        read=read,
        reset=lambda db: Sale.objects.all().delete(),
    )

@pytest.mark.django_db(transaction=True)
def test_shop():
    check(right)
    with pytest.raises(AssertionError, match="'order'"):
        check(wrong)
    with pytest.raises(InvalidArgument, match="Django instances"):
        check(wrong, lambda db: list(Sale.objects.all()))

class Tests(TransactionTestCase):
    def test_shop(self):
        test_shop()
"""

PYTEST = ["pytest", "test_shop.py::test_shop"]


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
@pytest.mark.parametrize(
    ("source", "command"),
    [
        pytest.param(SQLALCHEMY, ["unittest", "test_shop.Tests.test_shop"], id="unittest"),
        pytest.param(DJANGO, ["django", "test", "--settings=settings", "test_shop.Tests.test_shop"], id="django"),
        # Only the long tests have these plugins.
        pytest.param(SQLALCHEMY, [*PYTEST, "--asyncio-mode=strict"], id="pytest-asyncio", marks=pytest.mark.long),
        pytest.param(DJANGO, [*PYTEST, "--ds=settings"], id="pytest-django", marks=pytest.mark.long),
    ],
)
def test_a_right_handler_passes_and_a_wrong_one_fails(source, command, database, tmp_path, request):
    (tmp_path / "shop").mkdir()
    files = {"test_shop.py": source, "settings.py": SETTINGS, "shop/__init__.py": "", "shop/models.py": MODELS}
    for name, text in files.items():
        (tmp_path / name).write_text(text, "utf-8")
    variables = os.environ | {"DSN": request.getfixturevalue("dsn") if database == "postgres" else ""}
    done = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=tmp_path,
        env=variables,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
