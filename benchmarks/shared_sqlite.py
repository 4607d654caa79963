"""`python -m benchmarks.shared_sqlite`: the cost of a transaction among few and many listeners on one SQLite file."""

import argparse
import asyncio
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from uuid import uuid4

from benchmarks.read_models import running_node
from trio_extreme import Event, NewEvent, SqliteCheckpoints, aio

_FEW = 10
_MANY = 80
_TRANSACTIONS = 240


async def _measure(url: str, folder: str, count: int) -> float:
    """Return the processor seconds of one transaction."""

    async def handle(event: Event, db: aio.SqliteTransaction) -> None:
        await db.execute("INSERT INTO seen VALUES (?)", [event.number])

    stream = uuid4().hex
    store = SqliteCheckpoints(Path(folder, f"{stream}.db"), setup="CREATE TABLE IF NOT EXISTS seen (number)")
    async with aio.open_connection(url) as conn:
        listeners = [aio.Listener(conn, stream, handle, name=str(each), checkpoints=store) for each in range(count)]
        async with aio.run_listeners(*listeners):
            began = time.process_time()
            for _ in range(_TRANSACTIONS // count):
                written = await conn.append(stream, NewEvent("Placed"))
                for listener in listeners:
                    await listener.reached(written)
            return (time.process_time() - began) / _TRANSACTIONS


def _main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.shared_sqlite", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    few = []
    many = []
    with running_node() as url, TemporaryDirectory() as folder:
        for _ in range(rounds):
            few.append(asyncio.run(_measure(url, folder, _FEW)))
            many.append(asyncio.run(_measure(url, folder, _MANY)))
    ratios = [slow / fast for fast, slow in zip(few, many, strict=True)]
    ratio = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    print(f"| work | {_FEW} listeners, µs | {_MANY} listeners, µs | ratio |")
    print("|---|--:|--:|--:|")
    print(f"| a transaction with one `execute` | {1e6 * median(few):,.0f} | {1e6 * median(many):,.0f} | {ratio} |")


if __name__ == "__main__":
    _main()
