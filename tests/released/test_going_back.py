"""Follows the upgrade steps for going back to 0.15 and 0.14, which then continue from today's checkpoints."""

import json
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

import trio_extreme
from tests.released.programs import ROOT, extract
from tests.support.mariadb import mariadb, mariadb_server
from tests.support.postgres import dsn, postgres, query
from tests.support.read_models import SqliteModel
from tests.support.upgrade_steps import code_in_step
from trio_extreme import NewEvent, blocking
from trio_extreme.testing import serve_event_store

__all__ = ["dsn", "mariadb", "mariadb_server", "postgres"]

pytestmark = pytest.mark.slow

PROGRAM = """
import json, sys
import trio_extreme
from trio_extreme import ALL, Filter, blocking

url, kind, place = sys.argv[1:]
if kind == "SqlAlchemyCheckpoints":
    from sqlalchemy import create_engine
    from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
    engine = create_engine(place)
    # In 0.15, concurrent first logins can fail, because SQLAlchemy does not know the server's version yet.
    engine.connect().close()
    store = SqlAlchemyCheckpoints(engine)
else:
    store = getattr(trio_extreme, kind)(place)
sources = [("a;b=c", None), ("links", None), (ALL, None), (ALL, Filter.by_stream("a;"))]
handled = [[] for _ in sources]

def listener(index, stream, filter):
    def handle(event, *_):
        if event.type == "Placed":
            handled[index].append(event.number)
    return blocking.Listener(conn, stream, handle, checkpoints=store, name=str(index), filter=filter)

with blocking.open_connection(url) as conn:
    with blocking.run_listeners(*(listener(index, *source) for index, source in enumerate(sources))) as running:
        running.settle()
print(json.dumps(handled))
"""


@pytest.fixture(scope="module", params=["0.14.0", "0.15.0"])
def release(request):
    return request.param


@pytest.fixture(scope="module")
def old_package(release, tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    extract(release, ["trio_extreme"], folder)
    return folder


def remove_records(kind, place):
    step = code_in_step("You go back to 0.15")
    if kind == "SqliteCheckpoints":
        SqliteModel(place).query(*[code for code in step if "instr" in code])
    elif kind == "PostgresCheckpoints":
        query(place, *[code for code in step if "split_part" in code])


def remove_ids(kind, place):
    step = code_in_step("You go back to 0.14")
    if kind == "FileCheckpoints":
        (command,) = [code for code in step if code.startswith("sed")]
        subprocess.run(command, shell=True, cwd=Path(place).parent, check=True)  # noqa: S602 - our own manual
    elif kind == "SqliteCheckpoints":
        SqliteModel(place).query(*[code for code in step if "GLOB" in code])
    else:
        query(place, *[code for code in step if "regexp_replace" in code])


def load_texts(kind, place):
    async def load():
        store = getattr(trio_extreme, kind)(place)
        return [await store.load(str(index)) for index in range(4)]

    return trio.run(load)


@contextmanager
def serving(kind, place):
    """Yield a function that appends an order, and checks that the listeners of a package handle only that one."""

    def place_order_and_run(package, number):
        conn.append("a;b=c", NewEvent("Placed"))
        conn.append("links", NewEvent("$>", b"%d@a;b=c" % number, b'{"$v":"12:-1:1:4"}'))
        command = [sys.executable, "-c", PROGRAM, url, kind, place]
        result = subprocess.run(command, cwd=package, capture_output=True, check=False)
        assert json.loads(result.stdout or "null") == [[number]] * 4, result.stderr

    with serve_event_store(version="26.1") as server, blocking.open_connection(server.settings) as conn:
        url = f"esdb://admin:changeit@127.0.0.1:{server.settings.port}?tls=false"
        yield place_order_and_run


@pytest.mark.parametrize(
    "kind", ["FileCheckpoints", "SqliteCheckpoints", pytest.param("PostgresCheckpoints", marks=pytest.mark.postgres)]
)
def test_each_release_continues_where_the_other_has_stopped(kind, release, old_package, tmp_path, request):
    place = request.getfixturevalue("dsn") if kind == "PostgresCheckpoints" else str(tmp_path / "checkpoints.json")
    with serving(kind, place) as place_order_and_run:
        place_order_and_run(old_package, 0)
        mark = load_texts(kind, place)[3][-9:]
        place_order_and_run(ROOT, 1)
        assert all(text.count("-") >= 4 for text in load_texts(kind, place))
        assert (";format=5" in load_texts(kind, place)[3]) == (kind != "FileCheckpoints")
        for _ in range(2):
            remove_records(kind, place)
        if release == "0.14.0":
            for _ in range(2):
                remove_ids(kind, place)
            texts = load_texts(kind, place)
            assert (texts[:2], texts[3].partition("@")[2]) == (["1@a;b=c", "1@links"], f"$all{mark}")
        place_order_and_run(old_package, 2)


@pytest.mark.postgres
def test_0_15_continues_in_mariadb(mariadb, tmp_path):
    extract("0.15.0", ["trio_extreme"], tmp_path)
    with serving("SqlAlchemyCheckpoints", mariadb.url.replace("://", "+pymysql://")) as place_order_and_run:
        place_order_and_run(tmp_path, 0)
        place_order_and_run(ROOT, 1)
        assert mariadb.query("SELECT name FROM trio_extreme_checkpoints WHERE instr(checkpoint, ';format=5')")
        for _ in range(2):
            mariadb.query(*[code for code in code_in_step("You go back to 0.15") if "instr" in code])
        place_order_and_run(tmp_path, 2)
