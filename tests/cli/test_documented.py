"""The shell examples of README.md and docs/operations/command-line.md, run in their order."""

import re
import shlex
from pathlib import Path

import pytest

from tests.cli.shell import InThread

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def commands_of(page):
    """Yield the words of each line that runs a command on a server, with the words of the shell."""
    for line in "".join(BLOCK.findall((ROOT / page).read_text("utf-8"))).splitlines():
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        words = list(lexer)
        # The server of the test stands for all others, and a browser needs somebody at a terminal.
        if "trio-extreme" in words and not {"serve", "browse"} & set(words):
            yield words


@pytest.mark.parametrize("page", ["README.md", "docs/operations/command-line.md"])
def test_the_commands_of_a_page_work(admin, server, page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    admin("append orders OrderPlaced")
    found = list(commands_of(page))
    assert found
    for words in found:
        before, (_, *arguments) = words[: words.index("trio-extreme")], words[words.index("trio-extreme") :]
        stdin = f"{before[1]}\n" if before else ""
        if "--url" in arguments:
            arguments[arguments.index("--url") + 1] = server.admin_url
        for sign in {"<", ">"} & set(arguments):
            *arguments, _, file = arguments
            stdin = Path(file).read_text("utf-8") if sign == "<" else stdin
        if arguments[0] == "watch":
            with InThread(*arguments) as command:
                command.wait_for("caught up")
                result = command.interrupt()
        else:
            result = admin(*arguments, stdin=stdin)
        assert result.code == (130 if arguments[0] == "watch" else 0), (words, result.err)
        if ">" in words:
            Path(file).write_text(result.out, "utf-8")
