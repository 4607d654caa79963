"""Tools such as PyInstaller bundle only the modules that import statements lead to."""

from modulefinder import ModuleFinder
from pathlib import Path

import pytest

import trio_extreme

PACKAGE = Path(trio_extreme.__file__).parent
PUBLIC = ["__main__", "aio", "blocking", "checkpoints.django", "checkpoints.sqlalchemy", "telemetry", "testing"]
PUBLIC += ["former_pickles", "testing.aio", "testing.blocking"]
# Django imports the modules of an app by their names.
PUBLIC += ["django.apps", "django.models", "django.migrations.0001_initial"]


def found_from(*modules):
    finder = ModuleFinder([str(PACKAGE.parent)])
    for module in modules:
        finder.import_hook(f"trio_extreme.{module}")
    return {Path(module.__file__) for module in finder.modules.values() if module.__file__}


@pytest.mark.slow
def test_import_statements_lead_to_every_module():
    assert set(PACKAGE.rglob("*.py")) - found_from(*PUBLIC) == set()


@pytest.mark.slow
def test_a_store_leads_to_its_own_driver_only():
    drivers = {path.parent.name for path in found_from("checkpoints.sqlalchemy") if path.parents[1].name == "drivers"}
    assert ("sqlalchemy" in drivers, "django" in drivers) == (True, False)
