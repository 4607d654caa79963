"""After a real Ctrl-C, the program ends, no thread or socket remains, and no unhandled event is acked or stored."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.bridge.sweep import PROGRAMS
from tests.sessions.steps import GRPC, TCP
from tests.support.systems import needs_signals

pytestmark = [pytest.mark.slow, needs_signals, pytest.mark.parametrize("api", ["aio", "blocking"])]


def sweep(api, version, program, stride):
    command = [sys.executable, "-m", "tests.bridge.sweep", api, version, program, str(stride)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), f"{done.stdout.splitlines()[-1:]}\n{done.stderr}"


def test_a_sample_of_the_steps(api):
    sweep(api, GRPC, "run_listeners", 37)


@pytest.mark.long
@pytest.mark.parametrize("program", PROGRAMS)
def test_every_step(api, program):
    sweep(api, TCP, program, 1)
