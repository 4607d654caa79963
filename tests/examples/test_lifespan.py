"""`aio.lifespan` under each server of docs/reference/lifespan.md, with the real program."""

import os
import re
import signal
import socket
import time
from contextlib import ExitStack

import pytest

from tests.support.example_processes import TIMEOUT, serving, url_of
from tests.support.systems import refusing_port
from trio_extreme import NewEvent, blocking

APP = """
import asyncio
import os
from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route
from trio_extreme import MemoryCheckpoints, PostgresCheckpoints, Settings, aio

conn = aio.open_connection(Settings.from_url(os.environ["TRIO_EXTREME_URL"], opening_timeout=3600))


def say(word):
    os.write(1, f"<{word} {os.getpid()}>\\n".encode())


async def handle(event, db=None):
    # Only one worker fails.
    if os.path.exists(f"fail-{os.getpid()}"):
        raise LookupError(event.type)


@asynccontextmanager
async def open_pool():
    is_slow = os.path.exists("slow")
    say("opened")
    try:
        await asyncio.sleep(3600 * is_slow)
        yield
    finally:
        await asyncio.sleep(0.01)
        say("closed")


@aio.lifespan
async def lifespan(app):
    store = PostgresCheckpoints(os.environ["STORE"], timeout=3600) if "STORE" in os.environ else MemoryCheckpoints()
    listeners = [aio.Listener(conn, "orders", handle, checkpoints=store, name=f"n{number}") for number in range(20)]
    async with open_pool(), conn, aio.run_listeners(*listeners, grace=3600) as app.state.running:
        if os.path.exists("broken"):
            raise ZeroDivisionError
        say("started")
        yield


app = Starlette(routes=[Route("/", lambda request: JSONResponse(app.state.running.is_ready))], lifespan=lifespan)
"""

GUNICORN = "gunicorn web:app --bind fd://{fd} --workers 2 --worker-class"
COMMANDS = {
    "uvicorn": "uvicorn web:app --fd {fd}",
    "uvicorn-workers": "uvicorn web:app --fd {fd} --workers 2",
    "gunicorn": f"{GUNICORN} uvicorn.workers.UvicornWorker",
    "gunicorn-asgi": f"{GUNICORN} asgi --asgi-lifespan on",
    "hypercorn": "hypercorn web:app --bind fd://{fd}",
    "hypercorn-workers": "hypercorn web:app --bind fd://{fd} --workers 2",
    "hypercorn-alone": "hypercorn web:app --bind fd://{fd} --workers 0",
}
REPLACING = ["uvicorn-workers", "gunicorn", "gunicorn-asgi"]
"""The servers that replace a worker whose listener has failed."""


def each_server(names, *, slow=()):
    marked = [pytest.param(name, marks=pytest.mark.slow if name in slow else pytest.mark.long) for name in names]
    return pytest.mark.parametrize("name", marked)


class Service:
    def __init__(self, server, client, workers):
        self.server = server
        self.client = client
        self.workers = workers

    def pids(self, word):
        """Return the processes that have said a word."""
        return [int(pid) for pid in re.findall(rf"<{word} (\d+)>", self.server.log)]

    def until_said(self, word, *, more=0):
        """Wait until each worker, and `more` later ones, have said a word."""
        self.server.until(lambda: len(self.pids(word)) >= self.workers + more)
        return self.pids(word)

    def wait(self):
        self.server.until(lambda: self.server.process.poll() is not None)
        return self.server.process.returncode

    def assert_all_is_closed(self):
        assert sorted(self.pids("closed")) == sorted(self.pids("opened")), self.server.log


@pytest.fixture
def start(name, tmp_path):
    def start_service(url, **variables):
        command = COMMANDS[name]
        # The folder is for gunicorn's control socket.
        variables |= {"TRIO_EXTREME_URL": url, "XDG_RUNTIME_DIR": str(tmp_path)}
        server, client = stack.enter_context(serving(tmp_path, variables, *command.split()))
        return Service(server, client, 2 if "--workers 2" in command else 1)

    (tmp_path / "web.py").write_text(APP, "utf-8")
    with ExitStack() as stack:
        yield start_service


@pytest.fixture
def unreachable():
    """The address of an event store that is down."""
    with refusing_port() as port:
        yield f"esdb://127.0.0.1:{port}?tls=false"


def fail_listener(worker, folder, event_store_server):
    (folder / f"fail-{worker}").touch()
    with blocking.open_connection(event_store_server.settings) as conn:
        conn.append("orders", NewEvent("Placed"))


@each_server(COMMANDS)
def test_a_healthy_service_serves_and_stops_quietly(start, event_store_server):
    service = start(url_of(event_store_server))
    service.until_said("started")
    assert service.client.get("/").json() is True
    assert service.server.terminate() in (0, -signal.SIGTERM)
    service.assert_all_is_closed()
    assert not re.search("Traceback|the lifespan has|the start-up", service.server.log), service.server.log


@pytest.mark.parametrize("event_store_options", [{}, {"version": "22.10"}], ids=["gRPC", "TCP"])
@each_server(["uvicorn", "hypercorn", "hypercorn-alone"])
def test_a_failed_listener_is_logged_and_stops_the_server(start, tmp_path, event_store_server):
    service = start(url_of(event_store_server))
    (worker,) = service.until_said("started")
    assert service.client.get("/").json() is True
    fail_listener(worker, tmp_path, event_store_server)
    service.wait()
    service.assert_all_is_closed()
    assert re.search(r"the lifespan has failed with LookupError.*in handle\n", service.server.log, re.DOTALL)


@each_server(["hypercorn-workers"], slow=["hypercorn-workers"])
def test_a_failed_listener_stops_all_workers_of_hypercorn_despite_an_open_connection(
    start, tmp_path, event_store_server
):
    service = start(url_of(event_store_server))
    worker, _ = service.until_said("started")
    with socket.create_connection(("127.0.0.1", service.client.base_url.port)):
        assert service.client.get("/").json() is True
        fail_listener(worker, tmp_path, event_store_server)
        service.wait()
    assert worker in service.pids("closed")
    assert "the lifespan has failed with LookupError; the worker exits" in service.server.log


@each_server(REPLACING)
def test_a_worker_with_a_failed_listener_is_replaced(start, tmp_path, event_store_server):
    service = start(url_of(event_store_server))
    worker, _ = service.until_said("started")
    fail_listener(worker, tmp_path, event_store_server)
    service.until_said("started", more=1)
    assert service.pids("closed") == [worker]
    assert [service.client.get("/").json() for _ in range(10)] == [True] * 10
    assert re.search(r"the lifespan has failed with LookupError.*in handle\n", service.server.log, re.DOTALL)


@each_server(["uvicorn", *REPLACING, "hypercorn-alone"], slow=["uvicorn"])
def test_sigterm_ends_the_start_up_while_the_event_store_is_down(start, unreachable):
    service = start(unreachable)
    service.until_said("opened")
    assert service.server.terminate() == 0, service.server.log
    service.assert_all_is_closed()
    assert service.server.log.count("SIGTERM has ended the start-up, so the process exits") == service.workers
    assert not re.search("startup failed|failed to (boot|start)", service.server.log), service.server.log


@each_server(COMMANDS)
def test_ctrl_c_ends_the_start_up_while_the_event_store_is_down(start, unreachable):
    service = start(unreachable)
    service.until_said("opened")
    # A terminal signals the whole process group.
    os.killpg(service.server.process.pid, signal.SIGINT)
    assert service.wait() == 0, service.server.log
    service.assert_all_is_closed()


@each_server(["uvicorn"])
def test_sigterm_ends_the_start_up_while_the_database_is_silent(start, event_store_server):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(TIMEOUT)
        service = start(url_of(event_store_server), STORE=f"postgresql://shop@127.0.0.1:{silent.getsockname()[1]}/shop")
        with silent.accept()[0]:
            assert service.server.terminate() == 0, service.server.log
    service.assert_all_is_closed()


@each_server([*REPLACING, "hypercorn-workers"], slow=["gunicorn"])
def test_a_worker_that_is_stopped_while_it_starts_does_not_end_the_others(start, tmp_path, event_store_server):
    (tmp_path / "slow").touch()
    service = start(url_of(event_store_server))
    stopped, other = service.until_said("opened")
    (tmp_path / "slow").unlink()
    os.kill(stopped, signal.SIGTERM)
    service.server.until(lambda: service.pids("started"))
    assert service.client.get("/").json() is True
    assert service.pids("closed") == [stopped]
    os.kill(other, 0)


@each_server(["gunicorn", "gunicorn-asgi"])
def test_a_reload_during_a_slow_start_up_does_not_end_the_server(start, tmp_path, event_store_server):
    (tmp_path / "slow").touch()
    service = start(url_of(event_store_server))
    stopped = service.until_said("opened")
    (tmp_path / "slow").unlink()
    service.server.process.send_signal(signal.SIGHUP)
    service.until_said("started")
    assert sorted(service.until_said("closed")) == sorted(stopped)
    assert service.client.get("/").json() is True


@each_server(["hypercorn"])
def test_hypercorn_does_not_pass_sigterm_to_a_starting_worker(start, unreachable):
    """The reference states this limit."""
    service = start(unreachable)
    (worker,) = service.until_said("opened")
    service.server.process.terminate()
    time.sleep(1)  # Another process has no mock clock.
    assert service.pids("closed") == []
    os.kill(worker, signal.SIGTERM)
    assert service.wait() == 0
    service.assert_all_is_closed()


@each_server(["uvicorn", "gunicorn", "gunicorn-asgi", "hypercorn", "hypercorn-alone"])
def test_a_start_up_that_fails_still_ends_the_server(start, tmp_path, event_store_server):
    (tmp_path / "broken").touch()
    service = start(url_of(event_store_server))
    service.wait()
    assert "ZeroDivisionError" in service.server.log
    assert "the lifespan has" not in service.server.log
