"""Scripted peers, one for each session of a connection."""

import pytest

from tests.support.lost import open_over
from tests.support.peer import Peer


@pytest.fixture
def peer():
    return Peer()


@pytest.fixture
def second():
    return Peer()


@pytest.fixture
def third():
    return Peer()


@pytest.fixture
async def conn(request):
    """A connection that must use all of the test's peers, one after another."""
    peers = [request.getfixturevalue(name) for name in ("peer", "second", "third") if name in request.fixturenames]
    async with open_over(*peers) as opened:
        yield opened
