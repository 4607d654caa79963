"""Runs a command of the README in this system's shell: `python .ci/readme.py demo`, or `test`."""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


def find_command(name: str, platform: str) -> str:
    """Return the line in the fenced block after the command's comment."""
    comment = f"<!-- the {name} command{' on Windows' if platform == 'win32' else ''} -->"
    page = "docs/installation.md" if platform == "win32" else "README.md"
    text = (ROOT / page).read_text("utf-8")
    found = re.search(rf"^{re.escape(comment)}\n```\w+\n(.+)\n```$", text, re.MULTILINE)
    if found is None:
        sys.exit(f"{page} needs a fenced block with one line after {comment}")
    return found[1]


if __name__ == "__main__":
    command = find_command(sys.argv[1], sys.platform)
    print(command, flush=True)
    sys.exit(subprocess.run(command, shell=True, cwd=ROOT, check=False).returncode)  # noqa: S602 - our own line
