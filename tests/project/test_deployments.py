"""The package works from a zip file without `dist-info`, and when several threads import its parts at once."""

import ast
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from zipfile import ZipFile

import pytest

import trio_extreme

PACKAGE = Path(trio_extreme.__file__).parent

pytestmark = pytest.mark.slow


def run_python(*arguments, **options):
    command = [sys.executable, *arguments]
    ran = subprocess.run(command, capture_output=True, encoding="utf-8", check=False, timeout=60, **options)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.split()


# --- a zip file

FROM_ZIP = """
import importlib.metadata, sys
import trio_extreme
from trio_extreme import NewEvent, blocking
from trio_extreme.testing import serve_event_store

assert ".zip" in trio_extreme.__file__
find = importlib.metadata.Distribution.from_name

def find_others(name):
    if name.replace("-", "_") == "trio_extreme":
        raise importlib.metadata.PackageNotFoundError(name)
    return find(name)

importlib.metadata.Distribution.from_name = find_others
"""

BOTH_PROTOCOLS = """
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from trio_extreme.telemetry import instrument, observe

exporter = InMemorySpanExporter()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
for version in "5.0", "26.1":
    with serve_event_store(version=version) as server, blocking.open_connection(server.settings) as conn:
        print(instrument(conn, tracer_provider=provider).append("orders", NewEvent("Placed")).last)
        listener = blocking.Listener(conn, "orders", print, checkpoints=trio_extreme.MemoryCheckpoints())
        observe(listener, meter_provider=MeterProvider())
print(*{span.instrumentation_scope.version for span in exporter.get_finished_spans()})
"""

PROJECTION = """
with serve_event_store(projections=True) as server:
    with blocking.open_connection(server.settings) as conn, blocking.open_admin(server.settings) as admin:
        conn.append("orders", NewEvent("Placed"))
        admin.create_projection("count", "fromStream('orders').when({$init: () => ({n: 0}), $any: s => { s.n++ }})")
        server.wait_for_projections()
        print(admin.projection_state("count")["n"])
"""


@pytest.fixture(scope="module")
def run_from_zip(tmp_path_factory):
    folder = tmp_path_factory.mktemp("deployed")
    # It has no entries for folders, like the archives of many tools.
    with ZipFile(folder / "libraries.zip", "w") as archive:
        for path in PACKAGE.rglob("*.*"):
            if "__pycache__" not in path.parts:
                archive.write(path, path.relative_to(PACKAGE.parent))
    variables = os.environ | {"PYTHONPATH": str(folder / "libraries.zip")}
    return lambda program: run_python("-c", FROM_ZIP + program, cwd=folder, env=variables)


def test_both_protocols_and_telemetry_work_from_a_zip_file_without_metadata(run_from_zip):
    assert run_from_zip(BOTH_PROTOCOLS) == ["0", "0", trio_extreme.__version__]


@pytest.mark.skipif(find_spec("_quickjs") is None, reason="it needs the extra `projections`")
def test_a_javascript_projection_runs_from_a_zip_file(run_from_zip):
    assert run_from_zip(PROJECTION) == ["1"]


# --- threads


def imports_of(path):
    """Return the modules of the package that a file imports, in order, with those that it only names for types."""
    found = []
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("trio_extreme."):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
            found += [name if name in MODULES else node.module for name in names]
    return found


MODULES = {
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}


def test_a_package_that_imports_its_own_modules_is_imported_before_them():
    """Python locks a module, and then its package. A thread that imports the package takes the locks the other way."""
    imports = {module: imports_of(path) for module, path in MODULES.items()}
    eager = {name for name, found in imports.items() if any(each.startswith(f"{name}.") for each in found)}
    # These two are imported before any other code of ours runs, and the command line imports in one thread.
    eager -= {"trio_extreme", "trio_extreme.checkpoints"}
    wrong = []
    for module, found in imports.items():
        for index, imported in enumerate(found):
            # The lock of the outermost package covers those inside it.
            package = min((name for name in eager if imported.startswith(f"{name}.")), key=len, default=None)
            is_outside = not f"{module}.".startswith((f"{package}.", "trio_extreme.cli."))
            if package and is_outside and package not in found[:index]:
                wrong.append(f"{module} imports {imported} before {package}")
    assert wrong == []


def test_a_module_of_admin_does_not_import_those_that_depend_on_it():
    program = "import sys, trio_extreme.admin.http; print('trio_extreme.admin.admin' in sys.modules)"
    assert run_python("-c", program) == ["False"]


TOGETHER = """
import sys, threading, trio_extreme
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

names = ["Listener", "Handlers", "Retry", "Aggregates", "SqliteCheckpoints", "GroupListener", "Admin", "Copier"]
names += ["UserDetails", ".aio", ".blocking", ".telemetry", ".testing", ".testing.aio", ".embedded"]
together = threading.Barrier(len(names))
sys.setswitchinterval(0.0001)

def use(name):
    together.wait()
    return import_module(name, "trio_extreme") if name[0] == "." else getattr(trio_extreme, name)

with ThreadPoolExecutor(len(names)) as pool:
    print(len(list(pool.map(use, names))))
"""


def test_threads_may_first_use_different_names_at_the_same_moment():
    for _ in range(3):
        assert run_python("-c", TOGETHER) == ["15"]
