"""`python -m tests.soak.sleeper METHOD`: measure the cost of a consumer that sleeps through a flood of live events.

METHOD is `subscribe` or `subscribe_live`. The events come from another process. On the same connection, a second
subscription follows its own stream and pings are sent. Prints the figures as JSON, in seconds and bytes.
"""

import sys

import trio

from tests.soak.census import memory
from tests.soak.consumers import until
from tests.soak.flood import BLOCK, FLOOD, PACE
from tests.soak.processes import answer, open_child
from trio_extreme import Settings, open_connection


async def measure(method: str) -> dict[str, float]:
    paced, pings = [], []

    async def follow(task_status: trio.TaskStatus[None]) -> None:
        async with conn.subscribe_live(PACE) as events:
            task_status.started()
            async for event in events:
                assert event.number == len(paced)
                paced.append(event.number)

    async def sleep_after_one_event() -> None:
        async with getattr(conn, method)(FLOOD) as events:
            assert (await anext(events)).number == 0
            await trio.sleep_forever()

    async def ping() -> None:
        while True:
            await trio.sleep(0.05)
            pings.append(await conn.ping())

    async with open_child("flood", events=1_000_000) as flood:
        async with open_connection(Settings(host="127.0.0.1", port=await flood.receive())) as conn:
            before = memory("VmRSS")
            async with trio.open_nursery() as nursery:
                await nursery.start(follow)
                nursery.start_soon(sleep_after_one_event)
                nursery.start_soon(ping)
                report, pushed_at = await flood.receive(), trio.current_time()
                await until(lambda: len(paced) == report["events"] // BLOCK, 0.01)
                reconnects, leaving_at = conn.statistics().reconnects, trio.current_time()
                nursery.cancel_scope.cancel()
        return report | {
            "paced": len(paced),
            "pace_lag": leaving_at - pushed_at,
            "longest_ping": max(pings),
            "leaving": trio.current_time() - leaving_at,
            "memory_growth": memory("VmHWM") - before,
            "reconnects": reconnects,
        }


if __name__ == "__main__":
    answer(trio.run(measure, sys.argv[1]))
