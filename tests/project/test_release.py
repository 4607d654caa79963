"""`.ci/release.py` resumes its checks, and builds only a package that has passed them all."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.systems import needs_signals

ROOT = Path(__file__).parents[2]
NOX = """
import os, sys
name = sys.argv[sys.argv.index("-s") + 1]
name += "".join("-" + each[7:].split("/")[0] for each in sys.argv if each.startswith("--part="))
print("session", name)
if sys.argv[-1].startswith("--resume="):
    with open(sys.argv[-1].partition("=")[2], "a") as passed:
        passed.write("a test\\n")
sys.exit(name == os.environ["FAILING"])
"""
CHECKS = ["types", "docs", "browser", "tests-3.12", "long-1", "long-2", "seeds", "other-seeds"]
PYTHONS = [f"Programming Language :: Python :: 3.{minor}" for minor in (11, 12, 13)]
FILES = {
    ".gitignore": "build/\n__pycache__/\n",
    "pyproject.toml": f'[project]\nversion = "2.0"\nclassifiers = {PYTHONS}\n',
    "tests/released/commits.toml": '"1.0" = "0123abc"\n',
    "trio_extreme/__init__.py": "",
    # `python -m nox` finds this one, whose sessions take no time.
    "nox.py": NOX,
}

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("git"), reason="it needs git")]


@pytest.fixture(autouse=True)
def _project(tmp_path, tmp_path_factory, monkeypatch):
    # The clone of a failed check remains.
    monkeypatch.setenv("TMPDIR", str(tmp_path_factory.mktemp("clones")))
    monkeypatch.chdir(tmp_path)
    # In a hook, these would lead git to the real repository.
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    git("init", "--quiet")
    script = (ROOT / ".ci/release.py").read_text("utf-8")
    # Each check costs a clone and five processes, so a few stand for all.
    fewer = f"CHECKS = [name for name in CHECKS if name in {CHECKS}]\n"
    commit(FILES | {".ci/release.py": script.replace("if __name__", fewer + "if __name__")})


def git(*arguments):
    subprocess.run([shutil.which("git"), "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments], check=True)


def commit(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text, "utf-8")
    git("add", "--all")
    git("commit", "--quiet", "--allow-empty", "--message=Change")


def release(*arguments, failing="", code=0):
    """Return the sessions that the step has run."""
    if arguments == ("build",):
        commit({})
    command = [sys.executable, ".ci/release.py", *arguments]
    done = subprocess.run(command, env=os.environ | {"FAILING": failing}, capture_output=True, text=True, check=False)
    assert (done.returncode, "Traceback" in done.stderr) == (code, False), done.stderr
    return [line.split()[1] for line in done.stdout.splitlines() if line.startswith("session ")]


def test_the_checks_resume_after_a_test_is_corrected():
    *passed, failed = release("check", failing="tests-3.12", code=1)
    assert release("build", code=1) == []
    commit({"tests/test_it.py": ""})
    resumed = release("check")
    assert resumed[0] == failed == "tests-3.12"
    assert passed
    assert set(passed).isdisjoint(resumed)
    assert release("check") == []
    assert release("build", failing="record", code=1) == ["record"]
    assert release("build", failing="dist", code=1) == release("build") == ["record", "dist"]


def test_a_changed_package_is_checked_again_from_the_failure():
    *passed, failed = release("check", failing="long-1", code=1)
    commit({"trio_extreme/fix.py": ""})
    resumed = release("check")
    assert (resumed[0], resumed[-len(passed) :]) == (failed, passed)
    commit({"trio_extreme/later.py": ""})
    assert release("build", code=1) == []


def test_a_late_fix_repeats_only_the_checks_that_are_not_kept():
    affected, *others = release("check")
    commit({"trio_extreme/fix.py": ""})
    assert release("keep", *others) == []
    assert release("build", code=1) == []
    assert release("check") == [affected]
    assert release("build") == ["record", "dist"]


def test_keeping_a_check_does_not_make_it_pass():
    release("keep", "long-1", code=1)
    release("check")
    assert release("check", "docs", "long-1", failing="long-1", code=1) == ["docs", "long-1"]
    release("keep", "long-1")
    assert release("build", code=1) == []


def test_a_suite_resumes_until_it_passes_or_the_package_changes():
    def count_passed_tests(**outcome):
        release("check", "long-1", **outcome)
        return len(next(Path("build/release-checks").glob("long-1-*.passed")).read_text("utf-8").splitlines())

    assert count_passed_tests(failing="long-1", code=1) == 1
    assert count_passed_tests(failing="long-1", code=1) == 2
    commit({"trio_extreme/fix.py": ""})
    assert count_passed_tests(failing="long-1", code=1) == 1
    commit({"trio_extreme/unrelated.py": ""})
    release("keep", "long-1")
    assert count_passed_tests() == 2
    assert count_passed_tests() == 1


def test_a_kept_suite_repeats_the_named_tests():
    release("check")
    listing = next(Path("build/release-checks").glob("long-1-*.passed"))
    listing.write_text("1 tests/a/test_it.py::test_one\n2 tests/ab/test_it.py::test_two\n", "utf-8")
    commit({"tests/a/test_it.py": ""})
    release("keep", "long-1", "docs", "--repeat", "./tests/a")
    assert release("check") == ["long-1"]
    assert listing.read_text("utf-8").splitlines() == ["2 tests/ab/test_it.py::test_two", "a test"]


def test_a_commit_during_a_check_does_not_reach_it_or_count_as_checked(tmp_path):
    session = f"""
import pathlib, subprocess
pathlib.Path({str(tmp_path)!r}, "trio_extreme/__init__.py").write_text("fixed = True")
subprocess.run("git -c user.name=a -c user.email=a@example.com commit -qam Fix".split(), cwd={str(tmp_path)!r})
print("session", len(pathlib.Path("trio_extreme/__init__.py").read_text()))
"""
    commit({"nox.py": session})
    assert release("check", code=1)[:2] == ["0", "12"]
    assert release("check") == ["12"]


def test_another_checkout_continues_from_the_committed_results(monkeypatch):
    release("check", failing="seeds", code=1)
    commit({})
    git("clone", "--quiet", ".", "build/other")
    monkeypatch.chdir("build/other")
    assert release("check") == ["seeds", "other-seeds"]


def record_of(name):
    return json.loads(Path(f".ci/release-checks/{name}.json").read_text("utf-8"))


def outcomes_of(name):
    return [run["outcome"] for run in record_of(name)["runs"]]


def report():
    return subprocess.check_output([sys.executable, ".ci/release.py", "report"], text=True)


def test_a_failure_stays_in_the_record_until_the_next_version(monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    commit({"nox.py": "import pytest, sys; sys.exit(pytest.main([]))", "test_it.py": "def test_one(): assert False"})
    release("check", "browser", code=1)
    commit({"trio_extreme/fix.py": "", "test_it.py": "def test_one(): pass"})
    release("check", "browser")
    assert outcomes_of("browser") == ["failed", "passed"]
    assert report().count("test_it.py::test_one") == 1
    commit({"pyproject.toml": FILES["pyproject.toml"].replace("2.0", "3.0")})
    release("keep", "browser", code=1)
    release("check", "browser")
    assert outcomes_of("browser") == ["passed"]


def test_a_kept_result_names_the_changes_that_it_has_not_seen():
    release("check", "docs")
    commit({"trio_extreme/fix.py": ""})
    release("keep", "docs")
    (kept,) = record_of("docs")["kept"]
    assert kept["commit"] != record_of("docs")["commit"]
    assert "trio_extreme/fix.py" in report()
    release("check", "docs")
    assert "trio_extreme/fix.py" not in report()


@needs_signals
@pytest.mark.parametrize(
    ("ending", "code"), [("sys.exit(130)", 1), ("os.kill(os.getpid(), 15)", 1), ("os.kill(os.getppid(), 9)", -9)]
)
def test_an_interrupted_check_has_neither_failed_nor_passed(ending, code):
    commit({"nox.py": f"import os, sys; {ending}"})
    release("check", "docs", "types", code=code)
    assert outcomes_of("docs") == ["unfinished"]
    assert not record_of("docs")["passed"]


def test_the_name_of_a_suite_stands_for_its_parts():
    assert release("check", "long") == ["long-1", "long-2"]


def test_an_unknown_check_is_rejected():
    assert release("check", "record", code=2) == []


def test_uncommitted_changes_are_rejected():
    Path("trio_extreme/new.py").touch()
    assert release("check", code=1) == []


def test_a_released_version_is_rejected():
    commit({"tests/released/commits.toml": '"2.0" = "0123abc"\n'})
    assert release("check", code=1) == []
