"""The `db` of SQLAlchemy and Django is the framework's own. The store guards the templates that the framework takes."""

import traceback

import pytest
from psycopg import sql
from sqlalchemy import tstring

from tests.support.bridge_apis import AIO, BLOCKING
from tests.support.driver_fixtures import PARK, settings, shop, start
from tests.support.drivers import ALCHEMY, Alchemy, Django, each_driver, replicas
from tests.support.helpers import new_events
from tests.support.read_models import SETUP, SqliteModel
from trio_extreme import InvalidArgument, blocking

__all__ = ["settings", "shop", "start"]

pytestmark = pytest.mark.slow

EMAIL = "ana@example.com"


@pytest.mark.postgres
@each_driver(ALCHEMY)
def test_a_tstring_of_sqlalchemy_runs_but_cannot_commit(driver, start, shop):
    async def handle(event, db):
        await driver.face.do(db.execute(tstring(t"INSERT INTO seen VALUES ({event.number})")))
        method, template = calls[event.number]
        await driver.face.do(getattr(db, method)(tstring(template)))

    calls = [("execute", t"COMMIT"), ("scalar", t" {tstring(t'END')}"), ("scalar", t"SELECT {'COMMIT'}")]
    shop.append(len(calls))
    start(handle, on_error=PARK).until_at(2)
    assert (shop.rows(), shop.parked()) == ([2], [0, 1])


@pytest.mark.postgres
@each_driver(["django"])
def test_a_template_of_psycopg_runs_in_django_but_cannot_commit(driver, start, shop):
    async def handle(event, db):
        await driver.execute(db, t"INSERT INTO {'seen':i} VALUES ({event.number})")
        await driver.execute(db, templates[event.number])

    templates = [t"COMMIT", t"{t'END':q}", t"{sql.SQL('COMMIT'):q}", t"COPY {'seen':i} TO STDOUT", t"SELECT {'COMMIT'}"]
    shop.append(len(templates))
    start(handle, on_error=PARK).until_at(4)
    assert (shop.rows(), shop.parked()) == ([4], [0, 1, 2, 3])


@pytest.mark.parametrize(
    ("driver", "method", "remedy"),
    [
        *((Alchemy(AIO, "aiosqlite"), name, "pass sqlalchemy.tstring(") for name in ("execute", "scalar", "stream")),
        *((Alchemy(BLOCKING, "pysqlite"), name, "pass sqlalchemy.tstring(") for name in ("execute", "scalars")),
        (Django(), "cursor", "use a str with %s"),
    ],
)
def test_a_template_that_the_framework_cannot_take_is_rejected_without_its_values(
    driver, method, remedy, settings, path
):
    async def handle(event, db):
        template = t"SELECT {EMAIL}"
        await (driver.execute(db, template) if method == "cursor" else driver.face.do(getattr(db, method)(template)))

    SqliteModel(path).query(SETUP)
    with blocking.open_connection(settings) as conn, replicas(driver, settings, f"sqlite:///{path}") as start_replica:
        conn.append("people", new_events(1))
        error = start_replica(handle).until_failed()
    assert isinstance(error, InvalidArgument)
    assert remedy in str(error)
    assert EMAIL not in "".join(traceback.format_exception(error))
