"""Calls and consumers while a server stops and starts again, which takes it some seconds."""

from itertools import count

import pytest
import trio
import trio.testing

from tests.support.helpers import new_events
from tests.support.service_user import ADMIN
from trio_extreme import ANY, NO_STREAM, Filter, PersistentSettings

pytestmark = pytest.mark.service_user

SETTINGS = PersistentSettings(start_from=0)


async def enter(subscription):
    async with subscription:
        pass


async def read(reader):
    assert [event async for event in reader]


async def transact(conn, stream):
    async with conn.transaction(stream, expected=NO_STREAM) as transaction:
        await transaction.write(new_events(1))


CALLS = {
    "append": lambda conn, _: conn.append("s", new_events(1)),
    "append to a new stream": lambda conn, new: conn.append(new, new_events(1), expected=NO_STREAM),
    "hard delete": lambda conn, new: conn.delete_stream(new, expected=NO_STREAM, hard=True, credentials=ADMIN),
    "soft delete": lambda conn, new: conn.delete_stream(new, expected=ANY, credentials=ADMIN),
    "transaction": transact,
    "metadata": lambda conn, new: conn.update_metadata(new, max_count=3, credentials=ADMIN),
    "default rights": lambda conn, _: conn.get_default_acl(credentials=ADMIN),
    "new group": lambda conn, new: conn.create_persistent("s", new, credentials=ADMIN),
    "changed group": lambda conn, _: conn.update_persistent("s", "g", SETTINGS, credentials=ADMIN),
    "group as needed": lambda conn, new: conn.ensure_persistent("s", new, credentials=ADMIN),
    "consumer": lambda conn, _: enter(conn.subscribe_persistent("s", "g")),
    "event": lambda conn, _: conn.read_event("s", 0),
    "stream": lambda conn, _: read(conn.read_stream("s")),
    "log": lambda conn, _: read(conn.read_all(count=3)),
    "filtered log": lambda conn, _: read(conn.read_all(filter=Filter.by_stream("s"))),
    "live": lambda conn, _: enter(conn.subscribe_live("s")),
    "ping": lambda conn, _: conn.ping(),
}


@pytest.mark.parametrize(
    "version", ["3.9.4", "23.10", *(pytest.param(other, marks=pytest.mark.long) for other in ("5.0", "20.10"))]
)
@pytest.mark.slow
async def test_every_call_outlasts_a_restart(node, conn):
    await conn.append("s", new_events(1))
    await conn.create_persistent("s", "g", SETTINGS, credentials=ADMIN)
    names = map(str, count())

    async def call_now_and_then(name):
        # The server stops for 0.1 s, and is complete again after 7 s.
        for pause in [0.02] * 8 + [0.5] * 15:
            await CALLS[name](conn, f"{name} {next(names)}")
            await trio.sleep(pause)

    node.faults.restart(graceful=True)
    async with trio.open_nursery() as nursery:
        # The server carries out the first write, but answers that the commit timed out.
        nursery.start_soon(conn.append, "once", new_events(1))
        await trio.testing.wait_all_tasks_blocked()
        for name in CALLS:
            nursery.start_soon(call_now_and_then, name)
        await trio.sleep(0.1)
        node.faults.starting()
    assert await conn.last_number("once") == 0


@pytest.mark.parametrize("version", ["5.0", "20.10", "23.10"])
async def test_a_rolling_restart_stops_no_consumer(node, conn):
    """A server that stops ends the subscription, and answers acks that are under way with NotHandled."""
    await conn.create_persistent("s", "g", SETTINGS, credentials=ADMIN)
    await conn.append("s", new_events(60))
    node.faults.delay(0.02)
    handled = set()
    async with conn.subscribe_persistent("s", "g", in_flight=3) as events:
        while len(handled) < 60:
            event = await anext(events)
            if event.number in (10, 30) and event.number not in handled:
                node.faults.restart(graceful=True)
            await trio.sleep(0.01)
            await events.ack(event)
            handled.add(event.number)
