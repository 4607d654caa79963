"""`pytest --server URL` runs the tests with the marker `server` against a running server, on the real clock.

Without the option, they run on the embedded node like all others. CONTRIBUTING.md has the rules for these tests.
"""

from types import SimpleNamespace

import pytest
import trio

from tests.support.server import unique_names
from trio_extreme import Settings, TrioExtremeError, open_connection

SETTINGS = pytest.StashKey[Settings]()


def pytest_addoption(parser):
    parser.addoption("--server", metavar="URL", help="run only the tests marked `server`, against this server")


def pytest_configure(config):
    if (url := config.getoption("server")) is None:
        return
    try:
        settings = config.stash[SETTINGS] = Settings.from_url(url)
        if not hasattr(config, "workerinput"):
            trio.run(check_permissions, settings)
    except TrioExtremeError as error:
        msg = f"--server needs the URL of a running server, with the login of an administrator: {error}"
        raise pytest.UsageError(msg) from None
    # This replaces the default of pyproject.toml, which leaves out the slow tests. `-k` still selects.
    config.option.markexpr = "server and not faces"


async def check_permissions(settings):
    async with open_connection(settings.replace(first_attempts=3)) as conn:
        await conn.head()


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc):
    """Run each test once, and not once for each version that the node imitates."""
    test = metafunc.definition
    if SETTINGS in metafunc.config.stash and test.get_closest_marker("server"):
        test.own_markers[:] = [mark for mark in test.own_markers if mark.args[:1] != ("version",)]
        test.add_marker(pytest.mark.parametrize("version", ["server"]))


@pytest.fixture(autouse=True)
def real_server(request):
    """The replacement for the fixture `node`, or None without `--server`. It has no `faults`."""
    if SETTINGS not in request.config.stash:
        yield None
        return
    with unique_names():
        yield SimpleNamespace(settings=request.config.stash[SETTINGS], connect=None)
