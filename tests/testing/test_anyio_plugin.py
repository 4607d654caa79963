"""The fixtures in a project whose tests run through anyio's pytest plugin."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

ON_TRIO = """
import pytest
import trio.testing
from hypothesis import HealthCheck, given, settings, strategies
from trio_extreme import NewEvent

pytestmark = pytest.mark.anyio

@pytest.fixture
def anyio_backend():
    return "trio"

@pytest.fixture(params=["4.1.1", "26.1"])
def event_store_options(request):
    return {"version": request.param}

async def test_append(event_store_connection):
    assert (await event_store_connection.append("people", NewEvent("Born"))).last == 0

@settings(deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(strategies.booleans())
async def test_property(event_store_connection, flag):
    await event_store_connection.ping()

class TestSimulatedTime:
    @pytest.fixture
    def anyio_backend(self):
        return ("trio", {"clock": trio.testing.MockClock(autojump_threshold=0)})

    async def test_restart(self, event_store, event_store_connection):
        event_store.faults.restart(down=200)
        await trio.sleep(210)
        assert (await event_store_connection.append("people", NewEvent("Born"))).last == 0
"""

ON_BOTH_BACKENDS = """
import pytest

@pytest.mark.anyio
async def test_ping(event_store_connection):
    await event_store_connection.ping()

@pytest.mark.parametrize("anyio_backend", ["trio"])
def test_plain(anyio_backend, event_store):
    pass
"""


def run_pytest(source, folder, *arguments):
    (folder / "test_people.py").write_text(source, "utf-8")
    command = [sys.executable, "-m", "pytest", "-p", "no:asyncio", "-W", "error", *arguments]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, check=False, encoding="utf-8")
    return done.stdout + done.stderr


@pytest.mark.parametrize("arguments", [[], ["-p", "no:trio"]], ids=["with pytest-trio", "alone"])
def test_the_fixtures_work_on_trio(tmp_path, arguments):
    assert "= 6 passed in" in run_pytest(ON_TRIO, tmp_path, *arguments)


def test_only_the_tests_without_a_running_trio_are_rejected(tmp_path):
    output = run_pytest(ON_BOTH_BACKENDS, tmp_path)
    assert "1 passed, 2 errors" in output
    assert 'under asyncio: define a fixture `anyio_backend` that returns "trio"' in output
    assert "write `async def`" in output


def test_a_test_that_both_plugins_would_run_is_rejected(tmp_path):
    output = run_pytest(ON_TRIO, tmp_path, "-o", "trio_mode=true")
    assert "6 errors" in output
    assert "remove `trio_mode = true`" in output
