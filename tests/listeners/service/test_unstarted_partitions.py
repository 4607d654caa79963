"""A block of `run_listeners` that ends while a listener with partitions waits for its start."""

import pytest
import trio

from tests.listeners.partitions.partitioned import Shop
from trio_extreme import run_listeners
from trio_extreme.embedded import open_node
from trio_extreme.listeners.transactions import TransactionalProgress

pytestmark = pytest.mark.postgres


@pytest.fixture
async def node():
    async with open_node(port=None, version="26.1") as opened:
        yield opened


async def test_partitions_whose_checkpoints_do_not_load_get_no_grace(conn, dsn, caplog, monkeypatch):
    async def load(*_):
        scope.cancel()
        await trio.sleep_forever()

    monkeypatch.setattr(TransactionalProgress, "load", load)
    with trio.CancelScope() as scope:
        async with run_listeners(Shop(conn, dsn).listener(), grace=1):
            pytest.fail("it has started")
    assert "has not finished" not in caplog.text
