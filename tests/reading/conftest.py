"""All tests here use mock time. Most talk to one scripted server, or to a first and then a second."""

import pytest

from tests.support.following import StreamServer


@pytest.fixture(autouse=True)
def _mock_time(autojump_clock):
    pass


@pytest.fixture
def peer():
    return StreamServer()


@pytest.fixture
def second():
    return StreamServer()
