"""`python -m benchmarks.dead_letters`: the cost of filling and of draining a dead-letter queue on PostgreSQL.

A bad deploy fails for one event of each key, and a fixed deploy applies them all. Both costs must be linear: an entry
costs the same in a long queue as in a short one.
"""

import argparse
import logging
import time
from typing import NamedTuple

import trio

from tests.support.postgres import Postgres, query, running_postgres
from trio_extreme import (
    ALL,
    DeadLetter,
    Event,
    Filter,
    Listener,
    NewAppend,
    NewEvent,
    PostgresCheckpoints,
    PostgresTransaction,
    open_connection,
    run_listeners,
)
from trio_extreme.embedded import open_node

_ROW_READS = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'trio_extreme_dead_letters'"
_SESSIONS = "SELECT FROM pg_stat_activity WHERE application_name = 'trio_extreme'"


class Cost(NamedTuple):
    """The cost of one entry."""

    milliseconds: float
    row_reads: float


async def _broken(_event: Event, _db: PostgresTransaction) -> None:
    await trio.lowlevel.checkpoint()
    raise KeyError


async def _fixed(_event: Event, db: PostgresTransaction) -> None:
    await db.execute("SELECT 1")


async def _count_row_reads(dsn: str) -> int:
    # A session reports its statistics when it ends.
    while query(dsn, _SESSIONS):  # noqa: ASYNC110 - the database has no event for that
        await trio.sleep(0.05)
    await trio.sleep(0.5)
    ((reads,),) = query(dsn, _ROW_READS)
    return int(reads)


async def measure(postgres: Postgres, keys: int) -> list[Cost]:
    """Return the cost of an entry when the queue is filled, and when it is drained."""
    postgres.clear()
    costs = []
    reads_before = 0
    async with (
        open_node(port=None, version="23.10") as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await conn.append_many(NewAppend(f"order-{number}", NewEvent("Placed")) for number in range(keys))
        for handle, entries in ((_broken, keys), (_fixed, 0)):
            store = PostgresCheckpoints(postgres.dsn)
            listener = Listener(
                conn, ALL, handle, filter=Filter.by_stream("order-"), checkpoints=store, on_error=DeadLetter()
            )
            began = time.perf_counter()
            async with run_listeners(listener):
                while listener.status.dead_letters != entries:  # noqa: ASYNC110 - a status has no event
                    await trio.sleep(0.02)
                seconds = time.perf_counter() - began
            reads = await _count_row_reads(postgres.dsn)
            costs.append(Cost(1000 * seconds / keys, (reads - reads_before) / keys))
            reads_before = reads
    return costs


def main(arguments: list[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.dead_letters", description=__doc__)
    parser.add_argument("--keys", type=int, nargs=2, default=[1000, 10_000], help="the sizes of the two queues")
    few, many = parser.parse_args(arguments).keys
    logging.disable()
    with running_postgres() as postgres:
        short = trio.run(measure, postgres, few)
        long = trio.run(measure, postgres, many)
    print(f"| per entry | {few:,} keys | {many:,} keys | ratio |\n|---|--:|--:|--:|")
    for name, one, other in zip(("filling", "draining"), short, long, strict=True):
        for unit, first, second in zip(("milliseconds", "row reads"), one, other, strict=True):
            # A short queue may be filled before its first poll.
            ratio = f"{second / first:.2f}" if first else ""
            print(f"| {name}, {unit} | {first:.1f} | {second:.1f} | {ratio} |")


if __name__ == "__main__":
    main()
