"""Takes examples and recipes from the pages of the manual."""

import re
import sys
from types import ModuleType

import pytest

from tests.support.pages import ROOT
from tests.support.read_models import blocks_of

BLOCK = re.compile(r"^```(python|text|toml)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
TEMPLATE = BLOCK.search((ROOT / "docs/index.md").read_text("utf-8"))[2]
PLACEHOLDER = "await conn.ping()  # the example goes here"


def examples_of(page):
    """Yield the blocks of a page with their kinds, and the names under which the text before them has them saved."""
    text, end, before = page.read_text("utf-8"), 0, None
    for number, block in enumerate(BLOCK.finditer(text)):
        names = re.findall(r"`(\w+\.py)`", text[end : block.start()].rpartition("\n\n")[0].rpartition("\n\n")[2])
        kind, source = block.groups()
        if kind == "python" and "pytest_asyncio" in source:
            kind = "pytest_asyncio"
        elif kind == "python" and "def test_" in source:
            kind = "test"
        elif kind == "python" and "DATABASE_URL" in source:
            kind = "postgres"
        elif kind == "python" and re.search(r"\b(aio|blocking)\.open_", source):
            kind = "face"
        elif kind == "text" and before in ("postgres", "face"):
            kind = f"{before}_text"
        elif kind == "python" and "trio.run(" not in source:
            source = in_template(source)
        yield kind, source, names[0] if names else f"{kind}_{number}.py"
        end, before = block.end(), kind


def in_template(source):
    (indent,) = re.findall(rf"^( +){re.escape(PLACEHOLDER)}$", TEMPLATE, re.MULTILINE)
    lines = [indent + line if line else "" for line in source.splitlines()]
    return TEMPLATE.replace(indent + PLACEHOLDER, "\n".join(lines))


def recipe(name, **names):
    (source,) = [code for code in blocks_of("in-place-changes", "python") if f"def {name}" in code]
    exec(source, names)  # noqa: S102 - our own guide
    return names[name]


@pytest.fixture
def sales(dsn, monkeypatch):
    module = ModuleType("sales")
    monkeypatch.setenv("DATABASE_URL", dsn)
    monkeypatch.setitem(sys.modules, "sales", module)
    (program,) = [block for block in blocks_of("read-models", "python") if "DATABASE_URL" in block]
    exec(program, vars(module))  # noqa: S102 - an example of the manual
    return module
