import pytest
import trio
import trio.testing

from tests.sessions.scenario import client_tasks
from tests.sessions.steps import GRPC, TCP, cancelled_at
from tests.support.helpers import assert_nothing_left
from tests.support.listening import Seen
from tests.support.postgres import dsn, pgbouncer, postgres  # noqa: F401 - one server for all tests of this folder
from trio_extreme import MemoryCheckpoints


class RecordingStore(MemoryCheckpoints):
    """A store that records each checkpoint, refuses concurrent calls, and can be slow or fail."""

    def __init__(self):
        super().__init__()
        self.stored, self.times = [], []
        self.seconds = self.failures = 0
        self._busy = False

    async def store(self, name, checkpoint):
        assert not self._busy
        self._busy = True
        try:
            if self.seconds:
                await trio.sleep(self.seconds)
            if self.failures:
                self.failures -= 1
                raise OSError("the disk is full")
            await super().store(name, checkpoint)
        finally:
            self._busy = False
        self.stored.append(checkpoint.partition("@")[0])
        self.times.append(trio.current_time())


@pytest.fixture(params=[GRPC, pytest.param(TCP, marks=pytest.mark.long)])
def version(request):
    """Most users run gRPC, so only the long run tests everything over TCP too."""
    return request.param


@pytest.fixture
def path(tmp_path):
    return tmp_path / "čekpoint.db"


@pytest.fixture
def store():
    return RecordingStore()


@pytest.fixture
def seen():
    return Seen()


@pytest.fixture
def cancel_at_each_step(conn, node):
    """Run a scenario until it finishes, cancelled one step later each time. Return the number of steps."""

    async def run(scenario, check=trio.lowlevel.checkpoint, *, of_all):
        tasks = client_tasks()
        for step in range(1, 2000):
            with cancelled_at(step, of_all=of_all) as cancelled:
                await scenario()
            await trio.testing.wait_all_tasks_blocked()
            assert_nothing_left(conn)
            assert client_tasks() == tasks, step
            await check()
            if not cancelled.reached:
                return step
        pytest.fail("the scenario never finishes")

    return run
