"""The top conftest.py for the tests of a release, when former_tests.py runs them against today's package."""

import json
from pathlib import Path

import pytest

import trio_extreme

HERE = Path(__file__).parent
PLAN = json.loads((HERE / "plan.json").read_text())
SELECTED = set(PLAN["selected"])
FILES = {HERE / test.partition("::")[0] for test in SELECTED}


def pytest_sessionstart():
    imported = Path(trio_extreme.__file__).resolve().parents[1]
    if imported != Path(PLAN["checkout"]):
        raise pytest.UsageError(f"trio_extreme is imported from {imported}, not from {PLAN['checkout']}")


def pytest_ignore_collect(collection_path):
    is_needed = any(file.is_relative_to(collection_path) for file in FILES)
    return None if is_needed else True


def function_of(test):
    """Return a pytest id without its parameters. The methods of a class count as that class."""
    return "::".join(test.partition("[")[0].split("::")[:2])


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    items[:] = [item for item in items if function_of(item.nodeid) in SELECTED]
    unused = set(PLAN["corrected"])
    for item in items:
        # A name without parameters stands for all of them.
        for listed in {item.nodeid, function_of(item.nodeid)} & PLAN["corrected"].keys():
            item.add_marker(pytest.mark.xfail(reason=PLAN["corrected"][listed], strict=True))
            unused.discard(listed)
    if unused and config.args_source is not pytest.Config.ArgsSource.ARGS:
        raise pytest.UsageError(f"these are listed as corrected, but are no selected tests: {sorted(unused)}")
