"""The tests and the pickles of releases find the modules that have moved."""

import pickle
from importlib.util import find_spec

import pytest

from tests.released.renames import MODULES, rename_modules, update_tests
from trio_extreme import blocking, copying

DRIVERS = "trio_extreme.checkpoints.drivers"


def test_each_new_name_is_a_module():
    assert [name for name in MODULES.values() if find_spec(f"trio_extreme.{name}") is None] == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("from trio_extreme.faces import calls", "from trio_extreme.bridge import calls"),
        ("'trio_extreme.copying.projections._POLL'", "'trio_extreme.copying.projections.projections._POLL'"),
        (f"from {DRIVERS}.django import Database", f"from {DRIVERS}.django.driver import Database"),
        (
            f"from {DRIVERS} import jobs, psycopg",
            f"from {DRIVERS} import jobs\nfrom {DRIVERS}.psycopg import driver as psycopg",
        ),
    ],
)
def test_only_previous_names_are_replaced(old, new):
    assert rename_modules(old) == new
    assert rename_modules(new) == new


def test_the_programs_of_a_release_are_not_changed(tmp_path):
    for name in ("tests", "examples"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "a.py").write_text("import trio_extreme.faces", "utf-8")
    update_tests(tmp_path)
    assert (tmp_path / "tests/a.py").read_text("utf-8") == "import trio_extreme.bridge"
    assert (tmp_path / "examples/a.py").read_text("utf-8") == "import trio_extreme.faces"


@pytest.mark.parametrize(
    ("module", "public"),
    [
        ("faces.on_threads", blocking.Handlers),
        ("faces.cancel_scopes", blocking.CancelScope),
        ("copying.checkpoints", copying.move_checkpoints),
    ],
)
def test_a_pickle_finds_a_public_name_in_its_previous_module(module, public):
    reference = pickle.GLOBAL + f"trio_extreme.{module}\n{public.__name__}\n".encode() + pickle.STOP
    assert pickle.loads(reference) is public  # noqa: S301 - our own bytes
