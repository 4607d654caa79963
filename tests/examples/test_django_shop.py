"""examples/django_shop under Django's commands, gunicorn and Celery."""

import json
import sqlite3
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.celery_workers import KEEP_REPLACEMENTS
from tests.support.checkpoint_texts import without_id
from tests.support.example_processes import TIMEOUT, running, serving, url_of
from tests.support.postgres import dsn, postgres, query
from trio_extreme import NewEvent, blocking

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.slow

SALES = "SELECT item, many FROM django_shop_sales"
CHECKPOINTS = "SELECT checkpoint FROM trio_extreme_checkpoints"

GUNICORN_HOOKS = """
import os

def when_ready(server):
    from examples.django_shop.events import conn
    conn.ping()

def post_request(worker, request):
    print("answered by", os.getpid(), flush=True)

def on_exit(server):
    from examples.django_shop.events import conn
    conn.ping()
    print("the parent has reconnected", conn.statistics().reconnects, "times", flush=True)
"""
"""The parent uses the connection before it forks, and after its workers have ended."""

CELERY_APP = """
from celery import Celery
from examples.django_shop.events import conn
from examples.django_shop.tasks import ship

folders = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
app = Celery(broker="filesystem://", broker_transport_options=folders)
for number in range(6):
    ship.delay(number)
conn.ping()
"""
"""The parent fills a queue in a folder, and uses the connection before it forks."""

SLOW_CELERY_APP = """
import time
from celery import Celery
from examples.django_shop.events import conn
from examples.django_shop.tasks import ship
from trio_extreme import NewEvent

folders = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
app = Celery(broker="filesystem://", broker_transport_options=folders)

@app.task
def pack_and_ship():
    conn.append("parcels", NewEvent("PackingStarted"))
    number = conn.last_number("parcels")
    if number == 1:
        # Celery takes up to three seconds to notice a shutdown and end its supervisor thread. No task can observe that.
        time.sleep(5)
    ship(number)

pack_and_ship.delay()
pack_and_ship.delay()
"""
"""The second task is still running when the pool closes."""

ORDER_DURING_OUTAGE = """
from dataclasses import replace
from django.conf import settings
from django.test import Client
from trio_extreme.testing import serve_event_store

with serve_event_store() as server:
    settings.EVENT_STORE = replace(server.settings, operation_timeout=2)
    client = Client(SERVER_NAME="localhost")
    client.post("/orders", {"item": "tea"})
    server.call(lambda node: node.faults.pause())
    assert client.post("/orders", {"item": "tea"}).status_code == 503
"""
"""The second append raises `OutcomeUnknown`, which is not a `TimeoutError`."""


@pytest.fixture
def variables(event_store_server):
    return {"TRIO_EXTREME_URL": url_of(event_store_server), "DJANGO_SETTINGS_MODULE": "examples.django_shop.settings"}


@pytest.fixture
def django(tmp_path, variables):
    return partial(running, tmp_path, variables, "django")


@pytest.fixture
def conn(event_store_server):
    with blocking.open_connection(event_store_server.settings) as opened:
        yield opened


def migrate(django):
    with django("migrate", "--run-syncdb") as command:
        assert command.process.wait(TIMEOUT) == 0, command.log


def order(conn, *items):
    conn.append("orders", [NewEvent.json("OrderPlaced", {"item": item}) for item in items])


@pytest.mark.parametrize("event_store_options", [{}, {"version": "22.10"}], ids=["gRPC", "TCP"])
def test_forked_workers_take_orders_and_the_command_counts_them(tmp_path, variables, django):
    def post(item):
        return client.post("/orders", data={"item": item})

    migrate(django)
    (tmp_path / "gunicorn.conf.py").write_text(GUNICORN_HOOKS)
    options = ["--preload", "--workers", "2", "--max-requests", "10", "--bind", "fd://{fd}"]
    with (
        django("count_sales") as command,
        serving(tmp_path, variables, "gunicorn", *options, "django.core.wsgi:get_wsgi_application()") as (web, client),
    ):
        with ThreadPoolExecutor(4) as threads:
            numbers = [response.json()["number"] for response in threads.map(post, ["tea", "tea", "milk"] * 8)]
        assert sorted(numbers) == list(range(24))
        assert [post(item).status_code for item in ("", "\0", "t" * 101)] == [400] * 3
        command.until(lambda: client.get("/sales").json() == {"tea": 16, "milk": 8})
        assert (command.terminate(), command.log) == (0, "")
        assert web.terminate() == 0
    assert len({line for line in web.log.splitlines() if line.startswith("answered by")}) >= 3
    assert "the parent has reconnected 0 times" in web.log
    assert "Traceback" not in web.log


def test_a_transient_error_gets_status_503(django):
    with django("shell", "-c", ORDER_DURING_OUTAGE) as command:
        assert command.process.wait(TIMEOUT) == 0, command.log


def test_an_error_of_the_handler_makes_a_dead_letter(tmp_path, django, conn):
    migrate(django)
    conn.append("orders", NewEvent.json("OrderPlaced", {}))
    with django("count_sales") as command:
        command.until(lambda: "made a dead letter of" in command.log)
        assert command.terminate() == 0
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        assert db.execute("SELECT error FROM trio_extreme_dead_letters").fetchall() == [("KeyError",)]


def test_an_error_of_the_listener_ends_the_command(tmp_path, django, conn):
    migrate(django)
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as db:
        db.execute("INSERT INTO trio_extreme_checkpoints VALUES ('sales', 'nonsense')")
    with django("count_sales") as command:
        assert command.process.wait(TIMEOUT) == 1
    assert "is damaged" in command.log


@pytest.mark.postgres
def test_two_commands_count_each_order_once_through_lost_connections_and_a_kill(tmp_path, variables, django, conn, dsn):
    def order_and_wait():
        for _ in range(20):
            order(conn, "tea", "milk")
            ordered.update(["tea", "milk"])
        second.until(lambda: without_id(query(dsn, CHECKPOINTS)) == [(f"{ordered.total() - 1}@orders",)])

    options = conninfo_to_dict(dsn)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings = f"from examples.django_shop.settings import *\nDATABASES = {json.dumps({'default': database})}"
    (tmp_path / "with_postgres.py").write_text(settings)
    variables["DJANGO_SETTINGS_MODULE"] = "with_postgres"
    migrate(django)
    ordered = Counter()
    others = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
    with django("count_sales") as first, django("count_sales") as second:
        # Each has one for its listener, and one for its status.
        first.until(lambda: len(query(dsn, f"SELECT pid {others}")) == 4)
        first.until(lambda: query(dsn, "SELECT to_regclass('trio_extreme_checkpoints')") != [(None,)])
        order_and_wait()
        query(dsn, f"SELECT pg_terminate_backend(pid, 10000) {others}")
        order_and_wait()
        assert first.process.poll() is None, first.log
        first.process.kill()
        order_and_wait()
        assert second.terminate() == 0
    assert dict(query(dsn, SALES)) == ordered


def test_celerys_forked_workers_append(tmp_path, variables, conn):
    (tmp_path / "queue").mkdir()
    (tmp_path / "shop.py").write_text(KEEP_REPLACEMENTS + CELERY_APP)
    options = ["--pool=prefork", "--concurrency=2", "--max-tasks-per-child=2", "--prefetch-multiplier=0"]
    with running(tmp_path, variables, "celery", "--app=shop", "worker", *options) as celery:
        celery.until(lambda: conn.last_number("shipments") == 5)
        assert celery.terminate() == 0
    assert sorted(event.json()["number"] for event in conn.read_stream("shipments")) == list(range(6))
    assert "Traceback" not in celery.log


@pytest.mark.parametrize(
    ("preamble", "options"),
    [("", []), (KEEP_REPLACEMENTS, ["--max-tasks-per-child=1"])],
    ids=["as the manual advises", "in a replaced worker"],
)
def test_a_celery_task_appends_during_a_warm_shutdown(tmp_path, variables, conn, preamble, options):
    (tmp_path / "queue").mkdir()
    (tmp_path / "shop.py").write_text(preamble + SLOW_CELERY_APP)
    pool = ["--pool=prefork", "--concurrency=1", "--prefetch-multiplier=0"]
    with running(tmp_path, variables, "celery", "--app=shop", "worker", *pool, *options) as celery:
        celery.until(lambda: conn.last_number("parcels") == 1)
        assert celery.terminate() == 0
    assert [event.json()["number"] for event in conn.read_stream("shipments")] == [0, 1]
    assert "Traceback" not in celery.log
