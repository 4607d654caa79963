"""The function calls that an event takes over gRPC, counted as in `counting`, but with an embedded node as the peer.

Only the tasks of the client count. `python -m tests.benchmarks.grpc_counting` prints the table of budgets anew.
"""

import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import trio
from trio.testing import MockClock

import trio_extreme as te
from tests.benchmarks.counting import budget, cost_of
from tests.simulation.determinism import scheduled_by
from trio_extreme.embedded import open_node

BUDGETS = Path(__file__).with_name("grpc_budgets.toml")
PACKAGE = str(Path(te.__file__).parent)
NODE = str(Path(PACKAGE, "embedded"))


def new_events(count):
    return [te.NewEvent("happened", bytes(200)) for _ in range(count)]


async def take(events, count):
    async for _ in events:
        count -= 1
        if not count:
            return


async def read_events(conn, count, counting):
    await conn.append("people", new_events(count))
    with counting():
        await take(conn.read_stream("people"), count)


async def catch_up_events(conn, count, counting):
    await conn.append("people", new_events(count))
    with counting():
        async with conn.subscribe("people") as events:
            await take(events, count)


async def appended_live_events(conn, count, counting):
    async with conn.subscribe_live("people") as events:
        with counting():
            await conn.append("people", new_events(count))
            await take(events, count)


async def acked_events(conn, count, counting):
    await conn.append("people", new_events(count))
    await conn.create_persistent("people", "g", te.PersistentSettings(start_from=0))
    with counting():
        async with conn.subscribe_persistent("people", "g", in_flight=10) as events:
            for _ in range(count):
                await events.ack(await anext(events))


async def append_in_turn(conn, count, counting):
    with counting():
        for _ in range(count):
            await conn.append("people", new_events(1))


async def append_pipelined(conn, count, counting):
    with counting():
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(conn.append, f"people-{number}", new_events(1))


async def append_batches(conn, count, counting):
    with counting():
        for _ in range(count // 100):
            await conn.append("people", new_events(100))


async def read_20_and_append(conn, count, counting):
    for number in range(count):
        await conn.append(f"people-{number}", new_events(20))
    with counting():
        for number in range(count):
            events = [event async for event in conn.read_stream(f"people-{number}")]
            await conn.append(f"people-{number}", new_events(1), expected=events[-1].number)


PATHS = {
    read_events: 100,
    catch_up_events: 100,
    appended_live_events: 50,
    acked_events: 20,
    append_in_turn: 5,
    append_pipelined: 10,
    append_batches: 100,
    read_20_and_append: 2,
}
"""Each path, and with how many events or rounds it is looked at."""


class ClientCalls(trio.abc.Instrument):
    """Counts the calls in all tasks but those of the node."""

    def __init__(self):
        self.counts = Counter()
        self.node_nursery = None
        self._is_counting = False

    @contextmanager
    def counting(self):
        self._is_counting = True
        sys.setprofile(self._count)
        try:
            yield
        finally:
            self._is_counting = False
            sys.setprofile(None)

    def before_task_step(self, task):
        nursery = task.parent_nursery
        while nursery not in (None, self.node_nursery):
            nursery = nursery.parent_task.parent_nursery
        sys.setprofile(self._count if self._is_counting and nursery is None else None)

    def _count(self, frame, event, _argument):
        code = frame.f_code
        if code.co_filename.startswith(PACKAGE) and not code.co_filename.startswith(NODE):
            name = f"{Path(code.co_filename).stem}.{code.co_qualname}"
            if event == "c_call":
                self.counts[f"{name}, C"] += 1
            elif event == "call":
                self.counts[name] += 1


def calls_of(path, count):
    calls = ClientCalls()

    async def serve(task_status):
        async with open_node(port=None, version="26.1") as node:
            task_status.started(node)
            await trio.sleep_forever()

    async def main():
        async with trio.open_nursery() as calls.node_nursery:
            node = await calls.node_nursery.start(serve)
            async with te.open_connection(node.settings, connect=node.connect) as conn:
                await path(conn, count, calls.counting)
            calls.node_nursery.cancel_scope.cancel()

    with scheduled_by(0):
        trio.run(main, clock=MockClock(autojump_threshold=0), instruments=[calls])
    return calls.counts


def measure(path):
    """Return the cost of one event or round, and the calls of twice the path's count."""
    count = PATHS[path]
    calls = calls_of(path, 3 * count)
    calls.subtract(calls_of(path, count))
    return cost_of(calls, 2 * count), calls


if __name__ == "__main__":
    print(BUDGETS.read_text("utf-8").partition("\n[")[0], end="")
    for path in PATHS:
        cost, _ = measure(path)
        print(f"\n[{path.__name__}]\npython = {budget(cost.python):.2f}\nc = {budget(cost.c):.2f}")
