"""Runs replicas in their own processes, and injects faults into them and their database."""

import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
import trio

from tests.sessions.steps import TCP
from tests.support.hosted_databases import Hosted
from tests.support.listening import listen
from tests.support.read_models import TIMEOUT
from tests.support.reaper import tie_to_this_process
from trio_extreme.embedded import open_node

ROOT = Path(__file__).parents[2]
in_thread = trio.to_thread.run_sync


class Program:
    """A module of Python in a process, with the methods of `Postgres`."""

    def __init__(self, *arguments, log=None):
        self._log = log
        self._command = [sys.executable, "-m", *map(str, arguments)]
        self.start()

    def start(self):
        self.process = subprocess.Popen(self._command, cwd=ROOT, stdout=subprocess.PIPE, stderr=self._log)
        tie_to_this_process(self.process)

    async def started(self):
        """Return its first line."""
        with trio.fail_after(TIMEOUT):
            line = await in_thread(self.process.stdout.readline, abandon_on_cancel=True)
        assert line, "it has ended"
        return line

    def kill(self):
        self._end(signal.SIGKILL)

    def stop(self):
        self._end(signal.SIGTERM)

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def is_frozen(self):
        return Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"

    def _end(self, number):
        self.process.send_signal(number)
        self.process.wait(TIMEOUT)
        self.process.stdout.close()


@pytest.fixture
def start():
    """A function that starts a program, which is killed after the test."""
    with ExitStack() as stack:

        def start_program(*arguments, **options):
            program = Program(*arguments, **options)
            stack.callback(program.kill)
            return program

        yield start_program


@pytest.fixture
async def node():
    async with open_node(version=TCP) as opened:
        yield opened


def url_of(port, version=TCP):
    address = f"admin:changeit@127.0.0.1:{port}"
    return f"eventstore://{address}" if version == TCP else f"kurrentdb://{address}?tls=false"


class Table:
    """Ordinary work on the read model, by other sessions."""

    def __init__(self, conn, model, random):
        self._script = listen(conn, model.insert, checkpoints=model.store(setup=""))
        self._model = model
        self._random = random

    async def lock(self):
        with psycopg.connect(self._model.dsn) as other:
            await in_thread(other.execute, "LOCK seen")
            # Longer than the replicas' lock_timeout.
            await trio.sleep(self._random.uniform(0.5, 1.5))

    async def add_column(self):
        await in_thread(self._model.query, f"ALTER TABLE seen ADD COLUMN c{self._random.getrandbits(64)} TEXT")

    async def rebuild(self):
        await self._script.rebuild(self._model.clear)


async def suffer(victim, fault, random):
    if isinstance(victim, Table | Hosted):
        await getattr(victim, fault)()
        return
    await in_thread(getattr(victim, fault))
    # A freeze is shorter or longer than the replicas' timeout.
    await trio.sleep(random.uniform(0, 4 if fault == "freeze" else 0.5))
    await in_thread(victim.thaw if fault == "freeze" else victim.start)
