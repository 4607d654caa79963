"""Without tracebacks, a consumer cannot tell which task has failed. Then no event is skipped, and none is acked."""

from contextlib import suppress

import pytest
import trio

from tests.reading.jobs import JOBS, conn, remaining
from trio_extreme import NakAction
from trio_extreme.reading import persistent_takers

__all__ = ["conn"]


@pytest.fixture(params=["4.1.1", "26.1"])
def version(request):
    return request.param


@pytest.fixture(autouse=True)
def _no_tracebacks(monkeypatch):
    monkeypatch.setattr(persistent_takers, "walk_tb", lambda _: ())


async def take_and_fail(events):
    await anext(events)
    raise KeyError


async def test_the_error_of_a_worker_skips_no_event_of_another(conn):
    with suppress(ExceptionGroup):
        async with conn.subscribe_persistent("jobs", "g", on_error=NakAction.SKIP) as events:
            await anext(events)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(take_and_fail, events)
    assert await remaining(conn) == set(range(JOBS))


async def test_auto_ack_does_not_ack_for_a_worker_that_has_failed(conn):
    async with conn.subscribe_persistent("jobs", "g", auto_ack=True) as events:
        with suppress(ExceptionGroup):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(take_and_fail, events)
    assert await remaining(conn) == set(range(JOBS))
