"""The listener of docs/operations/partitions.md, on a server that other programs use too."""

import pytest
import trio

from tests.support.page_examples import sales
from tests.support.postgres import dsn, postgres
from tests.support.read_models import blocks_of
from trio_extreme import NewEvent, open_connection, run_listeners
from trio_extreme.embedded import open_node

__all__ = ["dsn", "postgres", "sales"]

pytestmark = [pytest.mark.slow, pytest.mark.postgres]


async def test_the_strict_handlers_get_no_events_of_other_programs(sales):
    (block,) = blocks_of("partitions", "py")
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        names = {"conn": conn}
        exec(block.partition("async with")[0], names)  # noqa: S102 - an example of the manual
        await conn.append("invoices-1", NewEvent.json("InvoiceSent", {}))
        result = await conn.append("orders-ana", NewEvent.json("OrderPlaced", {"item": "tea"}))
        with trio.fail_after(60):
            async with run_listeners(names["listener"]):
                await names["listener"].reached(result)
    assert sales.read_sales() == [("tea", 1)]
