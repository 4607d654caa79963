"""`stop` and `resume` do not wait for Trio's thread, but must not overtake calls that wait for the connection."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

from tests.support.bridge_apis import PATIENCE, in_face, until, write
from trio_extreme import STOP, MemoryCheckpoints, aio


@in_face
async def test_stop_ends_a_run_although_the_server_does_not_respond(face, server, settings):
    logins = []
    started = []
    handled = []

    @face.function
    async def get_credentials():
        logins.append(True)
        return settings.credentials

    @face.function
    async def handle(event):
        handled.append(event.number)
        listener.stop()

    async def run():
        await face.do(listener.run(task_status=SimpleNamespace(started=lambda: started.append(True))))

    write(settings, 1, group=True)
    server.call(lambda node: node.faults.pause())
    conn = face.module.open_connection(settings.replace(username="", password="", get_credentials=get_credentials))
    listener = face.module.GroupListener(conn, "people", "group", handle)
    task = face.start(run())
    await until(face, lambda: logins)
    listener.stop()
    await face.join(task)
    assert (started, handled) == ([True], [])

    server.call(lambda node: node.faults.resume())
    listener.stop()
    async with face.fail_after(PATIENCE):
        await run()
    assert handled == [0]
    await face.do(conn.close())


async def ignore(_):
    pass


async def stop(_):
    return STOP


@asynccontextmanager
async def unused_connection(settings):
    """Yield a connection that has not begun to open. The block has a deadline, because a lost call makes it hang."""
    conn = aio.open_connection(settings)
    try:
        async with asyncio.timeout(PATIENCE):  # noqa: ASYNC100 - the body waits
            yield conn
    finally:
        await conn.close()  # noqa: ASYNC102 - no Trio


@in_face
async def test_stop_ends_twenty_runs_that_have_only_taken_their_first_step(settings):
    write(settings, 1, group=True)
    async with unused_connection(settings) as conn:
        listeners = [aio.GroupListener(conn, "people", "group", ignore) for _ in range(20)]
        # First on an unused connection, and then on an open one.
        for _ in range(2):
            async with asyncio.TaskGroup() as tasks:
                for listener in listeners:
                    tasks.create_task(listener.run())
                    await asyncio.sleep(0)
                    listener.stop()
            await conn.ping()


@in_face
async def test_resume_does_not_overtake_pause(settings):
    write(settings, 1)
    async with unused_connection(settings) as conn:
        listener = aio.Listener(conn, "people", stop, checkpoints=MemoryCheckpoints())
        pausing = asyncio.create_task(listener.pause())
        await asyncio.sleep(0)
        listener.resume()
        await pausing
        # A listener that is still paused would never end.
        await listener.run()


@in_face
async def test_resume_does_not_overtake_a_pause_that_still_queues_after_the_opening(server, settings):
    write(settings, 1)
    server.call(lambda node: node.faults.pause())
    async with unused_connection(settings) as conn, asyncio.TaskGroup() as tasks:
        listener = aio.Listener(conn, "people", stop, checkpoints=MemoryCheckpoints())
        pings = [tasks.create_task(conn.ping()) for _ in range(300)]
        pausing = tasks.create_task(listener.pause())
        await asyncio.sleep(0)
        server.call(lambda node: node.faults.resume())
        await pings[0]
        listener.resume()
        await pausing
        await listener.run()
