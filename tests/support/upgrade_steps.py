"""Takes SQL, commands and options from the upgrade steps and the repairs, so that a test runs what readers copy."""

import re
from pathlib import Path
from textwrap import dedent

from tests.support.pages import read_page

CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"


def code_in_step(symptom):
    """Return the code spans and blocks in what to do, for the one step that has this text in what applies."""
    rows = re.findall(r"\| ([^|\n]+) \| ([^|\n]+) \|$", read_page("upgrading"), re.MULTILINE)
    bullets = re.findall(r"^- \*\*(.+?)\*\*(.*?)(?=^\S|\Z)", CHANGELOG.read_text("utf-8"), re.MULTILINE | re.DOTALL)
    (step,) = [step for applies, step in rows + bullets if symptom in " ".join(applies.split())]
    return [dedent(block).strip() or span for block, span in re.findall(r"```\w*\n(.*?)```|`([^`]+)`", step, re.DOTALL)]
