"""Over gRPC, a consumer stays for a moment after its last naks, and holds up no other group meanwhile."""

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import START, NakAction, PersistentSettings
from trio_extreme.grpc.consuming import PROXY_LAG


@pytest.fixture
def version():
    return "26.1"


async def park_and_leave(conn, stream, count):
    async with conn.subscribe_persistent(stream, "g", in_flight=count) as events:
        for event in [await anext(events) for _ in range(count)]:
            await events.nak(event, action=NakAction.PARK, message=f"job {event.number} failed")


async def create(conn, stream, count):
    await conn.append(stream, new_events(count))
    await conn.create_persistent(stream, "g", PersistentSettings(start_from=START))


@pytest.mark.parametrize(("lag", "last"), [(PROXY_LAG, 99), (0, None)])
async def test_the_last_naks_arrive_only_because_of_the_delay(conn, monkeypatch, lag, last):
    monkeypatch.setattr("trio_extreme.grpc.consuming.PROXY_LAG", lag)
    await create(conn, "jobs", 100)
    await park_and_leave(conn, "jobs", 100)
    await trio.sleep(1)
    assert await conn.last_number("$persistentsubscription-jobs::g-parked") == last


async def test_consumers_of_different_groups_do_not_wait_for_each_other(conn):
    streams = [f"jobs-{number}" for number in range(20)]
    for stream in streams:
        await create(conn, stream, 1)
    with trio.fail_after(PROXY_LAG):  # noqa: ASYNC912 - there are streams
        for stream in streams:
            await park_and_leave(conn, stream, 1)
    await trio.sleep(1)
    assert [await conn.last_number(f"$persistentsubscription-{stream}::g-parked") for stream in streams] == [0] * 20
