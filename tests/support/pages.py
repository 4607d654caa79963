"""Finds the pages of the manual by their file names, so a test need not know the folder."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
MANUAL = sorted((ROOT / "docs").rglob("*.md"))
PAGES = [*sorted(ROOT.glob("*.md")), *MANUAL]


def find_page(name):
    """A page of the internals may share its name with a page for users. It is then found as `internals/name`."""
    found = [page for page in MANUAL if page.match(f"{name}.md")]
    (page,) = [page for page in found if page.parent.name != "internals"] or found
    return page


def read_page(name):
    return find_page(name).read_text("utf-8")
