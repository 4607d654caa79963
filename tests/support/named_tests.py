"""Finds the tests that index.toml and selection.toml name."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]


def exists(test):
    file, _, name = test.partition("::")
    path = TESTS / file
    return path.is_file() and re.search(rf"^(async )?def {name}\(", path.read_text("utf-8"), re.MULTILINE)
