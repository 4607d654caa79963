"""How Sphinx makes a site of these pages: `nox -s docs`. They are plain Markdown, and can be read without it."""

from __future__ import annotations

import re
from importlib.metadata import version as version_of
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sphinx.application import Sphinx

project = "trio_extreme"
author = "The trio_extreme authors"
release = version = version_of("trio-extreme")

extensions = ["myst_parser"]
html_theme = "furo"
html_title = f"{project} {release}"

myst_heading_anchors = 4
# The tests check the links, also those to files of the repository that the site lacks.
suppress_warnings = ["myst.xref_missing", "misc.highlighting_failure"]


def add_sidebar(_app: Sphinx, page: str, source: list[str]) -> None:
    """List the pages in the sidebar, in the order in which the index links to them."""
    if page == "index":
        pages = dict.fromkeys(re.findall(r"\]\(([\w/-]+)\.md\)", source[0]))
        source[0] += "\n```{toctree}\n:hidden:\n" + "\n".join(pages) + "\n```\n"


def setup(app: Sphinx) -> None:
    """Register the sidebar."""
    app.connect("source-read", add_sidebar)
