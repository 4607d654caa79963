"""A handler that fails because its listener's connection has ended says nothing about its event."""

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import listen, running
from trio_extreme import ConnectionClosed, DeadLetter, Retry, Skip, SqliteCheckpoints, open_connection
from trio_extreme.embedded import run_inline


@pytest.mark.parametrize("batch", [None, 5])
@pytest.mark.parametrize("on_error", [Skip(), Retry(1, then=Skip()), Retry(None), DeadLetter()], ids=repr)
async def test_no_event_is_given_up_after_the_connection_has_ended(conn, node, path, on_error, batch):
    began, closed, handled = trio.Event(), trio.Event(), []

    def listener_on(own):
        async def handle(given, db):
            began.set()
            await closed.wait()
            try:
                await own.ping()
            except ConnectionClosed:
                raise KeyError from None
            handled.extend(event.number for event in (given if batch else [given]))

        store = SqliteCheckpoints(path, run_sync=run_inline)
        return listen(own, handle, "people", checkpoints=store, on_error=on_error, batch=batch)

    async def outlive(listener):
        with trio.fail_after(100), pytest.raises(ConnectionClosed):
            await listener.run()

    written = await conn.append("people", new_events(3))
    async with trio.open_nursery() as nursery:
        async with open_connection(node.settings, connect=node.connect) as short:
            nursery.start_soon(outlive, listener_on(short))
            await began.wait()
        closed.set()
    async with running(listener := listener_on(conn)):
        await listener.reached(written)
        assert handled == [0, 1, 2]


async def test_the_policy_applies_if_another_connection_has_ended(conn, node):
    async with open_connection(node.settings, connect=node.connect) as other:
        pass

    async def handle(event):
        await other.ping()

    async with running(listener := listen(conn, handle, "people", on_error=Skip())):
        await listener.reached(await conn.append("people", new_events(3)))
        assert listener.status.errors == 3
