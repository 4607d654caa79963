"""`python -m benchmarks.publish`: writes the output of the benchmarks into benchmarks/README.md and README.md.

Each page marks the place of each output with two comments, the first of which has the command. If a command has
several places, it runs once, and each place gets one of its tables.
"""

import argparse
import re
import shlex
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "benchmarks/README.md"
README = ROOT / "README.md"
_END = "<!-- end of output -->\n"
_OUTPUT = re.compile(rf"(<!-- output of: python -m ([^\n]+) -->\n).*?{_END}", re.DOTALL)
_BEFORE_TABLE = re.compile(r"\n\n(?=\|)")


def with_outputs(page: str, run: Callable[[str], str | None]) -> str:
    """Return the page with what `run` returns for each of its commands. None keeps the old output."""

    def replace(marked: re.Match[str]) -> str:
        if marked[2] not in parts:
            return marked[0]
        output = parts[marked[2]].pop(0).strip("\n")
        is_markdown = re.search(r"^\|", output, re.MULTILINE)
        block = output if is_markdown else f"```\n{output}\n```"
        return f"{marked[1]}\n{block}\n\n{_END}"

    places = Counter(marked[2] for marked in _OUTPUT.finditer(page))
    parts = {
        command: _BEFORE_TABLE.split(whole, count - 1) if count > 1 else [whole]
        for command, count in places.items()
        if (whole := run(command)) is not None
    }
    return _OUTPUT.sub(replace, page)


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.publish", description=__doc__)
    parser.add_argument("words", nargs="*", help="run only the commands that contain one of these words")
    words = parser.parse_args().words
    failed = []

    def run(command: str) -> str | None:
        began = time.monotonic()
        arguments = [sys.executable, "-m", *shlex.split(command)]
        ran = subprocess.run(arguments, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
        print(f"{command}: {time.monotonic() - began:.0f} s", file=sys.stderr)
        if ran.returncode:
            failed.append(command)
        return None if ran.returncode else ran.stdout

    def run_chosen(command: str) -> str | None:
        return run(command) if not words or any(word in command for word in words) else None

    PAGE.write_text(with_outputs(PAGE.read_text(), run_chosen))
    # Its table summarizes the other page.
    README.write_text(with_outputs(README.read_text(), run))
    if failed:
        sys.exit(f"these failed, and keep their old figures: {', '.join(failed)}")


if __name__ == "__main__":
    _main()
