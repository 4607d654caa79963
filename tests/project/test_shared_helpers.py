"""No file imports from a test file. Helpers that several files need are in tests/support."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
IMPORT_OF_TESTS = re.compile(r"^ *(from|import) tests\b[^#\n]*\btest_", re.MULTILINE)
TESTS_OF_TESTS = ["project/test_dropped_subscriptions.py"]
"""Files that import other tests in order to run them under other conditions."""


def test_no_file_imports_from_a_test_file():
    importers = [path for path in TESTS.rglob("*.py") if IMPORT_OF_TESTS.search(path.read_text("utf-8"))]
    assert [path.relative_to(TESTS).as_posix() for path in importers] == TESTS_OF_TESTS
