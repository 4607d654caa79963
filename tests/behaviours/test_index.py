"""Every behaviour in index.toml names tests that exist."""

import tomllib
from pathlib import Path

from tests.support.named_tests import exists


def missing(index):
    """Return the named tests that do not exist."""
    tests = {test for section in index.values() for named in section.values() for test in aslist(named)}
    return sorted(test for test in tests if not exists(test))


def aslist(named):
    return [named] if isinstance(named, str) else named


def test_every_behaviour_names_tests_that_exist():
    index = tomllib.loads(Path(__file__).with_name("index.toml").read_text("utf-8"))
    assert len(index) > 10
    assert missing(index) == []


def test_a_missing_test_is_found():
    here = "behaviours/test_index.py"
    gone = [f"{here}::test_gone", "behaviours/gone.py::test_x"]
    assert missing({"x": {"a": f"{here}::test_a_missing_test_is_found", "b": gone}}) == sorted(gone)
