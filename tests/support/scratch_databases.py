"""Opens scratch databases through each of the three APIs."""

import threading

import pytest
import trio

import trio_extreme
from tests.support.bridge_apis import AIO, BLOCKING, PATIENCE, Aio
from tests.support.leaks import run_watched
from tests.support.postgres import PASSWORD, query
from trio_extreme.testing import aio, blocking, open_scratch_db

SETUP = "CREATE TABLE IF NOT EXISTS board (copy TEXT PRIMARY KEY)"
COPIES = "SELECT copy FROM board ORDER BY copy"
CATALOG = "SELECT (SELECT count(*) FROM pg_class), (SELECT count(*) FROM pg_namespace)"


class Trio(Aio):
    """The API for Trio, behind the methods of a face."""

    module = trio_extreme
    sleep = staticmethod(trio.sleep)
    fail_after = staticmethod(trio.fail_after)

    def run(self, coroutine):
        async def test():
            with trio.fail_after(3 * PATIENCE):
                await coroutine

        run_watched(test)


TRIO = Trio()
OPENERS = {TRIO: open_scratch_db, AIO: aio.open_scratch_db, BLOCKING: blocking.open_scratch_db}


def scratch(face, store):
    return face.block(OPENERS[face](store))


@pytest.fixture(params=list(OPENERS), ids=["trio", "aio", "blocking"])
def face(request):
    yield request.param
    assert [thread for thread in threading.enumerate() if thread.name == "trio_extreme"] == []


@pytest.fixture
def clerk(dsn):
    """A role that may log in, and nothing else."""
    query(dsn, f"CREATE ROLE clerk LOGIN PASSWORD '{PASSWORD}'")
    yield dsn.replace("tester", "clerk")
    query(dsn, "DROP OWNED BY clerk; DROP ROLE clerk")
