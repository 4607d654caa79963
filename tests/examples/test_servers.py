"""Each row of the table of servers in docs/guides/blocking.md, with the real program."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.example_processes import running, serving, url_of
from trio_extreme import blocking

REFUSAL = "use gunicorn's sync or gthread workers, Celery's prefork, threads or solo pool"

MODULE = """
import os
import time

from trio_extreme import NewEvent, blocking

# By name, so that the parent has a worker thread for lookups when it forks.
conn = blocking.open_connection(os.environ["TRIO_EXTREME_URL"].replace("127.0.0.1", "localhost"))


def order():
    try:
        with blocking.fail_after(30):
            return str(conn.append("orders", NewEvent("OrderPlaced")).last)
    except RuntimeError as error:
        return str(error)


def application(environ, start_response):
    start_response("200 OK", [])
    return [order().encode()]


print("at import:", order(), flush=True)
# uWSGI must not fork while Trio's thread finishes that call.
time.sleep(0.1)
"""

CELERY = """
from celery import Celery

from shop import order

folders = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
app = Celery(broker="filesystem://", broker_transport_options=folders)


@app.task(name="place")
def place():
    print(order(), "and the task is done")


place.delay()
"""

FASTAPI = """
from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

from shop import order

app = FastAPI()
app.get("/", response_class=PlainTextResponse)(order)
"""

GUNICORN = "gunicorn shop --workers 2 --bind fd://{fd}"
UWSGI = "uwsgi --module shop --master --processes 2 --need-app --die-on-term --http-socket fd://{fd}"


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.fixture
def variables(tmp_path, event_store_server):
    (tmp_path / "queue").mkdir()
    for name, source in {"shop.py": MODULE, "tasks.py": CELERY, "web.py": FASTAPI}.items():
        (tmp_path / name).write_text(source)
    # By name, because its lookup takes a thread before the server forks.
    return {"TRIO_EXTREME_URL": url_of(event_store_server).replace("127.0.0.1", "localhost")}


def count_orders(variables):
    with blocking.open_connection(variables["TRIO_EXTREME_URL"]) as conn:
        return len(list(conn.read_stream("orders", missing_ok=True)))


@pytest.mark.parametrize(
    "command",
    [
        long(GUNICORN),
        long(f"{GUNICORN} --preload"),
        long(f"{GUNICORN} --worker-class gthread --threads 4"),
        long(f"{GUNICORN} --worker-class gthread --threads 4 --preload"),
        long(UWSGI),
        long(f"{UWSGI} --threads 4"),
        long(f"{UWSGI} --lazy-apps"),
        long(f"{UWSGI} --py-call-uwsgi-fork-hooks"),
        long(f"{UWSGI} --py-call-uwsgi-fork-hooks --threads 4"),
        long("uvicorn web:app --fd {fd}"),
    ],
)
def test_a_web_server_works(tmp_path, variables, command):
    with serving(tmp_path, variables, *command.split()) as (server, client), ThreadPoolExecutor(4) as threads:
        numbers = {int(response.text) for response in threads.map(client.get, ["/"] * 20)}
        assert (len(numbers), "at import: 0" in server.log, "Traceback" in server.log) == (20, True, False), server.log


@pytest.mark.parametrize(
    ("command", "orders"),
    [
        slow(f"{GUNICORN} --worker-class gevent --workers 1", 0),
        # The parent is not patched.
        long(f"{GUNICORN} --worker-class gevent --preload", 1),
        long(f"{UWSGI} --gevent 10 --gevent-monkey-patch", 1),
    ],
)
def test_a_web_server_with_greenlets_is_refused(tmp_path, variables, command, orders):
    with serving(tmp_path, variables, *command.split()) as (server, client):
        for _ in range(2):
            assert REFUSAL in client.get("/").text, server.log
    assert count_orders(variables) == orders


@pytest.mark.long
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "eventlet"])
def test_a_pool_of_celery_works_or_is_refused(tmp_path, variables, pool):
    is_refused = pool in ("gevent", "eventlet")
    with running(tmp_path, variables, "celery", "--app=tasks", "worker", "--pool", pool, "--concurrency=2") as celery:
        celery.until(lambda: "the task is done" in celery.log)
    assert (REFUSAL in celery.log) == is_refused, celery.log
    assert count_orders(variables) == (0 if is_refused else 2), celery.log
