"""A consumer of a group that fails or is cancelled loses no event."""

from contextlib import suppress

import pytest
import trio

from tests.behaviours.consuming import read_numbers
from tests.reading.jobs import BAD, JOBS, conn, remaining
from trio_extreme import Credentials, InvalidArgument, NakAction, PersistentSettings, open_admin

__all__ = ["conn"]

HEALTHY = set(range(JOBS)) - {BAD}


@pytest.fixture(
    params=["4.1.1", "26.1", *(pytest.param(short, marks=pytest.mark.long) for short in ("3.9.4", "22.10"))]
)
def version(request):
    return request.param


@pytest.fixture(params=["shop", "ops"])
async def user(request, node):
    async with open_admin(node.settings, connect=node.connect) as admin:
        await admin.create_user("shop", "changeit")
    return Credentials(request.param, "changeit")


async def parked(conn):
    return await read_numbers(conn, "$persistentsubscription-jobs::g-parked", missing_ok=True)


class Work:
    """One job always fails, while the others are half done."""

    def __init__(self):
        self.done, self.failures = set(), 0

    async def do(self, event):
        await trio.sleep(0.05)
        if event.number == BAD:
            self.failures += 1
            raise ZeroDivisionError
        await trio.sleep(0.05)
        self.done.add(event.number)

    async def loop(self, events):
        async for event in events:
            await self.do(event)
            await events.ack(event)

    async def loop_with_helper(self, events):
        async for event in events:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.do, event)
            await events.ack(event)

    async def skipping_loop(self, events):
        async for event in events:
            try:
                await self.do(event)
            except ZeroDivisionError:
                await events.nak(event, action=NakAction.SKIP)
            else:
                await events.ack(event)

    async def workers(self, events):
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(self.loop, events)

    async def loop_beside_another_task(self, events):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            await self.loop(events)

    async def task_for_each(self, events):
        async def do_and_ack(event):
            await self.do(event)
            await events.ack(event)

        async with trio.open_nursery() as nursery:
            async for event in events:
                nursery.start_soon(do_and_ack, event)

    async def run(self, conn, how, **options):
        """Start the consumer again whenever it fails."""
        with trio.move_on_after(20):
            while True:
                try:
                    async with conn.subscribe_persistent("jobs", "g", **options) as events:
                        await getattr(self, how)(events)
                except* ZeroDivisionError:
                    pass


async def test_an_event_that_always_fails_is_parked_by_default(conn, user):
    work = Work()
    await work.run(conn, "loop", credentials=user)
    assert (work.done, await parked(conn)) == (HEALTHY, [BAD])
    assert 1 < work.failures <= PersistentSettings().max_retry_count + 1


@pytest.mark.parametrize("how", ["loop", "loop_with_helper", "loop_beside_another_task"])
async def test_a_single_loop_parks_only_the_event_that_failed(conn, how):
    work = Work()
    await work.run(conn, how, on_error=NakAction.PARK)
    assert (work.done, work.failures, await parked(conn)) == (HEALTHY, 1, [BAD])


@pytest.mark.parametrize("on_error", [None, NakAction.PARK])
@pytest.mark.parametrize("how", ["workers", "task_for_each"])
async def test_with_several_unacked_events_each_is_handled_or_parked(conn, how, on_error):
    work = Work()
    await work.run(conn, how, on_error=on_error)
    assert BAD in await parked(conn)
    assert work.done | set(await parked(conn)) == set(range(JOBS))


class HandedOn(Work):
    """Ways to let another task handle the only event in flight."""

    async def do_and_ack(self, events, event):
        await self.do(event)
        await events.ack(event)

    async def task_for_each_beside_a_helper(self, events):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            async for event in events:
                nursery.start_soon(self.do_and_ack, events, event)
                await trio.sleep(0.2)

    async def loop_in_a_task(self, events):
        async def dispatch():
            async for event in events:
                nursery.start_soon(self.do_and_ack, events, event)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(dispatch)

    async def channel_to_a_worker(self, events):
        async def work():
            async for event in receive:
                await self.do_and_ack(events, event)

        send, receive = trio.open_memory_channel(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            async for event in events:
                await send.send(event)


@pytest.mark.parametrize(
    "how", ["task_for_each", "task_for_each_beside_a_helper", "loop_in_a_task", "channel_to_a_worker"]
)
async def test_the_only_unacked_event_is_parked_at_its_first_failure_in_another_task(conn, how):
    work = HandedOn()
    await work.run(conn, how, on_error=NakAction.PARK, in_flight=1)
    assert (work.done, work.failures, await parked(conn)) == (HEALTHY, 1, [BAD])


# --- arguments that could drop events


async def test_there_is_no_auto_ack(conn):
    with pytest.raises(TypeError, match="auto_ack"):
        conn.subscribe_persistent("jobs", "g", auto_ack=True)


async def test_on_error_refuses_skip_and_its_remedy_drops_only_the_failed_event(conn, user):
    with pytest.raises(InvalidArgument, match=r"on_error.*events\.nak\(event, action=NakAction.SKIP\)"):
        conn.subscribe_persistent("jobs", "g", on_error=NakAction.SKIP, credentials=user)
    work = Work()
    await work.run(conn, "skipping_loop", credentials=user)
    assert (work.done, work.failures, await parked(conn), await remaining(conn)) == (HEALTHY, 1, [], set())


async def test_an_event_whose_error_is_caught_is_not_acked(conn, user):
    work = Work()
    with trio.move_on_after(10):
        async with conn.subscribe_persistent("jobs", "g", credentials=user) as events:
            async for event in events:
                with suppress(ZeroDivisionError):
                    await work.do(event)
                    await events.ack(event)
    assert await remaining(conn) == {BAD}
