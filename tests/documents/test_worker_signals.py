"""Sends real signals to the worker that the page on replicas shows."""

import os
import re
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.documents.pages import ROOT, read_page
from tests.support.helpers import new_events
from tests.support.systems import needs_signals
from trio_extreme import blocking

pytestmark = [pytest.mark.slow, needs_signals]

INTERRUPTED_HANDLER = """
import signal, trio, trio.testing, worker

async def handle(event):
    signal.raise_signal(signal.{})
    await trio.testing.wait_all_tasks_blocked()
    print("finished", event.number)

worker.handle = handle
trio.run(worker.main)
"""


@contextmanager
def start(folder, url, *arguments):
    (source,) = re.findall(r"```python\n(import signal.*?)```", read_page("replicas"), re.DOTALL)
    (folder / "worker.py").write_text(source, "utf-8")
    environment = os.environ | {"TRIO_EXTREME_URL": url, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as worker:
        try:
            yield worker
        finally:
            worker.kill()


@pytest.mark.parametrize("event_store_options", [{"version": "4.1.1"}, {"version": "26.1"}])
def test_the_running_handler_finishes_and_its_event_is_not_repeated(event_store_server, tmp_path):
    url = event_store_server.connection_string
    with blocking.open_connection(url) as conn:
        conn.append("orders", new_events(3))
    for number, name in enumerate(["SIGTERM", "SIGINT"]):
        with start(tmp_path, url, "-c", INTERRUPTED_HANDLER.format(name)) as worker:
            output, _ = worker.communicate(timeout=50)
        assert (worker.returncode, output) == (0, f"finished {number}\n")


def test_a_worker_that_is_still_connecting_stops(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(50)
        url = f"eventstore://127.0.0.1:{silent.getsockname()[1]}"
        with start(tmp_path, url, "worker.py") as worker, silent.accept()[0]:
            worker.terminate()
            assert worker.wait(50) == 0
