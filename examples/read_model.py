"""A read model in SQLite in which each event counts once: `python examples/read_model.py`.

The handler's changes and the checkpoint are committed in one transaction, so you can kill the program at any moment,
and it continues correctly. With a URL and a file it follows that server:
`python examples/read_model.py eventstore://admin:changeit@localhost:1113 totals.db`.
"""

import signal
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from trio_extreme import DeadLetter, Listener, NewEvent, SqliteCheckpoints, open_connection, run_listeners
from trio_extreme.embedded import open_node

if TYPE_CHECKING:
    from trio_extreme import Connection, Event, SqliteTransaction, WriteResult

SETUP = "CREATE TABLE IF NOT EXISTS totals (drink TEXT PRIMARY KEY, count INTEGER NOT NULL)"


async def count(events: list[Event], db: SqliteTransaction) -> None:
    """Count a batch of orders."""
    for event in events:
        order = event.json()
        drink, cups = order["drink"], order["count"]
        db.defer(t"INSERT INTO totals VALUES ({drink}, {cups}) ON CONFLICT DO UPDATE SET count = count + {cups}")


def make_listener(conn: Connection, path: Path) -> Listener:
    """Return a listener that keeps the totals in this file."""
    store = SqliteCheckpoints(path, setup=SETUP)
    return Listener(conn, "orders", count, checkpoints=store, name="orders", batch=500, on_error=DeadLetter())


def totals(path: Path) -> dict[str, int]:
    """Read the totals, as any other program may do."""
    with closing(sqlite3.connect(path)) as db:
        return dict(db.execute("SELECT drink, count FROM totals ORDER BY drink"))


async def order(conn: Connection, *drinks: str) -> WriteResult:
    """Order one of each of these."""
    return await conn.append("orders", [NewEvent.json("Ordered", {"drink": drink, "count": 1}) for drink in drinks])


async def follow(url: str, path: Path) -> None:
    """Keep the totals of a server until Ctrl-C or SIGTERM. The listener then finishes its batch."""
    async with open_connection(url) as conn, run_listeners(make_listener(conn, path)):
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            await anext(signals)


async def main() -> None:
    """Count some orders, stop, and continue with those that came in the meantime."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "totals.db"
        async with open_node() as node, open_connection(node.settings) as conn:
            for drinks in (["tea", "coffee", "tea"], ["water", "tea"]):
                written = await order(conn, *drinks)
                async with run_listeners(keeping := make_listener(conn, path)):
                    await keeping.reached(written)
                    print(f"up to order {keeping.status.place}: {totals(path)}")


if __name__ == "__main__":
    if len(sys.argv) == 3:  # noqa: PLR2004 - a URL and a file
        trio.run(follow, sys.argv[1], Path(sys.argv[2]))
    else:
        trio.run(main)
