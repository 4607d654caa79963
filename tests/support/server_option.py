"""`pytest --server URL` runs the tests with the marker `server` against a running server, on the real clock.

`pytest --cluster` runs them against an embedded cluster in memory, over both protocols.

Without an option, they run on the embedded node like all others. tests/README.md has the rules for these tests.
"""

import json
from types import SimpleNamespace
from uuid import uuid4

import pytest
import trio

from tests.support.server import unique_names
from trio_extreme import NewEvent, Settings, TrioExtremeError, WrongExpectedVersion, open_admin, open_connection
from trio_extreme.admin.operation import Operation
from trio_extreme.admin.requests import AdminRequest

SETTINGS = pytest.StashKey[Settings]()
VERSION = pytest.StashKey[str]()


def pytest_addoption(parser):
    parser.addoption("--server", metavar="URL", help="run only the tests marked `server`, against this server")
    parser.addoption(
        "--cluster", action="store_true", help="run only the tests marked `server`, against an embedded cluster"
    )


def pytest_configure(config):
    url = config.getoption("server")
    if url is not None and config.getoption("cluster"):
        raise pytest.UsageError("--server and --cluster cannot be combined; pass the URL of a cluster to --server")
    if url is not None or config.getoption("cluster"):
        # This replaces the default of pyproject.toml, which leaves out the slow tests. `-k` still selects.
        config.option.markexpr = "server and not bridge"
    if url is None:
        return
    try:
        settings = config.stash[SETTINGS] = Settings.from_url(url)
        config.stash[VERSION] = trio.run(inspect_server, settings)
    except TrioExtremeError as error:
        msg = f"--server needs the URL of a running server, with the login of an administrator: {error}"
        raise pytest.UsageError(msg) from None


def pytest_report_header(config):
    return [f"server: version {config.stash[VERSION]}"] if VERSION in config.stash else []


async def inspect_server(settings):
    """Check the user's permissions, and return the server's version."""
    async with open_connection(settings.replace(first_attempts=3)) as conn:
        await conn.head()
        if settings.grpc:
            return await ask_web_interface(settings)
        # The TCP protocol has no version number. Only 3.9 omits the stream's last number from this error.
        with pytest.raises(WrongExpectedVersion) as info:
            await conn.append(f"test_{uuid4().hex}", NewEvent("NeverWritten"), expected=1)
        return "3.9" if info.value.actual is None else "4.0 or later"


async def ask_web_interface(settings):
    async def ask(web):
        return json.loads((await web.exchange("GET", "/info")).body)["esVersion"]

    request = AdminRequest("asking for the server's version", "GET", "/info")
    async with open_admin(settings) as admin:
        return await admin._sender.send(Operation(request, ask, lambda grpc: ask(grpc.web)), None)


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc):
    """Run each test once for each protocol of the server, and not for each version that the node imitates."""
    test = metafunc.definition
    config = metafunc.config
    if test.get_closest_marker("server") and (VERSION in config.stash or config.getoption("cluster")):
        versions = [config.stash[VERSION]] if VERSION in config.stash else ["23.10", "26.1"]
        test.own_markers[:] = [mark for mark in test.own_markers if mark.args[:1] != ("version",)]
        test.add_marker(pytest.mark.parametrize("version", versions))


@pytest.fixture(autouse=True)
def real_server(request):
    """The replacement for the fixture `node`, or None without `--server`. It has no `faults`."""
    if SETTINGS not in request.config.stash:
        yield None
        return
    with unique_names():
        yield SimpleNamespace(settings=request.config.stash[SETTINGS], connect=None)
