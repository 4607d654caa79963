"""Runs a framework's own program on an example. The packages are in the groups `frameworks` and `long`."""

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

import httpx

from tests.support.reaper import tie_to_this_process
from tests.support.systems import needs_signals, require

ROOT = Path(__file__).parents[2]
TIMEOUT = 60


class Program:
    """A process, and what it and its workers have written."""

    def __init__(self, process, log):
        self.process, self._log = process, log

    @property
    def log(self):
        return self._log.read_text()

    def until(self, condition):
        """Wait until a function returns something true, and return that."""
        deadline = time.monotonic() + TIMEOUT
        while not (result := condition()):
            assert self.process.poll() is None, self.log
            assert time.monotonic() < deadline, self.log
            time.sleep(0.01)  # Another process has no mock clock.
        return result

    def terminate(self):
        self.process.terminate()
        try:
            return self.process.wait(TIMEOUT)
        except subprocess.TimeoutExpired as error:
            # `faulthandler` writes each process's stacks to the log. Celery's workers have their own use for SIGABRT.
            os.killpg(self.process.pid, signal.SIGBUS)
            time.sleep(1)  # The workers are not children of this process, so it cannot wait for them.
            error.add_note(self.log)
            raise


@contextmanager
def running(folder, variables, *arguments, **options):
    """Run `python -m`, or uWSGI, in a folder. At the end, the process is killed with its workers."""
    require(needs_signals)
    environment = os.environ | variables | {"PYTHONPATH": str(ROOT), "PYTHONFAULTHANDLER": "1"}
    command = [sys.executable, "-m", *arguments]
    if arguments[0] == "uwsgi":
        command = [Path(sys.executable).with_name("uwsgi"), "--virtualenv", sys.prefix, *arguments[1:]]
    with NamedTemporaryFile("a", dir=folder, suffix=".log", delete=False) as log:
        options |= {"cwd": folder, "env": environment, "stdout": log, "stderr": log, "start_new_session": True}
        process = subprocess.Popen(command, **options)
        tie_to_this_process(process)
    with process:
        try:
            yield Program(process, Path(log.name))
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def serving(folder, variables, *arguments):
    """Run a web server that inherits its socket, whose number replaces `{fd}`. Yield it, and a client for it."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        fd, url = listening.fileno(), f"http://127.0.0.1:{listening.getsockname()[1]}"
        variables = {name: value.replace("{fd}", str(fd)) for name, value in variables.items()}
        # A connection for each request, so that all workers get some.
        limits = httpx.Limits(max_keepalive_connections=0)
        with (
            running(folder, variables, *(each.format(fd=fd) for each in arguments), pass_fds=[fd]) as server,
            httpx.Client(base_url=url, timeout=TIMEOUT, limits=limits, trust_env=False) as client,
        ):
            listening.close()
            yield server, client


def url_of(server):
    """Return the address of an `EventStoreServer`: for TCP if it speaks that."""
    port = server.call(lambda node: node.port)
    return f"eventstore://admin:changeit@127.0.0.1:{port}" if port else server.connection_string
