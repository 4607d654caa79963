"""The reference pages have everything that there is."""

import ast
import inspect
import re
from dataclasses import fields
from pathlib import Path

import pytest

import trio_extreme
from tests.released.programs import COMMITS
from tests.support.pages import MANUAL, PAGES, ROOT, read_page
from trio_extreme import Acl, PersistentSettings, Settings, StreamMetadata, TrioExtremeError
from trio_extreme.embedded import open_cluster, open_node
from trio_extreme.embedded.versions import ALL_VERSIONS


def names_on(page):
    return set(re.findall(r"`(\w+)", read_page(page)))


@pytest.mark.parametrize(
    ("page", "kind"),
    [("settings", Settings), ("persistent-subscriptions", PersistentSettings), ("metadata", StreamMetadata)],
)
def test_every_setting_is_explained(page, kind):
    assert {field.name for field in fields(kind)} - {"version"} <= names_on(page)


def test_every_right_is_explained():
    assert {name for name, value in vars(Acl).items() if isinstance(value, property)} <= names_on("permissions")


def test_every_error_is_explained():
    classes = inspect.getmembers(trio_extreme, inspect.isclass)
    assert {name for name, kind in classes if issubclass(kind, TrioExtremeError)} <= names_on("errors")


async def test_every_fault_is_explained(event_store):
    faults = event_store.faults
    methods = {name for name in dir(type(faults)) if callable(getattr(faults, name)) and not name.startswith("_")}
    assert methods - {"watch"} <= set(re.findall(r"\b(\w+)\(", read_page("faults")))


def test_every_argument_of_a_node_is_explained():
    assert set(inspect.signature(open_node).parameters) <= names_on("embedded")


def test_the_arguments_that_a_cluster_lacks_are_listed():
    (listed,) = re.findall(r"accepts the arguments of `open_node`, except ([^.]+)", read_page("embedded"))
    lacking = inspect.signature(open_node).parameters.keys() - inspect.signature(open_cluster).parameters.keys()
    assert set(re.findall(r"`(\w+)`", listed)) == lacking


def test_every_version_is_listed():
    page = read_page("embedded")
    rows = re.findall(r"^\| `([0-9.]+)` \| ([0-9.]+) \|", page, re.MULTILINE)
    assert rows == [(version.short, version.name) for version in ALL_VERSIONS.values()]


def test_every_logger_is_listed():
    sources = "".join(path.read_text("utf-8") for path in Path(trio_extreme.__file__).parent.rglob("*.py"))
    loggers = set(
        re.findall(r'^(?:logger = logging.getLogger\(|_LOGGER_NAME = )"(trio_extreme\.\w+)"', sources, re.MULTILINE)
    )
    assert set(re.findall(r"^\| `(trio_extreme\.\w+)` \|", read_page("monitoring"), re.MULTILINE)) == loggers


@pytest.mark.parametrize(
    "page", [*PAGES, pytest.param(ROOT / "tests/README.md", id="tests")], ids=lambda page: page.stem
)
def test_link_targets_exist(page):
    for target, _, anchor in re.findall(r"\]\((?!https?:)([^)#]*)(#?)([^)]*)\)", prose_of(page)):
        linked = page.parent / target if target else page
        assert linked.exists(), target
        assert not anchor or anchor in anchors_of(linked), f"{target}#{anchor}"


def prose_of(page):
    return re.sub(r"^```.*?^```$", "", page.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)


def headings_of(page):
    return re.findall(r"^#+ (.+)$", prose_of(page), re.MULTILINE)


def anchors_of(page):
    text = page.read_text("utf-8")
    titles = headings_of(page)
    explicit = set(re.findall(r'<a id="([\w-]+)">', text))
    return explicit | {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize(
    "page",
    [
        "CONTRIBUTING.md",
        "tests/README.md",
        "docs/internals/architecture.md",
        "docs/internals/engine.md",
        "docs/internals/listeners.md",
        "docs/internals/postgres.md",
        "docs/internals/tasks.md",
        "docs/internals/reliance.md",
        "docs/reference/compatibility.md",
        "benchmarks/README.md",
    ],
)
def test_named_files_exist(page):
    for name in re.findall(r"`((?:\w+/)+[\w.]*)`", (ROOT / page).read_text("utf-8")):
        assert (ROOT / name).exists() or (ROOT / "trio_extreme" / name).exists(), name


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_page_is_plain_markdown(page):
    """A git host shows Sphinx's directives and roles as they are written."""
    assert re.findall(r"^```\{.*|(?:^|\s)\{\w+\}`\w", page.read_text("utf-8"), re.MULTILINE) == []


def test_the_index_links_to_every_page():
    linked = set(re.findall(r"\]\(([\w/-]+\.md)\)", read_page("index")))
    linked |= {f"reference/{page}" for page in re.findall(r"\]\((api/[\w-]+\.md)\)", read_page("api"))}
    assert linked == {page.relative_to(ROOT / "docs").as_posix() for page in MANUAL} - {"index.md"}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_link_to_an_example_leads_to_its_code(page):
    """The `__init__.py` of an example has only a docstring, so the link must name the folder."""
    assert "__init__.py)" not in page.read_text("utf-8")


def test_the_changelog_has_a_row_with_the_commit_of_each_earlier_release():
    """The newest release has a section instead. A `post` version is a commit between two releases."""
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    sections = re.findall(r"^## (\d\S+)", changelog, re.MULTILINE)
    rows = re.findall(r"^\| (\d\S+) \| \S+ \| `(\w+)` \|", changelog, re.MULTILINE)
    assert dict(rows) == {name: commit for name, commit in COMMITS.items() if not ("post" in name or name in sections)}


def references_in(file):
    """Return the heading, path and anchor of each `"Heading" in docs/page.md#anchor`. Only the path is required."""
    source = file.read_text("utf-8")
    if ".md" not in source:
        return set()
    texts = [source]
    if file.suffix == ".py":
        # The parser joins the parts of a message that spans several lines.
        texts = [str(node.value) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant)]
        texts.append(" ".join(re.findall(r"#:? (.*)", source)))
    # After a colon, the path is that of an earlier commit, as in `git show`.
    pattern = r'(?:"([^"]+)" (?:in|of) `?)?(?<![\w/:])(docs/[\w/-]+\.md)(?:#([\w-]+))?'
    return {found for text in texts for found in re.findall(pattern, " ".join(text.split()))}


def test_the_pages_and_headings_that_the_sources_name_exist():
    files = [*(ROOT / "trio_extreme").rglob("*.py"), *(ROOT / "examples").rglob("*.py"), *ROOT.glob("*.py"), *PAGES]
    references = [(file, *reference) for file in files for reference in references_in(file)]
    assert any(heading for _, heading, _, _ in references)
    missing = []
    for file, heading, path, anchor in references:
        page = ROOT / path
        if not page.exists():
            missing.append(f"{file}: {path}")
        elif heading and heading not in headings_of(page):
            missing.append(f'{file}: "{heading}" in {path}')
        elif anchor and anchor not in anchors_of(page):
            missing.append(f"{file}: {path}#{anchor}")
    assert missing == []


@pytest.mark.parametrize(
    "source",
    [
        """warn('see "Parked '\n     f'links" in docs/guides/'\n     f'listeners.md for {name}')""",
        '''"""See "Parked links"\n    in `docs/guides/listeners.md`."""''',
        """# See "Parked links" in\n# docs/guides/listeners.md.""",
    ],
    ids=["message", "docstring", "comment"],
)
def test_a_reference_is_found_across_lines(tmp_path, source):
    file = tmp_path / "module.py"
    file.write_text(source, "utf-8")
    assert references_in(file) == {("Parked links", "docs/guides/listeners.md", "")}
