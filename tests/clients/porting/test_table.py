"""The table of differences has no row that the comparisons leave out."""

import re
from pathlib import Path

from tests.clients.porting.guide import ROWS


def test_each_row_has_a_comparison():
    sources = "".join(path.read_text("utf-8") for path in Path(__file__).parent.glob("test_*.py"))
    compared = {subject for _, subject in re.findall(r"""find_row\((["'])(.+?)\1\)""", sources)}
    assert {row.subject for row in ROWS} == compared
