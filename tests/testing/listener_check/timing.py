"""Prints the durations in the guide to `check_listener`. It needs PostgreSQL, and idle cores."""

import sys
import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from tests.support.postgres import running_postgres
from tests.testing.listener_check.shop import TABLE, TOTALS, add, factory, orders
from trio_extreme import DeadLetter, Handlers, PostgresCheckpoints, SqliteCheckpoints
from trio_extreme.testing import check_listener


def measure(store, count, options):
    handlers = Handlers()
    handlers.on("Placed")(add)
    events = orders(*(number % 4 for number in range(count)))
    began = time.monotonic()
    trio.run(partial(check_listener, factory(handlers, store, **options), events, **TOTALS))
    return time.monotonic() - began


if __name__ == "__main__":
    with TemporaryDirectory() as folder, running_postgres() as server:
        for store, options in [
            (SqliteCheckpoints(Path(folder, "shop.db"), setup=TABLE), {}),
            (PostgresCheckpoints(server.dsn, setup=TABLE), {"batch": 500, "on_error": DeadLetter(), "partitions": 16}),
        ]:
            for count in (10, 100):
                sys.stdout.write(f"{store}, {options}, {count} events: {measure(store, count, options):.1f} s\n")
