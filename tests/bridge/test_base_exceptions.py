"""Under asyncio, `run_listeners` raises whatever a handler raises, and has a limit for its start in every API."""

import asyncio

import pytest

from trio_extreme import MemoryCheckpoints, NewEvent, OperationTimedOut, aio, blocking
from trio_extreme.checkpoints import DatabaseUnavailable

pytestmark = pytest.mark.slow


class Fatal(BaseException):
    pass


@pytest.mark.parametrize("waits_for_listeners", [True, False])
def test_the_block_raises_the_base_exception_of_a_handler(event_store_server, waits_for_listeners):
    async def handle(event):
        raise Fatal

    async def main():
        async with (
            aio.open_connection(event_store_server.connection_string) as conn,
            asyncio.timeout(30),
            aio.run_listeners(aio.Listener(conn, "orders", handle, checkpoints=MemoryCheckpoints())) as running,
        ):
            await conn.append("orders", NewEvent("Placed"))
            await (running.wait() if waits_for_listeners else asyncio.Event().wait())

    with pytest.raises(Fatal):
        asyncio.run(main())


class Down(MemoryCheckpoints):
    async def load(self, name):
        raise DatabaseUnavailable("no connection")


def test_the_start_timeout_works_in_both_apis(event_store_server):
    async def handle(event):
        pass

    async def main():
        async with (
            aio.open_connection(event_store_server.connection_string) as conn,
            aio.run_listeners(aio.Listener(conn, "orders", handle, checkpoints=Down()), start_timeout=0.5),
        ):
            pytest.fail("it has started")

    with pytest.raises(OperationTimedOut, match="start_timeout"):
        asyncio.run(main())
    with (
        blocking.open_connection(event_store_server.connection_string) as conn,
        pytest.raises(OperationTimedOut, match="start_timeout"),
        blocking.run_listeners(blocking.Listener(conn, "orders", print, checkpoints=Down()), start_timeout=0.5),
    ):
        pytest.fail("it has started")
