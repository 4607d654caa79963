"""Every example imports or defines the names that it uses, also in the lines that no test runs.

A block of `python` stands alone. A block of `py` may continue the earlier blocks of its page, or be an excerpt of a
file in examples/.
"""

import builtins
import re
import symtable
from textwrap import dedent, indent

import pytest

from tests.support.pages import PAGES, ROOT, read_page

WITH_EXAMPLES = [page for page in PAGES if "api" not in (page.stem, page.parent.name)]
"""The blocks of the reference are signatures."""
BLOCK = re.compile(r"^ *```(python|py)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)
GIVEN = {"conn", "node", *vars(builtins)}
"""docs/index.md introduces the first two."""
EXTENDED = dict.fromkeys(["version-recipes", "read-model-versions", "sqlalchemy"], "examples/shop/reports.py")
"""By page, the file that its blocks change."""
CONTINUED = {"aggregates": "commands", "outboxes": "outbox", "sql": "read-models"}
"""By page, the guide whose examples it continues."""


def names_of(source):
    """Return the names that a block defines, and those that it needs from elsewhere."""
    # In a function, `await` is valid, `import *` is not, and only the names from elsewhere are global.
    module = symtable.symtable(f"async def block():\n{indent(dedent(source), ' ')}", "example", "exec")
    block = module.lookup("block").get_namespace()
    defined = set(block.get_locals())
    return defined, set(globals_of(block)) - defined


def globals_of(table):
    yield from (symbol.get_name() for symbol in table.get_symbols() if symbol.is_global())
    for child in table.get_children():
        yield from globals_of(child)


def is_excerpt(source):
    files = (ROOT / "examples").rglob("*.py")
    return any(" ".join(source.split()) in " ".join(file.read_text("utf-8").split()) for file in files)


def missing_names(text, extended=""):
    missing = set()
    earlier, _ = names_of(f"pass\n{extended}")
    for kind, source in BLOCK.findall(text):
        if kind == "python" or not is_excerpt(source):
            defined, needed = names_of(source)
            missing |= needed - GIVEN - (earlier if kind == "py" else set())
            earlier |= defined
    return missing


@pytest.mark.parametrize("page", WITH_EXAMPLES, ids=lambda page: page.stem)
def test_the_examples_of_a_page_have_all_their_imports(page):
    extended = (ROOT / EXTENDED[page.stem]).read_text("utf-8") if page.stem in EXTENDED else ""
    guide = read_page(CONTINUED[page.stem]) if page.stem in CONTINUED else ""
    assert missing_names(guide + page.read_text("utf-8"), extended) == set()


@pytest.mark.parametrize(("kind", "missing"), [("python", {"Event", "STOP", "trio"}), ("py", {"Event", "STOP"})])
def test_a_missing_import_is_found(kind, missing):
    second = "async def handle(event: Event):\n    await trio.sleep(len(conn))\n    return STOP\n"
    assert missing_names(f"```python\nimport trio\n```\n\n```{kind}\n{second}```\n") == missing
