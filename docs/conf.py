"""How Sphinx makes a site of these pages: `nox -s docs`. They are plain Markdown, and can be read without it."""

import posixpath
import re
from html import escape
from importlib.metadata import version as version_of
from pathlib import Path
from typing import TYPE_CHECKING

from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import get_lexer_for_filename

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sphinx.application import Sphinx

project = "trio_extreme"
author = "The trio_extreme authors"
release = version = version_of("trio-extreme")

extensions = ["myst_parser"]
html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["site/site.css", "site/site.js"]
html_css_files = ["site.css"]
html_js_files = ["site.js"]
source_suffix = {".md": "markdown", ".include": "markdown"}

myst_heading_anchors = 4
myst_enable_extensions = ["attrs_inline"]
suppress_warnings = ["misc.highlighting_failure"]

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
LINK = re.compile(r"\]\(([\w./-]+)(#[^)]*)?\)")
INCLUDES = {ROOT / stub.read_text("utf-8").strip(): stub for stub in DOCS.glob("site/*.include")}
"""Sphinx reads only this folder. A Markdown file outside it gets a page through a stub that has the file's path."""


def toctree(text: str, caption: str = "") -> str:
    """Return a directive that adds each page to the sidebar that `text` links to without an anchor."""
    if not (pages := re.findall(r"\]\(([\w/-]+)\.md\)", text)):
        return ""
    return "\n".join(["", "```{toctree}", ":hidden:", *([f":caption: {caption}"] if caption else []), *pages, "```\n"])


def add_sidebar(_app: Sphinx, page: str, source: list[str]) -> None:
    """List the pages in the sidebar under the headings of the index, followed by the files outside this folder."""
    if page == "index":
        for section in source[0].split("\n## ")[1:]:
            source[0] += toctree(section, caption=section.partition("\n")[0])
        source[0] += "\n```{toctree}\n:hidden:\n:glob:\n:caption: Project\nsite/*\n```\n"
    elif page == "reference/api":
        source[0] += toctree(source[0].partition("\n## All names\n")[2])


def target_of(file: Path, link: re.Match[str]) -> Path:
    """Return the file or folder that a link in `file` leads to."""
    return (file.parent / link[1]).resolve()


def is_source(target: Path) -> bool:
    """Return whether `show_sources` makes the page of a target. Sphinx reports a Markdown file that has no stub."""
    return not target.is_relative_to(DOCS) and target.suffix != ".md"


def with_site_links(text: str, file: Path, page: str) -> str:
    """Return the text of `file`, with its links changed so that they work on this page of the site."""
    up = "../" * page.count("/")

    def replace(link: re.Match[str]) -> str:
        target = target_of(file, link)
        if is_source(target):
            # Without the class, Sphinx would offer a download.
            return f"]({up}source/{target.relative_to(ROOT).as_posix()}.html){{.external}}"
        path = posixpath.relpath(INCLUDES.get(target, target).as_posix(), (DOCS / page).parent.as_posix())
        return f"]({path}{link[2] or ''})"

    return LINK.sub(replace, text)


def adapt_page(app: Sphinx, page: str, source: list[str]) -> None:
    """Replace a stub with the file that it names, and adapt the links of each page."""
    file = Path(app.env.doc2path(page))
    if file.suffix == ".include":
        file = ROOT / source[0].strip()
        app.env.note_dependency(file)
        source[0] = file.read_text("utf-8")
    source[0] = with_site_links(source[0], file, page)


def add_guarantees(app: Sphinx, page: str, source: list[str]) -> None:
    """Show the README's guarantees after the first section of the index, because the site has no README."""
    if page == "index":
        readme = ROOT / "README.md"
        app.env.note_dependency(readme)
        (guarantees,) = [part for part in readme.read_text("utf-8").split("\n## ") if part.startswith("Guarantees\n")]
        sections = source[0].split("\n## ")
        sections.insert(2, with_site_links(guarantees, readme, page))
        source[0] = "\n## ".join(sections)


def show_sources(_app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
    """Make a page for each linked file, and one with all Python and SQL files for each linked folder."""
    pages = [*DOCS.rglob("*.md"), *INCLUDES]
    targets = {target_of(page, link) for page in pages for link in LINK.finditer(page.read_text("utf-8"))}
    for path in sorted(filter(is_source, targets)):
        target = path.relative_to(ROOT).as_posix()
        body = [f"<h1>{escape(target)}</h1>"]
        for file in sorted([*path.rglob("*.py"), *path.rglob("*.sql")]) if path.is_dir() else [path]:
            if text := file.read_text("utf-8"):
                body += [f"<h2>{escape(file.relative_to(path).as_posix())}</h2>"] if path.is_dir() else []
                body += [highlight(text, get_lexer_for_filename(file.name), HtmlFormatter())]
        yield f"source/{target}", {"title": target, "body": "\n".join(body)}, "page.html"


def setup(app: Sphinx) -> None:
    """Register the changes to the pages. The sidebar comes first, so that it has only the index's own links."""
    app.connect("source-read", add_sidebar)
    app.connect("source-read", adapt_page)
    app.connect("source-read", add_guarantees)
    app.connect("html-collect-pages", show_sources)
