"""Cancels a call at each step, and checks that the connection still works."""

from itertools import count

import trio
from trio.testing import wait_all_tasks_blocked

from tests.sessions.actions import GROUP, PEOPLE, SIZE
from tests.sessions.steps import cancelled_at
from trio_extreme import NewEvent, StreamMetadata

#: An action that takes this many steps is stuck.
TOO_MANY = 2000


async def fill(conn):
    await conn.append(PEOPLE, [NewEvent("t", b"%d" % number) for number in range(SIZE)])
    await conn.set_metadata(PEOPLE, StreamMetadata(max_count=1000))
    await conn.append("marker", NewEvent("t", b"marker"))
    for stream in (PEOPLE, "live"):
        await conn.create_persistent(stream, "group", GROUP)


async def cancel_at_each_step(conn, action, check, before=trio.lowlevel.checkpoint):
    """Repeat an action, cancelled one step later each time, until it completes. Return its number of steps."""
    of_all = check is check_all_quiet
    for step in count(1):
        assert step < TOO_MANY
        try:
            await before()
            with cancelled_at(step, of_all=of_all) as cancelled:
                await action(conn)
            await check(conn)
        except BaseException as error:
            error.add_note(f"{action.__name__} cancelled at step {step}")
            raise
        if not cancelled.reached:
            return step
    raise AssertionError


async def check_own_answer(conn):
    with trio.fail_after(1):
        await conn.ping()
        assert (await conn.read_event("marker", 0)).data == b"marker"


async def check_all_quiet(conn):
    await check_own_answer(conn)
    # Over gRPC, answers can overtake each other.
    await wait_all_tasks_blocked()
    statistics = conn.statistics()
    assert (statistics.in_flight, statistics.waiting, statistics.queued_bytes) == (0, 0, 0)
    assert statistics.subscriptions == ()
    # Once the server has answered this, it has seen all earlier frames.
    await conn.append("live", NewEvent("t"))
    await wait_all_tasks_blocked()
    assert conn.statistics().stray_frames - statistics.stray_frames == 0
