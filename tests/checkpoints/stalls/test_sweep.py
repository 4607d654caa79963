"""Another replica takes over, whatever the step of PostgreSQL's protocol at which the first one goes silent."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.reaper import tie_to_this_process
from tests.support.systems import needs_fork

pytestmark = [pytest.mark.postgres, needs_fork]


def sweep(arguments):
    """Return the exit code of the sweep. It forks, so it needs a process without the threads of other tests."""
    command = [sys.executable, "-m", "tests.checkpoints.stalls", *arguments.split()]
    with subprocess.Popen(command, cwd=Path(__file__).parents[3]) as process:
        return tie_to_this_process(process).wait()


def test_a_new_replica_replaces_one_that_is_silent_in_the_middle_of_its_writes():
    faults = "--phases work --rescuers newcomer --silences both --match >(E[PBS]|Qd|dc).*lines"
    assert sweep(f"--workloads batch copy partitions {faults} --count 6 --jobs 6 --seed 12") == 0


def test_a_standby_replaces_a_live_replica_whose_connection_hangs_in_a_proxy():
    faults = "--phases work --scopes one --rescuers standby --silences both --match >(Qd|dc).*lines"
    assert sweep(f"--workloads copy {faults} --count 2 --jobs 2") == 0


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("pooler", ["", "--pgbouncer"])
def test_no_workload_is_stuck_or_wrong(seed, pooler):
    assert sweep(f"--count 45 --seed {seed} {pooler}") == 0
