"""Counts the orders in the read model of an example that runs in another process."""

import sqlite3

import trio

from examples import read_model

TIMEOUT = 60


def count_orders(path):
    try:
        return sum(read_model.totals(path).values())
    except sqlite3.OperationalError:
        # There is no table yet.
        return 0


async def wait_for_orders(wanted, path):
    with trio.fail_after(TIMEOUT):  # noqa: ASYNC912 - without a wait there is nothing to cancel
        while count_orders(path) < wanted:  # noqa: ASYNC110 - another process counts them
            await trio.sleep(0.001)
