"""`Listener.has_reached` under asyncio and in blocking code, where a connection opens and ends in another thread."""

import threading

import pytest

from tests.support.bridge_apis import in_face, opened, running, until
from trio_extreme import InvalidArgument, MemoryCheckpoints, NewEvent


def listen(face, conn, may_return=lambda: True):
    async def handle(event):
        await until(face, may_return)

    return face.module.Listener(conn, "people", face.function(handle), checkpoints=MemoryCheckpoints())


@in_face
async def test_it_tells_whether_the_result_was_handled_in_time(face, settings):
    gate = threading.Event()
    async with opened(face, settings) as conn, running(face, listener := listen(face, conn, gate.is_set)):
        result = await face.do(conn.append("people", NewEvent("Born")))
        assert await face.do(listener.has_reached(result, within=0.05)) is False
        gate.set()
        assert await face.do(listener.has_reached(result, within=30)) is True
        with pytest.raises(InvalidArgument, match="within"):
            await face.do(listener.has_reached(result, within=0))


@in_face
async def test_it_returns_false_when_the_connection_ends_and_afterwards(face, settings):
    async def ask():
        return await face.do(listener.has_reached(0, within=3600))

    async with opened(face, settings) as conn:
        listener = listen(face, conn)
        waiting = face.start(ask())
        await until(face, lambda: listener._bound[1]._runner.waiters.heap)
    assert await face.join(waiting) is False
    assert await ask() is False


@in_face
async def test_the_limit_covers_the_opening_of_the_connection(face, server):
    server.call(lambda node: node.faults.pause())
    conn = face.module.open_connection(server.settings.replace(opening_timeout=3600))
    try:
        assert await face.do(listen(face, conn).has_reached(0, within=0.05)) is False
    finally:
        await face.do(conn.close())  # noqa: ASYNC102 - no Trio
        server.call(lambda node: node.faults.resume())


@in_face
async def test_it_returns_false_if_the_connection_has_failed(face, settings):
    conn = face.module.open_connection(settings.replace(password="wrong"))
    assert await face.do(listen(face, conn).has_reached(0, within=3600)) is False
