"""The bridge is tested over real sockets, with a node in another thread."""

import logging

import pytest

from tests.support.bridge_apis import AIO, BLOCKING, trio_threads, wait_until
from tests.support.leaks import open_sockets
from trio_extreme.testing.threaded import serve_event_store


@pytest.fixture(params=[pytest.param("4.1.1", marks=pytest.mark.long), "26.1"])
def version(request):
    """The bridge knows no protocol, so most tests need the second only in the long run."""
    return request.param


@pytest.fixture(params=[AIO, BLOCKING], ids=["aio", "blocking"])
def face(request):
    return request.param


@pytest.fixture
def server(version, caplog):
    """A node. After the test, no thread and no socket may be left, and no thread may have logged a crash."""
    before = open_sockets()
    with serve_event_store(version=version, insecure=False) as serving:
        yield serving
    wait_until(lambda: not trio_threads() and open_sockets() <= before)
    assert not [record for record in caplog.get_records("call") if record.exc_info and record.levelno >= logging.ERROR]


@pytest.fixture
def settings(server):
    return server.settings
