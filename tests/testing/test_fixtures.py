import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from trio_extreme import InvalidArgument, NewEvent, open_connection
from trio_extreme.embedded import User
from trio_extreme.testing.threaded import serve_event_store


async def test_the_node_runs_in_memory_under_a_mock_clock(event_store, event_store_connection, autojump_clock):
    event_store.faults.restart(down=20)
    await event_store_connection.append("people", NewEvent("PersonCreated"))
    assert trio.current_time() > 20
    assert event_store_connection.statistics().reconnects == 1
    # A node without sockets reports the default port.
    assert event_store.port == 1113


async def test_the_node_listens_on_a_free_port_under_a_real_clock(event_store, event_store_connection):
    assert event_store.port not in (0, 1113)
    await event_store_connection.append("people", NewEvent("PersonCreated"))
    async with open_connection(event_store.settings) as other:
        assert await other.last_number("people") == 0


@pytest.mark.parametrize("event_store_options", [{"version": "20.10"}, {"version": "3.9.4"}], ids=["20.10", "3.9.4"])
async def test_options_can_be_parametrized(event_store, event_store_options, autojump_clock):
    assert event_store.version.startswith(event_store_options["version"])


class TestOverridden:
    @pytest.fixture
    def event_store_options(self, tmp_path):
        return {"path": tmp_path / "shop.db", "projections": True, "users": {"jane": User("secret")}}

    async def test_options_may_come_from_fixtures(self, event_store, event_store_connection, tmp_path, autojump_clock):
        settings = event_store.settings.replace(username="jane", password="secret")
        async with open_connection(settings, connect=event_store.connect) as jane:
            await jane.append("order-1", NewEvent("OrderPlaced"))
        await trio.sleep(1)
        assert await event_store_connection.last_number("$ce-order") == 0
        assert (tmp_path / "shop.db").exists()


def run(source, folder, *arguments):
    """Run pytest in another process, which prints at the end which of our packages it has imported."""
    (folder / "test_orders.py").write_text(source, "utf-8")
    program = (
        "import sys, pytest; status = pytest.main(sys.argv[1:]); "
        "print('imported', *sorted({'trio', 'google.protobuf', 'trio_extreme'} & sys.modules.keys())); sys.exit(status)"
    )
    # Where pytest-asyncio is installed, it warns that this project does not configure it.
    options = ["-p", "no:cacheprovider", "-p", "no:asyncio", "-W", "error"]
    command = [sys.executable, "-c", program, *options, *arguments, "test_orders.py"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, check=False, encoding="utf-8")


@pytest.mark.long
def test_the_documented_tests_pass_in_another_project(tmp_path):
    page = (Path(__file__).parents[2] / "docs/guides/testing.md").read_text("utf-8")
    first, several, *_ = re.findall(r"```python\n(.+?)```", page, re.DOTALL)
    done = run(first + "\n\n" + several, tmp_path, "-o", "trio_mode=true")
    assert "3 passed" in done.stdout, done.stdout + done.stderr


def test_without_pytest_trio_the_plugin_says_what_to_install_and_imports_nothing(tmp_path):
    # The other two plugins would import Trio too.
    others = [argument for name in ("trio", "hypothesispytest", "anyio") for argument in ("-p", f"no:{name}")]
    done = run("def test_me(event_store_connection):\n    pass\n", tmp_path, *others)
    assert "needs pytest-trio, which runs tests under Trio: pip install pytest-trio" in done.stdout, done.stderr
    assert "For asyncio or blocking code, use event_store_server" in done.stdout
    assert done.stdout.splitlines()[-1] == "imported"


def test_a_test_without_trio_fails_with_a_remedy(request, event_store_options):
    with pytest.raises(pytest.fail.Exception, match=r"write `async def`, and `@pytest.mark.trio` above it"):
        request.getfixturevalue("event_store")
    assert event_store_options == {}


def test_a_node_in_a_thread_closes_its_file_when_the_block_fails(tmp_path):
    async def append(server):
        async with open_connection(server.connection_string) as conn:
            return (await conn.append("people", NewEvent("PersonCreated"))).last

    for number in "01":
        with pytest.raises(KeyError, match=number), serve_event_store(path=tmp_path / "shop.db") as server:
            raise KeyError(trio.run(append, server))


def test_a_node_in_a_thread_raises_its_error_in_the_test():
    with pytest.raises(InvalidArgument, match="version"), serve_event_store(version="1.0"):
        pass
