"""Single calls: connecting, subscribing, short reads and questions to `Admin`."""

import time
from functools import partial
from typing import Any

from benchmarks.defaults.servers import DATA, GROUPS, LARGE, LENGTHS, TYPE
from benchmarks.defaults.sides import Row, Side, entered, listed, next_of, result_of
from trio_extreme import Filter, NewEvent, blocking

_PAUSE = 0.003
"""Seconds between live events."""


async def _connect(side: Side, *, has_tls: bool) -> None:
    with side.timed(5):
        for _ in range(side.count):
            async with side.connect(side.servers.tls_url if has_tls else None):
                await side.append(side.name, side.events(1))


def _feed(url: str, stream: str, count: int) -> None:
    with blocking.open_connection(url) as conn:
        for _ in range(count):
            time.sleep(_PAUSE)  # Each event must arrive alone.
            conn.append(stream, NewEvent(TYPE, DATA, is_json=True))


async def _receive_live(side: Side, count: int = 50) -> None:
    async with side.connect():
        await side.append(side.name, side.events(1))
        async with await side.subscribe(side.name) as events:
            await next_of(events)
            feeding = side.servers.feeder.submit(_feed, side.servers.url, side.name, count + 1)
            # The time starts once the feeder has connected, and the subscription is live.
            await next_of(events)
            with side.timed(count):
                for _ in range(count):
                    assert (await next_of(events)).data == DATA
    feeding.result()


async def _subscribe(side: Side) -> None:
    async with side.connect():
        await side.append(side.name, side.events(5))
        with side.timed(20):
            for _ in range(side.count):
                async with await side.subscribe(side.name) as events:
                    assert (await next_of(events)).data == DATA


async def _read_large(side: Side, *, has_tls: bool) -> None:
    async with side.connect(side.servers.tls_url if has_tls else None) as conn:
        await listed(conn.read_stream("large"))
        with side.timed(3 * LENGTHS["large"]):
            found = [await listed(conn.read_stream("large")) for _ in range(3)]
    assert found == [[LARGE] * LENGTHS["large"]] * 3


async def _read(side: Side, *, count: int, calls: int, prefix: str | None = None) -> None:
    """Read `$all` with a filter for the prefix. Without one, read a stream backwards."""
    options: dict[str, Any] = {"count" if side.is_ours else "limit": count}
    if prefix and side.is_ours:
        options["filter"] = Filter.by_stream(prefix)
    elif prefix:
        options |= {"filter_include": [prefix], "filter_by_stream_name": True, "filter_by_prefix": True}
    async with side.connect() as conn:
        await listed(conn.read_stream("rare"))
        read = conn.read_all if prefix else partial(conn.read_stream, "backlog", backwards=True)
        with side.timed(calls):
            for _ in range(calls):
                assert len(await listed(read(**options))) == count


async def _list_groups(side: Side, *, stream: str, calls: int) -> None:
    async with entered(side.module.open_admin(side.servers.url)) if side.is_ours else side.connect() as admin:
        ask = admin.groups if side.is_ours else admin.list_subscriptions_to_stream
        await result_of(ask(stream))
        with side.timed(calls):
            for _ in range(calls):
                assert len(await result_of(ask(stream))) == GROUPS[stream]


ROWS = [
    Row("connect, append, close", partial(_connect, has_tls=False)),
    Row("the same with TLS and a password", partial(_connect, has_tls=True)),
    Row("a live event that arrives alone", _receive_live),
    Row("subscribe, take one event, leave", _subscribe),
    Row("read an event of 500 kB, in a stream of eight", partial(_read_large, has_tls=False)),
    Row("the same with TLS", partial(_read_large, has_tls=True)),
    Row("read the last event", partial(_read, count=1, calls=30)),
    Row("read the last 10 events", partial(_read, count=10, calls=15)),
    Row("read the last 1,000 events", partial(_read, count=1000, calls=1)),
    Row("read 300 adjacent events of `$all` with a filter", partial(_read, count=300, calls=1, prefix="short")),
    Row("read 5 of 5,000 events of `$all` with a filter", partial(_read, count=5, calls=3, prefix="rare")),
    Row("`Admin.groups`, 2 groups", partial(_list_groups, stream="few", calls=20)),
    Row("`Admin.groups`, 100 groups", partial(_list_groups, stream="many", calls=4)),
]
