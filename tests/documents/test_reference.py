"""The API reference is made from the sources, and has the public names and no others."""

import re
from importlib import import_module

import pytest

from tests.documents.reference import FOLDER, INDEX, MODULES, reference


@pytest.fixture(scope="module")
def pages():
    return reference()


@pytest.fixture(scope="module")
def text(pages):
    """The pages of all sections."""
    return "".join(text for path, text in pages.items() if path != INDEX)


@pytest.mark.parametrize("module", ["trio_extreme", *(f"trio_extreme.{name}" for name in MODULES)])
def test_every_public_name_has_a_heading(text, module):
    headings = set(re.findall(r"^## `(\w+)`$", text, re.MULTILINE))
    assert set(import_module(module).__all__) - headings <= {"__version__"}


def test_every_name_can_be_imported_from_where_it_is_listed(text):
    listed = []
    for section in text.split("\n# ")[1:]:
        title, _, rest = section.partition("\n")
        module = title if title.startswith("trio_extreme.") else "trio_extreme"
        names = re.findall(r"^## `(?:\w+\.)?(\w+)`$", rest, re.MULTILINE)
        for sentence in re.findall(r"It (?:has|also exports) (\[?`.+?)(?:,\s+with\s|\)\.)", rest, re.DOTALL):
            names += re.findall(r"`(\w+)`", sentence)
        listed += [(module, name) for name in names]
    assert {("trio_extreme.testing", "serve_event_store"), ("trio_extreme.aio", "Listener")} <= set(listed)
    assert [(module, name) for module, name in listed if not hasattr(import_module(module), name)] == []


def test_the_index_links_to_every_name(pages):
    linked = set(re.findall(r"\[(`[\w.]+`)\]\(api/([\w-]+\.md)#", pages[INDEX]))
    sections = {path.name: text for path, text in pages.items() if path.parent == FOLDER}
    named = {(name, file) for file, text in sections.items() for name in re.findall(r"^## (.+)$", text, re.MULTILINE)}
    assert ("`Listener`", "listeners-api.md") in named
    assert linked == named


def test_every_message_is_named(text):
    section = text.partition("\n# trio_extreme.messages\n")[2]
    assert [name for name in import_module("trio_extreme.messages").__all__ if f"`{name}`" not in section] == []


def test_no_heading_is_without_a_description(text):
    assert re.findall(r"^#{2,3} (.+)\n\n(?:```py\n[^`]+```\n\n?)?(?=#|<!--)", text, re.MULTILINE) == []


@pytest.mark.parametrize(
    "start",
    [
        "async with open_connection(\n    settings: Settings | str,\n    *,\n",
        "await append(\n    stream: str,\n",
        "Filter.by_stream(*prefixes: str, regex: str | None = None) -> Filter\n",
        'Credentials(login="", password="", token="")\n',
        "NewEvent(\n    type: str,\n",
    ],
)
def test_signatures_show_how_to_call(text, start):
    assert f"```py\n{start}" in text


@pytest.mark.parametrize("name", ["lease", "SqliteTransaction.end", "next_list", "next_with_notices", "chooser"])
def test_internals_are_left_out(text, name):
    assert re.findall(rf"^(?:#+|-) `(?:\w+\.)?{name}\b", text, re.MULTILINE) == []


def test_identical_methods_are_described_once(text):
    descriptions = re.findall(r"^### [^\n]+\n(.+?)(?=^##|^<!--)", text, re.MULTILINE | re.DOTALL)
    assert len(descriptions) == len(set(descriptions)) > 100


def test_a_class_links_to_the_methods_that_it_shares(text):
    section = text.partition("\n## `SqliteTransaction`\n")[2].partition("\n##")[0]
    assert "[`defer`](listeners-api.md#postgrestransactiondefer)" in section
    assert "\n### `PostgresTransaction.defer`\n" in text
