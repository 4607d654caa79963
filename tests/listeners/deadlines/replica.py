"""`python -m tests.listeners.deadlines.replica SERVER DATABASE`: a replica whose clock is at the first deadlines."""

import sys

import trio

from tests.support.loans import HOUR, START, make_deadlines, make_loans
from trio_extreme import PostgresCheckpoints, SqliteCheckpoints, open_connection, run_listeners


async def main(url, database):
    store = (PostgresCheckpoints if database.startswith("postgres") else SqliteCheckpoints)(database)
    async with open_connection(url) as conn:
        deadlines = make_deadlines(make_loans(conn), store, now=lambda: START + HOUR)
        async with run_listeners(deadlines) as running:
            await running.wait()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
