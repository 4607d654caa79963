"""Runs the last release's tests of the public interface against today's package: `nox -s former-tests`.

public.py selects them. Long tests are not run, and neither are unchanged files, because today's suite runs those. A
test may fail only if it expects a wrong result that has been corrected. Any other failure is a break: change the
library. Arguments go to pytest.

differences/VERSION.toml, which `nox -s record` deletes, has three kinds of entries:

- A `correction` lists `tests` that must fail, and quotes the words of the `changelog` that name the reason. A test
  without parameters stands for all of its cases.
- An `adaptation` replaces `old` by `new` in a `file`, where a helper or an import names an internal place that has
  changed. It never changes a selected test.
- A `wording` does the same where a test quotes a message that has been reworded. The test must then pass.

If a moved module or a reworded message affects many tests, add it to renames.py instead.
"""

import json
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.programs import FILES, RELEASES, ROOT, extract
from tests.released.public import public_tests
from tests.released.renames import update_tests

DIFFERENCES = Path(__file__).with_name("differences")


def has_changed(name, folder):
    """Return whether this file of the release's folder is missing from today's suite, or differs there."""
    return not (ROOT / name).exists() or (ROOT / name).read_bytes() != (folder / name).read_bytes()


def select(folder, record):
    return [test for test in public_tests(folder, record) if has_changed(test.partition("::")[0], folder)]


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
    release = RELEASES[-1]
    record = json.loads((ROOT / f"tests/interface/released/{release}.json").read_text("utf-8"))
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
        selected = select(folder, record)
        print(f"{len(selected)} public test functions of {release} are in files that have changed.", flush=True)
        if not selected:
            return 0
        for entry in listed["adaptation"] + listed["wording"]:
            adapt(folder / entry["file"], entry["old"], entry["new"])
        update_tests(folder)
        return run(folder, selected, corrected, arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
