"""`python -m benchmarks.outbox`: the requests and the events that an `Outbox` costs, and its processor time.

Counts come from a node in memory under a mock clock, so they do not depend on the machine.
"""

import argparse
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch
from uuid import uuid4

import trio
from trio.testing import MockClock

from benchmarks.read_models import running_node
from trio_extreme import (
    ALL,
    END,
    Connection,
    Filter,
    Handlers,
    Listener,
    NewAppend,
    NewEvent,
    Outbox,
    SqliteCheckpoints,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node

_ORDERS = Filter.by_stream("order-")
_MAILS = 50
_MAIL_SECONDS = 0.05
_TIMED_MAILS = 300


class Cost(NamedTuple):
    """The cost of one unit of work, summed over all replicas."""

    requests: float
    events: float
    size: float


async def _send(*_: object) -> None:
    await trio.sleep(_MAIL_SECONDS)


async def single_mails(conn: Connection) -> int:
    for number in range(_MAILS):
        await conn.append(f"order-{number}", NewEvent("Placed"))
        await trio.sleep(1)
    return _MAILS


async def backlog(conn: Connection) -> int:
    await conn.append_many([NewAppend(f"order-{number}", NewEvent("Placed")) for number in range(_MAILS)])
    await trio.sleep(10)
    return _MAILS


async def other_events(conn: Connection) -> int:
    for _ in range(600):
        await conn.append("order-1", NewEvent("Paid"))
        await trio.sleep(0.1)
    await trio.sleep(10)
    return 1


async def idle_hour(_: Connection) -> int:
    await trio.sleep(3600)
    return 1


async def count(work: Callable[[Connection], Awaitable[int]], replicas: int) -> Cost:
    """Return the cost of a work, which returns its number of units. Heartbeats do not count as requests."""
    handlers = Handlers()
    handlers.on("Placed")(_send)
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(open_node(port=None, version="26.1"))
        writer, conn = [
            await stack.enter_async_context(open_connection(node.settings, connect=node.connect)) for _ in range(2)
        ]
        for _ in range(replicas):
            await stack.enter_async_context(run_listeners(Outbox(conn, "email", handlers, filter=_ORDERS)))
        await trio.sleep(10)
        head = await writer.head()
        requests = conn._engine.requests  # noqa: SLF001 - no statistic counts the requests of gRPC
        calls = 0
        call = type(requests).call

        def counted(self: Any, *args: Any, **options: Any) -> Any:
            nonlocal calls
            calls += self is requests
            return call(self, *args, **options)

        with patch.object(type(requests), "call", counted):
            units = await work(writer)
        written = [event async for event in writer.read_all(start=head) if event.position > head and event.is_system]
    return Cost(calls / units, len(written) / units, sum(len(event.data) for event in written) / units)


async def _time(url: str, folder: str, *, is_outbox: bool) -> float:
    async def ignore(*_: object) -> None: ...

    name = uuid4().hex
    chosen = Filter.by_stream(name)
    async with open_connection(url) as conn:
        store = SqliteCheckpoints(Path(folder, f"{name}.db"))
        sender = (
            Outbox(conn, name, ignore, filter=chosen)
            if is_outbox
            else Listener(conn, ALL, ignore, checkpoints=store, name=name, filter=chosen, start=END)
        )
        async with run_listeners(sender):
            await sender.pause()
            written = await conn.append(name, [NewEvent("Placed") for _ in range(_TIMED_MAILS)])
            began = time.process_time()
            sender.resume()
            await sender.reached(written)
            return time.process_time() - began


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outbox", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    print("| work | replicas | requests | events written | bytes of their data |")
    print("|---|--:|--:|--:|--:|")
    for name, work, replicas in [
        ("a mail", single_mails, 1),
        ("a mail", single_mails, 2),
        ("a mail of a backlog", backlog, 2),
        ("a minute with 600 events that have no function", other_events, 2),
        ("an idle hour", idle_hour, 2),
    ]:
        cost = trio.run(count, work, replicas, clock=MockClock(autojump_threshold=0))
        print(f"| {name} | {replicas} | {cost.requests:.1f} | {cost.events:.1f} | {cost.size:,.0f} |")
    with running_node() as url, TemporaryDirectory() as folder:
        ratios = [
            trio.run(lambda: _time(url, folder, is_outbox=True)) / trio.run(lambda: _time(url, folder, is_outbox=False))
            for _ in range(rounds)
        ]
    print("\n| processor time of the client | times that of a `Listener` with its checkpoint in SQLite |")
    print("|---|--:|")
    print(f"| a mail of a backlog, in one replica | {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |")


if __name__ == "__main__":
    _main()
