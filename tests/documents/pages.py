"""Finds the pages of the manual. Their file names are unique, so a test need not know the folder."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
MANUAL = sorted((ROOT / "docs").rglob("*.md"))
PAGES = [*sorted(ROOT.glob("*.md")), *MANUAL]


def find_page(name):
    (page,) = [page for page in MANUAL if page.stem == name]
    return page


def read_page(name):
    return find_page(name).read_text("utf-8")
