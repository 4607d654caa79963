"""The read model of the examples, whose process is killed with SIGKILL again and again: each order counts once."""

import multiprocessing
import sqlite3
from collections import Counter
from contextlib import closing, contextmanager
from random import Random

import pytest
import trio

from examples import read_model
from tests.support.checkpoint_texts import without_id
from tests.support.example_orders import TIMEOUT, count_orders, wait_for_orders
from trio_extreme import NewEvent, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.slow

MAX_STEP = 500
"""The most orders that a process counts before the signal is sent: one batch."""
ORDERS_PER_KILL = 5 * MAX_STEP
"""Enough to keep the first half of the processes busy, however late the signal comes."""


@pytest.fixture
def processes():
    """Start processes quickly, from a fork server that has imported the example."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["examples.read_model"])
    return context


@contextmanager
def following(processes, url, path):
    # The target is not in this module, which each process would have to import.
    process = processes.Process(target=trio.run, args=(read_model.follow, url, path))
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join(TIMEOUT)
        process.close()


def content(path):
    """Return the totals and the checkpoints."""
    with closing(sqlite3.connect(path)) as db:
        checkpoints = [text for (text,) in db.execute("SELECT checkpoint FROM trio_extreme_checkpoints")]
    return read_model.totals(path), without_id(checkpoints)


@pytest.mark.parametrize("kills", [10, pytest.param(100, marks=pytest.mark.long)])
async def test_a_killed_read_model_equals_an_uninterrupted_one(processes, kills, tmp_path):
    random = Random(kills)
    path, whole = tmp_path / "killed.db", tmp_path / "whole.db"
    drinks = [f"drink {random.randrange(20)}" for _ in range(kills * ORDERS_PER_KILL)]
    async with open_node() as node, open_connection(node.settings) as conn:
        events = [NewEvent.json("Ordered", {"drink": drink, "count": 1}) for drink in drinks]
        for first in range(0, len(events), ORDERS_PER_KILL):
            await conn.append("orders", events[first : first + ORDERS_PER_KILL])
        url = f"eventstore://admin:changeit@127.0.0.1:{node.port}"
        before = 0
        for kill in range(kills):
            with following(processes, url, path):
                await wait_for_orders(min(before + random.randint(1, MAX_STEP), len(drinks)), path)
                await trio.sleep(random.uniform(0, 0.003))
            before = count_orders(path)
            assert before < len(drinks) or kill >= kills // 2, kill
        for file in (path, whole):
            with following(processes, url, file):
                await wait_for_orders(len(drinks), file)
    assert content(path) == content(whole) == (Counter(drinks), [f"{len(drinks) - 1}@orders"])
