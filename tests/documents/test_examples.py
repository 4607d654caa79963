"""The examples of the documents, run as a reader runs them: each is saved as a file and started.

A short one goes into `main` of the program in docs/index.md first, as that page says. The examples of a page share a
folder and a server, which is a node that keeps its log in a file. All nodes are in memory under a mock clock, so a
program that waits for events for ever ends after a minute that takes no time. A block of `text` shows the output of the
example before it.
"""

import logging
import re
import runpy
import shlex
import sys
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

import trio_extreme
import trio_extreme.embedded
from trio_extreme.cli.root import commands
from trio_extreme.embedded import run_inline

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PAGES = [*ROOT.glob("*.md"), *sorted((ROOT / "docs").glob("*.md"))]
BLOCK = re.compile(r"^```(python|text|toml)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
TEMPLATE = BLOCK.search((ROOT / "docs" / "index.md").read_text())[2]
PLACEHOLDER = "await conn.ping()  # the example goes here"
MINUTE = 60


def examples_of(page):
    """Yield the blocks of a page with their kinds, and the names under which the text before them has them saved."""
    text, end = page.read_text(), 0
    for number, block in enumerate(BLOCK.finditer(text)):
        names = re.findall(r"`(\w+\.py)`", text[end : block.start()].rpartition("\n\n")[0].rpartition("\n\n")[2])
        kind, source = block.groups()
        if kind == "python" and "def test_" in source:
            kind = "test"
        elif kind == "python" and "trio.run(" not in source:
            source = in_template(source)
        yield kind, source, names[0] if names else f"{kind}_{number}.py"
        end = block.end()


def in_template(source):
    (indent,) = re.findall(rf"^( +){re.escape(PLACEHOLDER)}$", TEMPLATE, re.MULTILINE)
    lines = [indent + line if line else "" for line in source.splitlines()]
    return TEMPLATE.replace(indent + PLACEHOLDER, "\n".join(lines))


@pytest.fixture(autouse=True)
def log_levels():
    """An example sets the levels of loggers."""
    loggers = [logging.getLogger(), logging.getLogger("trio_extreme")]
    levels = [logger.level for logger in loggers]
    yield
    for logger, level in zip(loggers, levels, strict=True):
        logger.setLevel(level)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The folder in which the examples are saved and started."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for name, module in list(sys.modules.items()):
        if str(getattr(module, "__file__", "")).startswith(str(tmp_path)):
            del sys.modules[name]


@pytest.fixture
def in_memory(folder, monkeypatch):
    """Nodes without sockets, connections to the newest of them, and no threads, for which a mock clock cannot wait."""
    nodes, run = [], trio.run

    @asynccontextmanager
    async def opened(original, *args, **options):
        async with original(*args, **options | {"port": None}) as node:
            nodes.append(node)
            yield node

    @asynccontextmanager
    async def connected(original, *args, connect=None, **options):
        async with original(*args, connect=connect or nodes[-1].connect, **options) as connection:
            yield connection

    async def with_server(main):
        server = trio_extreme.embedded.open_node(path=folder / "server.db", projections=True, run_sync=run_inline)
        async with server:
            with trio.move_on_after(MINUTE):
                await main()

    for name in ("open_node", "open_cluster"):
        monkeypatch.setattr(trio_extreme.embedded, name, partial(opened, getattr(trio_extreme.embedded, name)))
    for name in ("open_connection", "open_admin"):
        monkeypatch.setattr(trio_extreme, name, partial(connected, getattr(trio_extreme, name)))
    for name in ("FileCheckpoints", "SqliteCheckpoints"):
        monkeypatch.setattr(trio_extreme, name, partial(getattr(trio_extreme, name), run_sync=run_inline))
    monkeypatch.setattr(trio, "run", lambda main: run(with_server, main, clock=MockClock(0, 0)))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
@pytest.mark.usefixtures("in_memory")
def test_the_programs_of_a_page_print_the_output_it_shows(page, folder, capsys, monkeypatch):
    # It keeps the standard output that it finds when it is imported.
    monkeypatch.delitem(sys.modules, "opentelemetry.sdk.trace.export", raising=False)
    for kind, source, name in examples_of(page):
        if kind == "python":
            (folder / name).write_text(source)
            capsys.readouterr()
            runpy.run_path(name, run_name="__main__")
        elif kind == "text":
            assert capsys.readouterr().out == source


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if "\ndef test_" in page.read_text().replace("async ", "")],
    ids=lambda page: page.stem,
)
def test_the_tests_of_a_page_pass(page, folder):
    for kind, source, name in examples_of(page):
        (folder / ("pyproject.toml" if kind == "toml" else name)).write_text(source)
    assert pytest.main(["-q", "-p", "no:cacheprovider", "-p", "no:xdist"]) == 0


def command_lines():
    """Yield what comes after `trio-extreme` in the shell's examples."""
    for page in PAGES:
        for block in re.findall(r"^```sh\n(.*?)^```$", page.read_text(), re.DOTALL | re.MULTILINE):
            for line in re.findall(r"(?:^|[|] |/)trio-extreme (.+)$", block, re.MULTILINE):
                yield re.split(r" [|&<>]", line)[0]


@pytest.mark.parametrize("line", sorted(set(command_lines())))
def test_a_documented_command_line_is_valid(line):
    command, words = commands, shlex.split(line)
    while below := getattr(command, "commands", None):
        command = below[words.pop(0)]
    command.make_context(command.name, words)
