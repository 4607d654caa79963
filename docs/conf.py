"""How Sphinx makes a site of these pages: `nox -s docs`. They are plain Markdown, and can be read without it."""

from __future__ import annotations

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

myst_heading_anchors = 4
myst_enable_extensions = ["attrs_inline"]
suppress_warnings = ["misc.highlighting_failure"]

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
LINK = re.compile(r"\]\((\.\./[^)#]*)[^)]*\)")


def add_sidebar(_app: Sphinx, page: str, source: list[str]) -> None:
    """List the pages in the sidebar under the headings of the index."""
    if page == "index":
        for section in source[0].split("\n## ")[1:]:
            caption = section.partition("\n")[0]
            if pages := re.findall(r"\]\(([\w/-]+)\.md\)", section):
                source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n" + "\n".join(pages) + "\n```\n"


def target_outside(page: Path, link: re.Match[str]) -> str | None:
    """Return the path in the repository that a link leads to, or None if it stays within the site."""
    target = (page.parent / link[1]).resolve()
    return None if target.is_relative_to(DOCS) else target.relative_to(ROOT).as_posix()


def link_to_sources(_app: Sphinx, page: str, source: list[str]) -> None:
    """Point links to other files of the repository at the pages of `show_sources`. Sphinx would offer downloads."""

    def replace(link: re.Match[str]) -> str:
        target = target_outside(DOCS / page, link)
        return f"]({'../' * page.count('/')}source/{target}.html){{.external}}" if target else link[0]

    source[0] = LINK.sub(replace, source[0])


def show_sources(_app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
    """Make a page for each linked file, and one with all Python and SQL files for each linked folder."""
    links = [(page, link) for page in DOCS.rglob("*.md") for link in LINK.finditer(page.read_text("utf-8"))]
    for target in sorted({target for page, link in links if (target := target_outside(page, link))}):
        path = ROOT / target
        body = [f"<h1>{escape(target)}</h1>"]
        for file in sorted([*path.rglob("*.py"), *path.rglob("*.sql")]) if path.is_dir() else [path]:
            if text := file.read_text("utf-8"):
                body += [f"<h2>{escape(file.relative_to(path).as_posix())}</h2>"] if path.is_dir() else []
                body += [highlight(text, get_lexer_for_filename(file.name), HtmlFormatter())]
        yield f"source/{target}", {"title": target, "body": "\n".join(body)}, "page.html"


def setup(app: Sphinx) -> None:
    """Register the sidebar and the pages with sources."""
    app.connect("source-read", add_sidebar)
    app.connect("source-read", link_to_sources)
    app.connect("html-collect-pages", show_sources)
