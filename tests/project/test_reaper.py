"""A test run that times out leaves no server and no replica behind."""

import json
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.systems import needs_proc

# A timeout ends pytest with `_exit`, as this program does.
ABRUPT = """
import os, sys
from pathlib import Path
from tests.support.replica_processes import Program
from tests.support.postgres import Postgres, children_of

server = Postgres(Path(sys.argv[1]))
server.initialise()
server.start()
server.freeze()
replica = Program("trio_extreme", "serve", "--port", 0, "--http-port", 0, log=open(os.devnull, "w"))
print([server._process.pid, *children_of(server._process.pid), replica.process.pid], flush=True)
os._exit(1)
"""


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@needs_proc
@pytest.mark.postgres
def test_a_frozen_server_and_a_replica_end_with_the_run():
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-c", ABRUPT, folder]
        pids = json.loads(
            subprocess.run(command, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, check=False).stdout
        )
        assert len(pids) > 3
        deadline = time.monotonic() + 30
        while running := list(filter(is_running, pids)):
            assert time.monotonic() < deadline, running
            time.sleep(0.05)
