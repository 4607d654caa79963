"""The default suite notices bugs that only the gRPC transport has."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.grpc.planted_bugs import BUGS

ROOT = Path(__file__).parents[2]
NOTICED_IN = {
    "every_nak_is_a_retry": ["test_groups.py"],
    "subscriptions_ignore_resolve_links": ["test_live.py", "test_categories.py"],
    "delete_ignores_expected": ["test_delete.py"],
    "read_event_returns_another": ["test_read.py"],
}


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
def test_a_behaviour_of_the_default_suite_fails(bug):
    files = [f"tests/behaviours/{name}" for name in NOTICED_IN[bug]]
    options = ["-p", "tests.grpc.planted_bugs", "-p", "no:cacheprovider", f"--plant={bug}", "-k", "26.1", "-x", "-q"]
    run = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *files], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert re.search(r"^FAILED tests/behaviours/", run.stdout, re.MULTILINE), run.stdout + run.stderr
    # Any other error would mean that the patch does not fit the library.
    assert re.search(r"AssertionError|DID NOT RAISE|^E +assert", run.stdout, re.MULTILINE), run.stdout
