"""Makes a release with sessions of nox: `check` runs the checks, and then `build` records and builds the release.

Rule 1: a check that has passed is not repeated, unless the package has changed since. A corrected test or page
therefore costs only the checks that remain. To repeat all checks, delete build/release-checks.json.
Rule 2: after a change to the package, the checks that have never passed run first.
"""

import argparse
import json
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PASSED = ROOT / "build/release-checks.json"
"""For each check, the state of the package with which it has last passed."""
PACKAGE = ["trio_extreme", "_trio_extreme_pytest.py", "pyproject.toml"]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
PYTHONS = [each.split()[-1] for each in PROJECT["classifiers"] if "Python :: 3." in each]
CHECKS = [
    "lint",
    "types",
    "docs",
    "dist",
    "extras",
    "former-tests",
    "released",
    *(f"tests-{python}" for python in PYTHONS),
    "lowest",
    "newest",
    "long",
    "simulation",
]
"""The short ones are first."""


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)  # noqa: S603, S607 - the user's git


def run_session(name: str) -> bool:
    """Return whether the session has passed. By default, nox would skip it if its Python is missing."""
    command = [sys.executable, "-m", "nox", "--error-on-missing-interpreters", "-s", name]
    return subprocess.run(command, cwd=ROOT, check=False).returncode == 0  # noqa: S603 - our own sessions


def identify_package() -> str:
    """Return git's hashes of the package. Exit if anything is uncommitted."""
    if changes := git("status", "--porcelain"):
        sys.exit(f"A release is made from HEAD, so commit or remove these changes first:\n{changes}")
    return git("ls-tree", "HEAD", *PACKAGE)


def load_passed() -> dict[str, str]:
    return json.loads(PASSED.read_text("utf-8")) if PASSED.exists() else {}


def list_remaining() -> list[str]:
    package = identify_package()
    passed = load_passed()
    remaining = [name for name in CHECKS if passed.get(name) != package]
    return sorted(remaining, key=lambda name: name in passed)


def check() -> None:
    PASSED.parent.mkdir(exist_ok=True)
    while remaining := list_remaining():
        print(f"Remaining checks: {', '.join(remaining)}", flush=True)
        name = remaining[0]
        package = identify_package()
        if not run_session(name):
            sys.exit(f"`nox -s {name}` has failed. Commit a fix, and run this command again to resume.")
        PASSED.write_text(json.dumps(load_passed() | {name: package}, indent=2), "utf-8")
    print("All checks have passed. Run this command with `build` next.")


def build() -> None:
    if remaining := list_remaining():
        sys.exit(f"These checks have not passed: {', '.join(remaining)}. Run this command with `check` first.")
    if not run_session("record"):
        sys.exit("The record has failed. Remove the changes that `git status` shows, commit a fix, and try again.")
    if not run_session("dist"):
        sys.exit("The release is recorded, but not built. Fix the cause, and run `nox -s dist`.")
    print("Commit the record in tests/, and publish the two files in dist/.")


if __name__ == "__main__":
    steps = {"check": check, "build": build}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("step", choices=steps)
    step = steps[parser.parse_args().step]
    if PROJECT["version"] in tomllib.loads((ROOT / "tests/released/commits.toml").read_text("utf-8")):
        sys.exit(f"{PROJECT['version']} is released. Set a new version in pyproject.toml and trio_extreme/__init__.py.")
    step()
