"""No extra is loaded before it is used, and one that fails to load says why. `nox -s extras` installs each alone."""

import subprocess
import sys

import pytest

from tests.project.extras import USES

PACKAGES_OF_EXTRAS = {"click", "h2", "hpack", "opentelemetry", "psycopg", "pydantic", "quickjs", "rich"}

PLAIN_PROGRAM = """
import sys, trio
import trio_extreme.checkpoints, trio_extreme.messages, trio_extreme.testing
from trio_extreme import *
from trio_extreme.embedded import open_node

async def main():
    async with open_node(port=None, projections=True) as node:
        async with open_connection(node.settings, connect=node.connect) as conn:
            await conn.append("people", NewEvent.json("Born", {}))
            assert [event.json() async for event in conn.read_stream("people")] == [{}]

trio.run(main)
print(*{name.partition(".")[0] for name in sys.modules})
"""


@pytest.mark.slow
def test_a_program_without_extras_loads_none():
    ran = subprocess.run([sys.executable, "-c", PLAIN_PROGRAM], capture_output=True, text=True, check=True)
    loaded = set(ran.stdout.split())
    assert "trio_extreme" in loaded
    assert loaded & PACKAGES_OF_EXTRAS == set()


@pytest.mark.slow
def test_the_code_for_copies_is_loaded_when_it_is_used():
    program = (
        "import sys, trio_extreme as te; print('trio_extreme.copying' in sys.modules, 'open_copier' in dir(te), "
        "te.copying.open_copier is te.open_copier, hasattr(te, 'open_copy'))"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ran.stdout.split() == ["False", "True", "True", "False"]


@pytest.mark.slow
def test_listeners_commands_and_sql_are_loaded_when_they_are_used():
    program = "import sys, trio_extreme as te; print(*sys.modules); print(te.listeners.__name__, te.Retry.__name__)"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    loaded, used = ran.stdout.splitlines()
    assert [part for part in ("listeners.listener", "aggregates", "checkpoints.sql.") if f".{part}" in loaded] == []
    assert used == "trio_extreme.listeners Retry"


@pytest.mark.slow
def test_admin_and_the_stores_in_files_are_loaded_when_they_are_used():
    program = (
        "import sys, trio_extreme; print(*sorted({'sqlite3', 'trio_extreme.admin.admin'} & sys.modules.keys())); "
        "from trio_extreme import *; print(Admin.__name__, FileCheckpoints.__name__, SqliteTransaction.__name__)"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ran.stdout.splitlines() == ["", "Admin FileCheckpoints SqliteTransaction"]


def errors_of(program, folder):
    """Run a program that fails, with the packages in a folder before all others. Return its standard error."""
    command = [sys.executable, "-c", f"import sys; sys.path.insert(0, {str(folder)!r}); {program}"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode != 0
    return ran.stderr


@pytest.mark.slow
@pytest.mark.parametrize("package", USES)
def test_a_missing_package_is_reported_with_its_remedy(package, tmp_path):
    assert "pip install" in errors_of(f"sys.modules[{package!r}] = None; {USES[package]}", tmp_path).splitlines()[-1]


@pytest.mark.parametrize(
    "package", [pytest.param(each, marks=[] if each in ("psycopg", "rich") else pytest.mark.slow) for each in USES]
)
@pytest.mark.parametrize(
    ("source", "cause"),
    [
        pytest.param("raise ImportError('DLL load failed')", "DLL load failed", marks=pytest.mark.slow),
        ("from ._lost_part import everything", "_lost_part"),
    ],
    ids=["library", "module"],
)
def test_a_package_that_fails_to_import_is_not_reported_as_missing(package, source, cause, tmp_path):
    (tmp_path / package).mkdir()
    (tmp_path / package / "__init__.py").write_text(source)
    errors = errors_of(USES[package], tmp_path)
    assert cause in errors.splitlines()[-1]
    assert "pip install" not in errors


@pytest.mark.slow
def test_a_project_may_have_its_own_secrets_module(tmp_path):
    (tmp_path / "secrets.py").write_text('PASSWORD = "changeit"', "utf-8")
    modules = "trio_extreme.aio, trio_extreme.blocking, trio_extreme.browsing.serving, trio_extreme.cli.demo"
    program = f"import sys, {modules}\n{PLAIN_PROGRAM}\nassert 'secrets' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, check=True)
