"""Property tests pass with a fixed seed, although tests/conftest.py freezes the objects that exist after collection."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROPERTY_TEST = "tests/model/test_urls.py::test_any_name_and_password_can_be_escaped"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "options"), [({"CI": "true"}, []), ({}, ["--hypothesis-seed=1"])], ids=["in CI", "by option"]
)
def test_the_first_property_test_of_a_process_passes_with_a_fixed_seed(variables, options):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", PROPERTY_TEST, *options]
    # Hypothesis knows many variables that mean CI, and rejects the option if one of them has already fixed the seed.
    environment = {name: os.environ[name] for name in ("PATH", "SYSTEMROOT") if name in os.environ} | variables
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == pytest.ExitCode.OK, done.stdout
