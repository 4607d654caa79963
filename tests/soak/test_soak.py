"""A short soak. It checks correctness, which does not depend on the machine's speed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MINUTES = 0.2
"""The duration of the faults."""


@pytest.mark.long
def test_nothing_is_lost_doubled_out_of_order_or_leaked():
    # In a process of its own, so that tasks, descriptors and memory are only the client's.
    command = [sys.executable, "-m", "tests.soak", f"--minutes={MINUTES}", "--seed=1", "--json"]

    ran = subprocess.run(command, cwd=ROOT, check=False, stdout=subprocess.PIPE)

    # Problems are on standard error, with their times.
    outcome = json.loads(ran.stdout)
    wrong = {name: count for name, count in outcome["verdict"].items() if name not in ("written", "delivered")}
    assert wrong == {"lost": 0, "doubled": 0, "out_of_order": 0, "strange": 0}
    assert (outcome["leaked_tasks"], outcome["leaked_descriptors"]) == ({}, 0)
    assert (ran.returncode, outcome["faultless"]) == (0, True)
    # It did not pass because nothing happened.
    assert outcome["faults"]["node SIGKILL"] > 0
    assert outcome["reconnects"] > 3
    assert outcome["acknowledged"] > 100
    assert outcome["verdict"]["delivered"] > outcome["verdict"]["written"] > 100
