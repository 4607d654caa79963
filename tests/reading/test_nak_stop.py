"""`NakAction.STOP` stops the consumer, and the group keeps the event. Servers would take it for an ack."""

from contextlib import suppress

import pytest
import trio

from tests.support.apis import each_api
from tests.support.draining import drain_numbers
from tests.support.group_users import OPS, connected, each_protocol
from tests.support.helpers import new_events
from trio_extreme import GroupListener, NakAction, PersistentSettings
from trio_extreme.testing.threaded import serve_event_store

NO_RETRIES = PersistentSettings(max_retry_count=0)


async def fail_at_1(event):
    if event.number == 1:
        raise OSError


async def nak_in_a_loop(conn):
    async with conn.subscribe_persistent("orders", "g") as events:
        async for event in events:
            await (events.nak(event, action=NakAction.STOP) if event.number == 1 else events.ack(event))


async def fail_in_a_loop(conn):
    with suppress(OSError):
        async with conn.subscribe_persistent("orders", "g", on_error=NakAction.STOP) as events:
            async for event in events:
                await fail_at_1(event)
                await events.ack(event)


async def fail_in_a_listener(conn):
    await GroupListener(conn, "orders", "g", fail_at_1, on_error=NakAction.STOP).run()


@each_protocol
@pytest.mark.parametrize("user", ["ops", "shop"])
@pytest.mark.parametrize("consume", [nak_in_a_loop, fail_in_a_loop, fail_in_a_listener])
async def test_the_consumer_stops_and_the_next_one_gets_the_event(version, protocol, user, consume, autojump_clock):
    async with connected(version, protocol, user) as (_, conn):
        await conn.create_persistent("orders", "g", NO_RETRIES, credentials=OPS)
        await conn.append("orders", new_events(3))
        with trio.fail_after(10):
            await consume(conn)
        assert sorted(await drain_numbers(conn, "orders")) == [1, 2]


@each_api
@pytest.mark.parametrize("version", ["22.10", "26.1"])
def test_each_api_keeps_the_event(face, version):
    async def main(settings):
        async with face.block(face.module.open_connection(settings)) as conn:
            await face.do(conn.create_persistent("orders", "g", NO_RETRIES))
            await face.do(conn.append("orders", new_events(1)))
            for _ in range(2):
                async with face.block(conn.subscribe_persistent("orders", "g")) as events:
                    event = await face.next(events)
                    assert event.number == 0
                    await face.do(events.nak(event, action=NakAction.STOP))

    with serve_event_store(version=version) as server:
        face.run(main(server.settings))
