"""Takes SQL, commands and options from the upgrade guide and the advisories, so that a test runs what readers copy."""

import re

from tests.documents.pages import read_page


def code_in_step(symptom):
    """Return the code in "what to do" of the one row that has this text in the column before."""
    pages = read_page("upgrading") + read_page("advisories")
    rows = re.findall(r"\| ([^|\n]+) \| ([^|\n]+) \|$", pages, re.MULTILINE)
    (step,) = [step for how_to_tell, step in rows if symptom in how_to_tell]
    return re.findall(r"`([^`]+)`", step)
