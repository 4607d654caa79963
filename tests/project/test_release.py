"""`.ci/release.py` resumes its checks, and builds only a package that has passed them all."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
NOX = """
import os, sys
name = sys.argv[sys.argv.index("-s") + 1]
print("session", name)
if sys.argv[-1].startswith("--resume="):
    with open(sys.argv[-1].partition("=")[2], "a") as passed:
        passed.write("a test\\n")
sys.exit(name == os.environ["FAILING"])
"""
FILES = {
    ".gitignore": "build/\n__pycache__/\n",
    "pyproject.toml": '[project]\nversion = "2.0"\nclassifiers = ["Programming Language :: Python :: 3.11"]\n',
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
    commit(FILES | {".ci/release.py": (ROOT / ".ci/release.py").read_text("utf-8")})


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
    *passed, failed = release("check", failing="tests-3.11", code=1)
    assert release("build", code=1) == []
    commit({"tests/test_it.py": ""})
    resumed = release("check")
    assert resumed[0] == failed == "tests-3.11"
    assert passed
    assert set(passed).isdisjoint(resumed)
    assert release("check") == []
    assert release("build", failing="record", code=1) == ["record"]
    assert release("build", failing="dist", code=1) == release("build") == ["record", "dist"]


def test_a_changed_package_is_checked_again_from_the_failure():
    *passed, failed = release("check", failing="long", code=1)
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
    release("keep", "long", code=1)
    release("check")
    assert release("check", "docs", "long", failing="long", code=1) == ["docs", "long"]
    release("keep", "long")
    assert release("build", code=1) == []


def test_a_suite_resumes_until_it_passes_or_the_package_changes():
    def count_passed_tests(**outcome):
        release("check", "long", **outcome)
        return len(next(Path("build/release-checks").glob("long-*.passed")).read_text("utf-8").splitlines())

    assert count_passed_tests(failing="long", code=1) == 1
    assert count_passed_tests(failing="long", code=1) == 2
    commit({"trio_extreme/fix.py": ""})
    assert count_passed_tests(failing="long", code=1) == 1
    commit({"trio_extreme/unrelated.py": ""})
    release("keep", "long")
    assert count_passed_tests() == 2
    assert count_passed_tests() == 1


def test_a_kept_suite_repeats_the_named_tests():
    release("check")
    listing = next(Path("build/release-checks").glob("long-*.passed"))
    listing.write_text("1 tests/a/test_it.py::test_one\n2 tests/ab/test_it.py::test_two\n", "utf-8")
    commit({"tests/a/test_it.py": ""})
    release("keep", "long", "docs", "--repeat", "./tests/a")
    assert release("check") == ["long"]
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


def test_an_unknown_check_is_rejected():
    assert release("check", "record", code=2) == []


def test_uncommitted_changes_are_rejected():
    Path("trio_extreme/new.py").touch()
    assert release("check", code=1) == []


def test_a_released_version_is_rejected():
    commit({"tests/released/commits.toml": '"2.0" = "0123abc"\n'})
    assert release("check", code=1) == []
