"""`NakAction.STOP` drops its event, so a WARNING names the ways to stop without a loss."""

from contextlib import suppress
from unittest.mock import AsyncMock

import pytest
import trio

from tests.support.apis import each_api
from trio_extreme import START, GroupListener, NakAction, NewEvent, PersistentSettings, Stop
from trio_extreme.testing.threaded import serve_event_store

pytestmark = pytest.mark.parametrize("version", ["22.10", "26.1"])

GROUP = ("invoices", "print")
FROM_START = PersistentSettings(start_from=START)


def count_warnings(caplog):
    return sum(record.levelname == "WARNING" and "NakAction.STOP" in record.msg for record in caplog.records)


async def prepare(conn):
    await conn.append("invoices", [NewEvent("Due"), NewEvent("Due")])
    await conn.create_persistent(*GROUP, FROM_START)


async def remaining(conn):
    numbers = set()
    with trio.move_on_after(10):
        async with conn.subscribe_persistent(*GROUP) as events:
            async for event in events:
                numbers.add(event.number)
                await events.ack(event)
    return numbers


@each_api
def test_each_subscription_warns_once(face, version, caplog):
    async def main(settings):
        async with face.block(face.module.open_connection(settings)) as conn:
            await face.do(conn.append("invoices", [NewEvent("Due"), NewEvent("Due")]))
            for warnings, action in enumerate([NakAction.SKIP, NakAction.STOP, NakAction.STOP]):
                group = ("invoices", f"print-{warnings}")
                await face.do(conn.create_persistent(*group, FROM_START))
                async with face.block(conn.subscribe_persistent(*group)) as events:
                    for _ in range(2):
                        await face.do(events.nak(await face.next(events), action=action))
                assert count_warnings(caplog) == warnings

    with serve_event_store(version=version) as server:
        face.run(main(server.settings))


async def test_on_error_of_a_loop_warns(conn, caplog):
    await prepare(conn)
    with suppress(OSError):
        async with conn.subscribe_persistent(*GROUP, on_error=NakAction.STOP) as events:
            async for _ in events:
                raise OSError
    assert await remaining(conn) == {1}
    assert count_warnings(caplog) == 1


async def test_break_keeps_the_event(conn):
    await prepare(conn)
    async with conn.subscribe_persistent(*GROUP) as events:
        async for _ in events:
            break
    assert await remaining(conn) == {0, 1}


@pytest.mark.parametrize(("on_error", "kept", "warnings"), [(NakAction.STOP, set(), 1), (Stop(), {0, 1}, 0)])
async def test_a_listener_keeps_the_event_or_warns(conn, caplog, on_error, kept, warnings):
    await prepare(conn)
    with trio.move_on_after(10):
        await GroupListener(conn, *GROUP, AsyncMock(side_effect=OSError), on_error=on_error).run()
    assert await remaining(conn) == kept
    assert count_warnings(caplog) == warnings
