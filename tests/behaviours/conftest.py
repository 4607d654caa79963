import pytest

from tests.support.helpers import new_events
from tests.support.peer import Peer, open_to
from tests.support.server import unique
from trio_extreme import ANY
from trio_extreme.embedded import VERSIONS

OTHERS = [pytest.param(version, marks=pytest.mark.long) for version in VERSIONS if version not in ("4.1.1", "26.1")]


@pytest.fixture(params=["4.1.1", "26.1", *OTHERS])
def version(request):
    """Use one server of each protocol by default. tests/client/test_versions.py checks the differences between all."""
    return request.param


@pytest.fixture
async def three_events(conn):
    """The stream "people" has events 0, 1 and 2."""
    await conn.append(unique("people"), new_events(3))


@pytest.fixture
async def soft_deleted(conn, three_events):
    await conn.delete_stream(unique("people"), expected=ANY)


@pytest.fixture
async def hard_deleted(conn, three_events):
    await conn.delete_stream(unique("people"), expected=ANY, hard=True)


@pytest.fixture
def peer(autojump_clock):
    return Peer()


@pytest.fixture
async def peer_conn(peer):
    """A connection to the scripted peer."""
    async with open_to(peer) as conn:
        yield conn
