"""The record has what the documents show, so the lists in record.py leave out nothing that is public."""

import re
from pathlib import Path

import pytest

from tests.interface.record import interface

ROOT = Path(__file__).parents[2]
IMPORT = re.compile(r"from (trio_extreme[\w.]*) import (\([^)]*\)|[\w, ]+)")
IN_PROSE = re.compile(r"`(?:await )?(\w+)[^`]*`,?\s+(?:from|(?:also )?in)\s+`(trio_extreme\.\w+)`")
DOTTED = re.compile(r"\btrio_extreme\.(?!listener\.)\w+\.\w+")
"""`trio_extreme.listener.…` are metrics."""
OWNERS = {
    "node": "trio_extreme.embedded.Node",
    "event_store": "trio_extreme.embedded.Node",
    "cluster": "trio_extreme.embedded.Cluster",
    "faults": "trio_extreme.embedded.Node.faults",
    "event_store_server": "event_store_server",
}
"""The names that the documents give to objects whose members are only partly public."""
MEMBER = re.compile(rf"(?<![\w/])(?=({'|'.join(OWNERS)})\.(?!md\b|py\b)([a-z_]+))")


def shown(root):
    """Yield the paths that the documents and examples show, spelled as in a record."""
    for file in [root / "README.md", *root.glob("docs/**/*.md"), *root.glob("examples/**/*.py")]:
        text = file.read_text("utf-8")
        for module, names in IMPORT.findall(text):
            yield from (f"{module}.{name}" for name in re.findall(r"\w+", re.sub(r" as \w+", "", names)))
        yield from (f"{module}.{name}" for name, module in IN_PROSE.findall(text))
        yield from DOTTED.findall(text)
        yield from (f"{OWNERS[owner]}.{name}" for owner, name in MEMBER.findall(text))


@pytest.mark.slow
def test_everything_that_the_documents_show_is_recorded():
    paths = set(shown(ROOT))
    assert {"trio_extreme.embedded.open_node", "trio_extreme.embedded.Cluster.resign"} <= paths
    assert paths - interface().keys() == set()
