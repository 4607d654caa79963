"""Makes a release with sessions of nox: `check` runs the checks, and then `build` records and builds the release.

Rule 1: a check that has passed is not repeated, unless the package has changed since. A corrected test or page
therefore costs only the checks that remain. To repeat all checks, delete .ci/release-checks.
Rule 2: after a change to the package, the checks that have never passed run first. Whoever has made the change may
`keep` the results that it cannot affect. That includes the passed tests of a suite that has failed.
Rule 3: each check runs in its own clone of HEAD, so several can run at once, and later edits do not reach them.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / ".ci/release-checks"
"""For each check: its outcome, its first commit, its duration, and the state of the package for which it counts."""
PACKAGE = ["trio_extreme", "_trio_extreme_pytest.py", "pyproject.toml"]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
PYTHONS = [each.split()[-1] for each in PROJECT["classifiers"] if "Python :: 3." in each]
SUITES = [*(f"tests-{python}" for python in PYTHONS), "lowest", "newest", "long", "simulation"]
"""These sessions run pytest once, so they can resume with the tests that have not passed."""
CHECKS = [
    "lint",
    "types",
    "docs",
    "dist",
    "extras",
    "rolling-deploy",
    "former-tests",
    "released",
    *SUITES,
    "seeds",
    "other-seeds",
]
"""The short ones are first."""


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)  # noqa: S603, S607 - the user's git


def run_session(name: str, checkout: Path = ROOT) -> bool:
    """Return whether the session has passed. By default, nox would skip it if its Python is missing."""
    command = [sys.executable, "-m", "nox", "--error-on-missing-interpreters", "-s", name]
    if name in SUITES:
        command += ["--", f"--resume={passed_tests_of(name)}"]
    # With this variable, each of the tests' many processes would compile the package again.
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    return subprocess.run(command, cwd=checkout, env=environment, check=False).returncode == 0  # noqa: S603 - our own


def identify_package(commit: str = "HEAD") -> str:
    """Return git's hashes of the package."""
    return git("ls-tree", commit, *PACKAGE)


def load_result(name: str) -> dict[str, Any]:
    """Return the check's last result. It is empty if the check has never started."""
    path = RESULTS / f"{name}.json"
    return json.loads(path.read_text("utf-8")) if path.exists() else {}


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


def run_check(name: str) -> None:
    """Run the check in a clone of HEAD, and save its result. Exit if it fails."""
    commit = git("rev-parse", "HEAD").strip()
    started = time.monotonic()
    clone = Path(mkdtemp(prefix=f"{name}-"))
    git("clone", "--quiet", "--no-checkout", ".", str(clone))
    git("-C", str(clone), "checkout", "--quiet", "-B", "release", commit)
    package = identify_package(commit)
    result = load_result(name)
    if result.get("package") != package or result["passed"]:
        passed_tests_of(name).unlink(missing_ok=True)
        result = {"passed": False, "commit": commit, "package": package, "minutes": 0}
        save_result(name, result)
    try:
        result["passed"] = run_session(name, clone)
    finally:
        result["minutes"] += (time.monotonic() - started) / 60
        save_result(name, result)
    if not result["passed"]:
        sys.exit(f"`nox -s {name}` has failed in {clone}. Commit a fix, and run this command again to resume.")
    shutil.rmtree(clone, ignore_errors=True)


def report() -> None:
    remaining = list_remaining()
    for name in CHECKS:
        if name not in remaining:
            result = load_result(name)
            print(f"{name} has passed at {result['commit'][:8]}, in {result['minutes']:.0f} min.")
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
        changed = git("diff", "--name-only", result["commit"], "HEAD", "--", *PACKAGE)
        print(f"{name} is kept, although it has not seen the changes to these files:\n{changed}")
        save_result(name, result | {"package": identify_package()})
    report()


def build() -> None:
    if remaining := list_remaining():
        sys.exit(f"These checks have not passed: {', '.join(remaining)}. Run this command with `check` first.")
    if not run_session("record"):
        sys.exit("The record has failed. Remove the changes that `git status` shows, commit a fix, and try again.")
    if not run_session("dist"):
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
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in CHECKS]:
        parser.error(f"there is no check {unknown[0]!r}: choose from {', '.join(CHECKS)}")
    if PROJECT["version"] in tomllib.loads((ROOT / "tests/released/commits.toml").read_text("utf-8")):
        sys.exit(f"{PROJECT['version']} is released. Set a new version in pyproject.toml and trio_extreme/__init__.py.")
    ignored = [] if arguments.step == "build" else [f":!{RESULTS.relative_to(ROOT).as_posix()}"]
    if changes := git("status", "--porcelain", "--untracked-files=all", "--", *ignored):
        sys.exit(f"A release is made from HEAD, so commit or remove these changes first:\n{changes}")
    if arguments.step == "check":
        check(arguments.names)
    elif arguments.step == "keep":
        keep(arguments.names, arguments.repeat)
    else:
        build()


if __name__ == "__main__":
    main()
