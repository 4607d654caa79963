"""Runs the last release's tests of the public interface against today's package: `nox -s former-tests`.

public.py selects them, and the long ones are not run. A test may fail only if it expects a wrong result that has been
corrected. Any other failure is a break: change the library. Arguments go to pytest. To run the tests of an earlier
release, pass its version as the first argument.

differences/VERSION.toml has three kinds of entries:

- A `correction` lists `tests` that must fail, and quotes the words of the `changelog` that name the reason. A test
  without parameters stands for all of its cases.
- An `adaptation` replaces `old` by `new` in a `file`, where a helper or an import names an internal place that has
  changed. It never changes a selected test.
- A `wording` does the same where a test quotes a message that has been reworded. The test must then pass.

If a moved module or a reworded message affects many tests or releases, add it to renames.py instead.
"""

import json
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.programs import COMMITS, FILES, RELEASES, ROOT, extract
from tests.released.public import public_tests
from tests.released.renames import update_tests

DIFFERENCES = Path(__file__).with_name("differences")


def record_of(release):
    """Return the record of a release's interface. Only git has those before the newest."""
    path = f"tests/interface/released/{release}.json"
    if (ROOT / path).exists():
        return json.loads((ROOT / path).read_text())
    # The records up to 0.9.0 were named after their commits.
    paths = [path, f"tests/interface/released/{COMMITS[release]}.json"]
    options = ["--max-count=1", "--format=%H", "--name-only", "--diff-filter=D", "--no-renames"]
    removal, path = git("log", *options, "--", *paths).split()
    return json.loads(git("show", f"{removal}^:{path}"))


def git(*arguments):
    done = subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)  # noqa: S607 - the user's git
    if done.returncode or not done.stdout:
        sys.exit("cannot read the released commits from git; in a shallow clone, run `git fetch --unshallow`")
    return done.stdout


def differences(release):
    path = DIFFERENCES / f"{release}.toml"
    listed = tomllib.loads(path.read_text("utf-8")) if path.exists() else {}
    return {"correction": [], "adaptation": [], "wording": []} | listed


def adapt(path, old, new):
    text = path.read_text("utf-8")
    if text.count(old) != 1:
        sys.exit(f"{path} must contain the text to adapt exactly once: {old!r}")
    path.write_text(text.replace(old, new), "utf-8")


def run(folder, selected, corrected, arguments):
    """Run the selected tests of the folder, and return pytest's exit code."""
    shutil.copy(Path(__file__).with_name("former_plugin.py"), folder / "conftest.py")
    (folder / "plan.json").write_text(json.dumps({"checkout": str(ROOT), "selected": selected, "corrected": corrected}))
    # This -m overrides the release's own, which leaves out slow tests and those with real servers.
    command = [sys.executable, "-m", "pytest", "-q", "-m", "not long", *arguments]
    return subprocess.run(command, cwd=folder, check=False).returncode


def main(arguments):
    release = arguments.pop(0) if arguments and arguments[0] in RELEASES else RELEASES[-1]
    record = record_of(release)
    listed = differences(release)
    corrected = {test: entry["changelog"] for entry in listed["correction"] for test in entry["tests"]}
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text("utf-8").split())
    if unnamed := sorted({words for words in corrected.values() if words not in changelog}):
        sys.exit(f"differences/{release}.toml quotes corrections that CHANGELOG.md does not name: {unnamed}")
    with TemporaryDirectory(prefix=f"{release}-") as name:
        folder = Path(name)
        extract(release, FILES, folder)
        # The tests of the proxies look for Traefik there.
        (folder / "build").symlink_to(ROOT / "build")
        selected = public_tests(folder, record)
        print(f"{len(selected)} test functions of {release} use only the public interface.", flush=True)
        for entry in listed["adaptation"] + listed["wording"]:
            adapt(folder / entry["file"], entry["old"], entry["new"])
        update_tests(folder)
        return run(folder, selected, corrected, arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
