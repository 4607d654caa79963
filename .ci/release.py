"""Makes a release with sessions of nox: `check` runs the checks, and then `build` records and builds the release.

Rule 1: a check that has passed is not repeated, unless the package has changed since. A corrected test or page
therefore costs only the checks that remain. To repeat all checks, delete .ci/release-checks.
Rule 2: after a change to the package, the checks that have never passed run first. Whoever has made the change may
`keep` the results that it cannot affect. That includes the passed tests of a suite that has failed.
Rule 3: each check runs in its own clone of HEAD, so several can run at once, and later edits do not reach them.
Rule 4: a record lists every run for this version, and says if the result was kept. An interruption is no failure.
Rule 5: another machine starts an unfinished check anew, so a suite that needs over 40 minutes is split into parts.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / ".ci/release-checks"
"""For each check: its outcome, its first commit, the state of the package for which it counts, and its history."""
PACKAGE = ["trio_extreme", "_trio_extreme_pytest.py", "pyproject.toml"]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
PYTHONS = [each.split()[-1] for each in PROJECT["classifiers"] if "Python :: 3." in each]
PART_COUNTS = {"lowest": 2, "newest": 2, "long-servers": 3, "long": 5, "simulation": 2, "simulation-itself": 2}
PARTS = {
    f"{session}-{number}": (session, f"--part={number}/{count}")
    for session, count in PART_COUNTS.items()
    for number in range(1, count + 1)
}
# `lowest` and `newest` run the whole suite on the first and the last Python.
SUITES = [*(f"tests-{python}" for python in PYTHONS[1:-1]), *PARTS]
"""These checks can resume with the tests that have not passed."""
CHECKS = [
    "selections",
    "proto",
    "typing-compat",
    "types",
    "docs",
    "dist",
    "extras",
    "clients",
    "browser",
    "rolling-deploy",
    "released",
    "lint",
    "former-tests",
    *SUITES,
    "seeds",
    "other-seeds",
]
"""The short ones are first."""
INTERRUPTED = 128 + signal.SIGINT
"""The exit code of nox after Ctrl-C."""


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)  # noqa: S603, S607 - the user's git


def session_of(name: str) -> tuple[str, ...]:
    """Return the check's session of nox, followed by that session's arguments."""
    return PARTS.get(name, (name,))


def run_session(name: str, checkout: Path = ROOT) -> str:
    """Return "passed", "failed" or "unfinished". By default, nox would skip a session whose Python is missing."""
    session, *arguments = session_of(name)
    command = [sys.executable, "-m", "nox", "--error-on-missing-interpreters", "-s", session, "--", *arguments]
    if name in SUITES:
        command.append(f"--resume={passed_tests_of(name)}")
    # With this variable, each of the tests' many processes would compile the package again.
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    code = subprocess.run(command, cwd=checkout, env=environment, check=False).returncode  # noqa: S603 - our own
    if code < 0 or code == INTERRUPTED:
        return "unfinished"
    return "failed" if code else "passed"


def identify_package(commit: str = "HEAD") -> str:
    """Return git's hashes of the package."""
    return git("ls-tree", commit, *PACKAGE)


def load_result(name: str) -> dict[str, Any]:
    """Return the check's last result. It is empty if the check has never started for this version."""
    path = RESULTS / f"{name}.json"
    result = json.loads(path.read_text("utf-8")) if path.exists() else {}
    return result if result.get("version") == PROJECT["version"] else {}


def passed_tests_of(name: str) -> Path:
    """Return the list of the tests behind a result. It is too large for git, so another checkout repeats them."""
    folder = ROOT / "build/release-checks"
    folder.mkdir(parents=True, exist_ok=True)
    return folder / f"{name}-{load_result(name).get('commit')}.passed"


def save_result(name: str, result: dict[str, Any]) -> None:
    RESULTS.mkdir(parents=True, exist_ok=True)
    draft = RESULTS / f"{name}.draft"
    draft.write_text(json.dumps(result, indent=2) + "\n", "utf-8")
    draft.replace(RESULTS / f"{name}.json")


def list_remaining() -> list[str]:
    package = identify_package()
    passed = [name for name in CHECKS if load_result(name).get("passed")]
    outdated = [name for name in passed if load_result(name)["package"] != package]
    return [name for name in CHECKS if name not in passed] + outdated


def list_failed_tests(clone: Path) -> list[str]:
    cache = clone / ".pytest_cache/v/cache/lastfailed"
    return sorted(json.loads(cache.read_text("utf-8"))) if cache.exists() else []


def run_check(name: str) -> None:
    """Run the check in a clone of HEAD, and save its result. Exit unless it passes."""
    commit = git("rev-parse", "HEAD").strip()
    started = time.monotonic()
    clone = Path(mkdtemp(prefix=f"{name}-"))
    git("clone", "--quiet", "--no-checkout", ".", str(clone))
    git("-C", str(clone), "checkout", "--quiet", "-B", "release", commit)
    package = identify_package(commit)
    result = load_result(name)
    if result.get("package") != package or result["passed"]:
        passed_tests_of(name).unlink(missing_ok=True)
        result |= {"version": PROJECT["version"], "passed": False, "commit": commit, "package": package, "kept": []}
    run: dict[str, Any] = {"commit": commit, "outcome": "unfinished", "minutes": 0}
    result.setdefault("runs", []).append(run)
    # Saved now, because this process may be killed.
    save_result(name, result)
    try:
        run["outcome"] = run_session(name, clone)
    finally:
        run["minutes"] = round((time.monotonic() - started) / 60, 1)
        run["failed_tests"] = list_failed_tests(clone)
        result["passed"] = run["outcome"] == "passed"
        save_result(name, result)
    if run["outcome"] == "failed":
        sys.exit(f"{name} has failed in {clone}. Commit a fix, and run this command again to resume.")
    shutil.rmtree(clone, ignore_errors=True)
    if not result["passed"]:
        sys.exit(f"{name} was interrupted. Run this command again to resume.")


def report() -> None:
    minutes = 0
    for name in CHECKS:
        result = load_result(name)
        for run in result.get("runs", []):
            minutes += run["minutes"]
            line = f"{name}: {run['outcome']} at {run['commit'][:8]}, {run['minutes']:.0f} min"
            print(line, *run.get("failed_tests", []), sep="\n    ")
        for kept in result.get("kept", []):
            line = f"{name}: kept from {result['commit'][:8]} at {kept['commit'][:8]}, despite changes to:"
            print(line, *kept["changed"], sep="\n    ")
    print(f"The runs add up to {minutes:.0f} min.")
    remaining = list_remaining()
    if remaining:
        print(f"Remaining checks: {', '.join(remaining)}")
    else:
        print("All checks have passed. Commit .ci/release-checks, and run this command with `build`.")


def check(names: list[str]) -> None:
    for name in names or list_remaining():
        run_check(name)
    report()
    if not names and list_remaining():
        sys.exit("The package has changed meanwhile. Run this command again, or `keep` the unaffected checks.")


def forget_tests(name: str, paths: list[str]) -> None:
    listing = passed_tests_of(name)
    if listing.exists():
        lines = listing.read_text("utf-8").splitlines(keepends=True)
        kept = [line for line in lines if not line.partition(" ")[2].startswith(tuple(paths))]
        listing.write_text("".join(kept), "utf-8")


def keep(names: list[str], repeated: list[str]) -> None:
    if missing := [name for name in names if not load_result(name)]:
        sys.exit(f"These checks have no result to keep: {', '.join(missing)}. Run this command with `check` first.")
    # git spells the paths as pytest does, and fails for a misspelled one.
    paths = git("ls-files", "--error-unmatch", "--", *repeated).splitlines() if repeated else []
    for name in names:
        result = load_result(name)
        if paths and name in SUITES:
            forget_tests(name, paths)
            result["passed"] = False
        if changed := git("diff", "--name-only", result["commit"], "HEAD", "--", *PACKAGE).splitlines():
            commit = git("rev-parse", "HEAD").strip()
            result["kept"].append({"commit": commit, "changed": changed, "repeated": paths if name in SUITES else []})
        save_result(name, result | {"package": identify_package()})
    report()


def build() -> None:
    if remaining := list_remaining():
        sys.exit(f"These checks have not passed: {', '.join(remaining)}. Run this command with `check` first.")
    if run_session("record") != "passed":
        sys.exit("The record has failed. Remove the changes that `git status` shows, commit a fix, and try again.")
    if run_session("dist") != "passed":
        sys.exit("The release is recorded, but not built. Fix the cause, and run `nox -s dist`.")
    print("Commit the record in tests/, and publish the two files in dist/.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    steps = parser.add_subparsers(dest="step", required=True)
    steps.add_parser("check", help="run the named checks, or all that remain").add_argument("names", nargs="*")
    keeping = steps.add_parser("keep", help="keep the results that a late fix cannot affect")
    keeping.add_argument("names", nargs="+")
    keeping.add_argument("--repeat", nargs="+", default=[], metavar="PATH", help="tests that the suites must run again")
    steps.add_parser("build", help="record and build the release").set_defaults(names=[])
    steps.add_parser("report", help="show all runs, failures and kept results")
    arguments = parser.parse_args()
    if arguments.step == "report":
        report()
        return
    if unknown := [name for name in arguments.names if name not in [*CHECKS, *PART_COUNTS]]:
        parser.error(f"there is no check {unknown[0]!r}: choose from {', '.join(CHECKS)}")
    names = [each for name in arguments.names for each in CHECKS if name in (each, session_of(each)[0])]
    if PROJECT["version"] in tomllib.loads((ROOT / "tests/released/commits.toml").read_text("utf-8")):
        sys.exit(f"{PROJECT['version']} is released. Set a new version in pyproject.toml and trio_extreme/__init__.py.")
    ignored = [] if arguments.step == "build" else [f":!{RESULTS.relative_to(ROOT).as_posix()}"]
    if changes := git("status", "--porcelain", "--untracked-files=all", "--", *ignored):
        sys.exit(f"A release is made from HEAD, so commit or remove these changes first:\n{changes}")
    if arguments.step == "check":
        check(names)
    elif arguments.step == "keep":
        keep(names, arguments.repeat)
    else:
        build()


if __name__ == "__main__":
    main()
