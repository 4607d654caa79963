"""Takes SQL, commands and options from the upgrade steps and the repairs, so that a test runs what readers copy."""

import re
from pathlib import Path
from textwrap import dedent

from tests.support.pages import read_page

CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"


def code_in_step(symptom):
    """Return the code spans and blocks in what to do, for the one step that has this text in what applies."""
    upgrading = read_page("upgrading")
    rows = re.findall(r"\| ([^|\n]+) \| ([^|\n]+) \|$", upgrading, re.MULTILINE)
    both = CHANGELOG.read_text("utf-8") + upgrading
    bullets = re.findall(r"^- \*\*(.+?)\*\*(.*?)(?=^\S|\Z)", both, re.MULTILINE | re.DOTALL)
    (step,) = [step for applies, step in rows + bullets if symptom in " ".join(applies.split())]
    return [dedent(block).strip() or span for block, span in re.findall(r"```\w*\n(.*?)```|`([^`]+)`", step, re.DOTALL)]
