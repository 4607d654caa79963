"""Sends real signals to the workers that the page on workers shows."""

import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.helpers import new_events
from tests.support.pages import ROOT, read_page
from tests.support.systems import needs_signals
from trio_extreme import blocking

pytestmark = [pytest.mark.slow, needs_signals]

# By the text that marks a worker: a program that runs it with a handler, which is under way when the signal arrives.
INTERRUPTED_HANDLERS = {
    "trio.run": """
import signal, trio, trio.testing, worker

async def handle(event):
    signal.raise_signal(signal.{})
    await trio.testing.wait_all_tasks_blocked()
    print("finished", event.number)

worker.handle = handle
trio.run(worker.main)
""",
    "asyncio.run": """
import asyncio, signal, worker

async def handle(event):
    signal.raise_signal(signal.{})
    await asyncio.sleep(1)  # The shutdown must begin while the handler runs.
    print("finished", event.number)

worker.handle = handle
asyncio.run(worker.main())
""",
    "blocking.open": """
import signal, threading, time, worker

def handle(event):
    signal.pthread_kill(threading.main_thread().ident, signal.{})
    time.sleep(1)  # The shutdown must begin while the handler runs.
    print("finished", event.number)

worker.handle = handle
worker.main()
""",
}
each_api = pytest.mark.parametrize("api", INTERRUPTED_HANDLERS)


@contextmanager
def start(api, folder, url, *arguments):
    blocks = re.findall(r"```py(?:thon)?\n(.*?)```", read_page("workers"), re.DOTALL)
    (source,) = [block for block in blocks if api in block]
    (folder / "worker.py").write_text(source, "utf-8")
    environment = os.environ | {"TRIO_EXTREME_URL": url, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as worker:
        try:
            yield worker
        finally:
            worker.kill()


@each_api
@pytest.mark.parametrize("event_store_options", [{"version": "4.1.1"}, {"version": "26.1"}])
def test_the_running_handler_finishes_and_its_event_is_not_repeated(api, event_store_server, tmp_path):
    url = event_store_server.connection_string
    with blocking.open_connection(url) as conn:
        conn.append("orders", new_events(3))
    for number, name in enumerate(["SIGTERM", "SIGINT"]):
        with start(api, tmp_path, url, "-c", INTERRUPTED_HANDLERS[api].format(name)) as worker:
            output, _ = worker.communicate(timeout=50)
        assert (worker.returncode, output) == (0, f"finished {number}\n")


@each_api
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_worker_that_is_still_connecting_stops(api, number, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(50)
        url = f"eventstore://127.0.0.1:{silent.getsockname()[1]}"
        with start(api, tmp_path, url, "worker.py") as worker, silent.accept()[0]:
            worker.send_signal(number)
            assert worker.wait(50) == 0
