"""`--resume` repeats exactly the tests that have not passed, and those whose file has changed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import pytest

@pytest.fixture(params=["passes", "setup", "call", "teardown", "skips"])
def case(request):
    (request.config.rootpath / f"{request.param}.ran").touch()
    assert request.param != "setup"
    yield request.param
    assert request.param != "teardown"

def test_it(case):
    if case == "skips":
        pytest.skip("a server is missing")
    assert case != "call"
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", "1"])
def test_only_a_passed_test_in_an_unchanged_file_is_left_out(tmp_path, workers):
    def run(source, *selection, code=pytest.ExitCode.TESTS_FAILED):
        (tmp_path / "test_it.py").write_text(source, "utf-8")
        options = ["-p", "xdist", "-p", "tests.support.resume_option", "--resume=passed", "-n", workers, *selection]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=environment, check=False)
        assert done.returncode == code
        traces = list(tmp_path.glob("*.ran"))
        for trace in traces:
            trace.unlink()
        return {trace.stem for trace in traces}

    others = {"setup", "call", "teardown", "skips"}
    assert run("", code=pytest.ExitCode.NO_TESTS_COLLECTED) == set()
    assert run(TESTS) == others | {"passes"}
    assert run(TESTS, "-k", "passes", code=pytest.ExitCode.OK) == set()
    assert run(TESTS) == others
    assert run(TESTS + "# changed\n") == others | {"passes"}
