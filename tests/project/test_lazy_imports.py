"""A program imports only the features that it uses, and imports nothing while it recovers or closes.

A process may have no free file descriptors by then, or a deploy may have replaced the library's files.
"""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import trio_extreme
from tests.project.extras import USES
from tests.support.bridge_apis import NEVER_CLOSES
from tests.support.example_processes import url_of
from trio_extreme import NewEvent, PersistentSettings, blocking
from trio_extreme.testing.threaded import serve_event_store

pytestmark = pytest.mark.slow

RECOVERS = """
        async with conn.subscribe("orders") as events:
            await anext(events)
            before = set(sys.modules)
            # The test cuts the connection when it has read this line.
            print(flush=True)
            input()
            await conn.append("orders", NewEvent("Placed"))
            await anext(events)
            try:
                await conn.append("orders", NewEvent("Placed"), expected=NO_STREAM)
            except WrongExpectedVersion:
                assert conn.statistics().reconnects
    print(*set(sys.modules) - before)
"""


def script(api, body):
    """Return a program that appends an event through this API, and then runs the body."""
    module = "trio_extreme" if api == "trio" else f"trio_extreme.{api}"
    text = f"""
import sys
from trio_extreme import NO_STREAM, NewEvent, WrongExpectedVersion
from {module} import open_connection

async def main():
    async with open_connection(sys.argv[1]) as conn:
        await conn.append("orders", NewEvent("Placed"))
{body}
"""
    if api == "blocking":
        return text.replace("async ", "").replace("await ", "").replace("anext", "next") + "main()"
    return text + ("import trio; trio.run(main)" if api == "trio" else "import asyncio; asyncio.run(main())")


@pytest.fixture(params=["4.1.1", "26.1"])
def server(request):
    with serve_event_store(version=request.param) as server:
        yield server


@pytest.mark.parametrize("api", ["trio", "aio", "blocking"])
def test_a_short_script_imports_no_other_feature(server, api):
    command = [sys.executable, "-c", script(api, "    print(*sys.modules)"), url_of(server)]
    imported = set(subprocess.check_output(command, text=True).split())
    assert "trio_extreme.client.connection" in imported
    features = ["admin.admin", "aggregates.commands", "checkpoints.sql.session", "copying", "listeners.listener"]
    assert imported.isdisjoint(["pydantic", "sqlite3", *(f"trio_extreme.{name}" for name in features)])


@pytest.mark.parametrize("api", ["trio", "aio", "blocking"])
def test_a_reconnect_a_conflict_and_closing_import_nothing(server, api):
    command = [sys.executable, "-c", script(api, RECOVERS), url_of(server)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        program.stdout.readline()
        server.call(lambda node: node.faults.kill_connections())
        imported, _ = program.communicate("\n", timeout=60)
    assert (program.returncode, imported.split()) == (0, [])


def test_no_lazy_name_is_used_to_handle_an_error_or_to_clean_up():
    found = []
    for path in Path(trio_extreme.__file__).parent.rglob("*.py"):
        tree = ast.parse(path.read_text("utf-8"))
        imports = [node for node in tree.body if getattr(node, "is_lazy", False)]
        names = {alias.asname or alias.name for node in imports for alias in node.names}
        for node in ast.walk(tree) if names else ():
            if isinstance(node, ast.Try | ast.TryStar):
                parts = [each for part in (*node.handlers, *node.finalbody) for each in ast.walk(part)]
                found += [f"{path}:{each.lineno}" for each in parts if isinstance(each, ast.Name) and each.id in names]
    assert found == []


# --- programs that make all imports lazy


def run_lazily(*arguments):
    return subprocess.run([sys.executable, "-X", "lazy_imports=all", *arguments], capture_output=True, check=False)


def test_the_demo_runs_with_lazy_imports():
    ran = run_lazily("-m", "trio_extreme", "demo")
    assert ran.returncode == 0, ran.stderr


def test_nothing_is_imported_lazily_while_python_shuts_down(event_store_server):
    url = event_store_server.connection_string
    with blocking.open_connection(url) as conn:
        conn.append("people", [NewEvent("Born") for _ in range(3)])
        conn.create_persistent("people", "group", PersistentSettings(start_from=0))
    program = f"{NEVER_CLOSES}\nreader = conn.read_stream('people', page_size=1)\nnext(reader)"
    ran = run_lazily("-c", program, "", url)
    assert (ran.returncode, ran.stderr.decode()) == (0, "")


@pytest.mark.parametrize("package", ["django", "psycopg", "sqlalchemy"])
def test_a_store_reports_its_missing_package_with_lazy_imports(package):
    assert b"pip install" in run_lazily("-c", f"import sys; sys.modules[{package!r}] = None; {USES[package]}").stderr
