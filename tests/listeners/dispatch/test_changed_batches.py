"""A handler may change the list that it gets with `batch=`."""

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen, run_for
from trio_extreme import DeadLetter, MemoryCheckpoints, Retry, Skip, SqliteCheckpoints
from trio_extreme.checkpoints.threads import run_inline

pytestmark = pytest.mark.parametrize("change", [list.reverse, list.clear, list.pop])


@pytest.fixture(params=["memory", "sqlite"])
def store(request, path):
    return MemoryCheckpoints() if request.param == "memory" else SqliteCheckpoints(path, run_sync=run_inline)


async def handled_in_two_runs(conn, store, change, *, failures=0, **options):
    async def handle(events, *_):
        numbers = [event.number for event in events]
        change(events)
        await trio.lowlevel.checkpoint()
        if errors:
            raise errors.pop()
        handled.extend(numbers)

    errors = [KeyError()] * failures
    handled = []
    await conn.append("people", new_events(3))
    for _ in range(2):
        await run_for(listen(conn, handle, checkpoints=store, batch=10, **options))
    return handled


async def test_no_event_comes_again_after_a_restart(conn, store, change):
    assert await handled_in_two_runs(conn, store, change) == [0, 1, 2]


@pytest.mark.parametrize("policy", [Retry(), Skip()], ids=["retry", "skip"])
async def test_the_attempts_after_a_failure_get_all_events_in_order(conn, store, change, policy):
    assert await handled_in_two_runs(conn, store, change, failures=1, on_error=policy) == [0, 1, 2]


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
async def test_a_dead_letter_and_its_retry_keep_their_event(conn, store, change):
    assert await handled_in_two_runs(conn, store, change, failures=2, on_error=DeadLetter()) == [0, 1, 2]
