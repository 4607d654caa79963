"""The benchmark of what idle read models cost PostgreSQL."""

import sys

import pytest

from benchmarks.database_load import measure

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads the processor time of the server from /proc"),
]


def test_sessions_and_processor_time_are_measured():
    _, _, sessions, sessions_in_deploy, _, share = measure(3, 1, seconds=2, settling_time=5).strip("| ").split(" | ")
    assert (sessions, sessions_in_deploy) == ("8", "12")
    assert 0 <= float(share.removesuffix("%")) < 10
