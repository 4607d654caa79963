"""Each way to use a connection, for the tests of servers that deny calls for a while."""

from dataclasses import dataclass

import pytest
import trio

import trio_extreme as te
from tests.grpc.failing import first_number
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen

FROM_START = te.PersistentSettings(start_from=te.START)


@dataclass
class Counted:
    pass


async def read_event(conn, _, stream="s"):
    assert (await conn.read_event(stream, 0)).number == 0


async def read_stream(conn, _, stream="s"):
    assert [event.number async for event in conn.read_stream(stream)] == [0, 1]


async def subscribe(conn, _, stream="s"):
    assert await first_number(conn.subscribe(stream)) == 0


async def subscribe_live(conn, _, stream="s"):
    async with conn.subscribe_live(stream) as events:
        await conn.append(stream, new_events(1))
        assert (await anext(events)).number == 2


async def consume(conn, _, stream="s"):
    assert await first_number(conn.subscribe_persistent(stream, "g")) == 0


async def run_listener(conn, _, stream="s"):
    seen = Seen(stop_at=1)
    await listen(conn, seen, stream).run()
    assert seen.checkpoints == [0]


async def append(conn, _, stream="s"):
    assert (await conn.append(stream, new_events(1))).last == 2
    assert (await conn.read_event(stream, te.END)).number == 2


async def append_atomically(conn, _, stream="s"):
    results = await conn.append_atomically([te.NewAppend(name, new_events(1)) for name in (stream, "other")])
    assert [result.last for result in results] == [2, 0]


async def decide(conn, _, stream="counter"):
    counters = te.Aggregates(conn, te.EventTypes(Counted), initial=int, evolve=lambda total, _: total + 1)
    assert (await counters.decide(stream, lambda _: [Counted()])).state == 1


ABOUT_A_STREAM = [
    read_event,
    read_stream,
    subscribe,
    subscribe_live,
    consume,
    run_listener,
    append,
    append_atomically,
    decide,
]


async def seconds_until_denied(use, *arguments):
    began = trio.current_time()
    with pytest.raises(te.AccessDenied):
        await use(*arguments)
    return trio.current_time() - began
