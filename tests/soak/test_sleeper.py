"""A consumer that sleeps behind a million live events disturbs no other, and its memory stays within its limits."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MEGABYTE = 1_000_000


@pytest.mark.long
@pytest.mark.parametrize("method", ["subscribe", "subscribe_live"])
def test_a_sleeping_consumer_disturbs_nothing_and_uses_bounded_memory(method):
    # In a process of its own, so that the memory is only the client's.
    command = [sys.executable, "-m", "tests.soak.sleeper", method]

    figures = json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)

    assert figures["events"] >= 1_000_000
    assert figures["memory_growth"] < 64 * MEGABYTE
    assert figures["paced"] > 900
    assert figures["heartbeats"] > 10
    # Hundredths of a second, on a machine that has nothing else to do.
    assert max(figures["pace_lag"], figures["longest_heartbeat"], figures["longest_ping"]) < 3
    assert figures["leaving"] < 1
    assert figures["reconnects"] == 0
