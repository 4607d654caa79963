"""`reached` and `has_reached` take the result of `delete_stream`."""

import pytest
import trio

from tests.support.helpers import new_events
from trio_extreme import ALL, ANY, Filter, InvalidArgument, Listener, MemoryCheckpoints

pytestmark = pytest.mark.versions("4.1.1", "26.1")


class SlowModel:
    def __init__(self, conn, stream, **options):
        self.seen = []
        self.listener = Listener(conn, stream, self.handle, checkpoints=MemoryCheckpoints(), name="model", **options)

    async def handle(self, event):
        await trio.sleep(1)
        self.seen.append(event.type)


@pytest.mark.parametrize(("hard", "last_type"), [(True, "$streamDeleted"), (False, "$metadata")])
async def test_a_listener_of_the_log_waits_for_the_deletion(conn, hard, last_type):
    model = SlowModel(conn, ALL, filter=Filter.by_stream("patient-", "$$patient-"))
    await conn.append("patient-1", new_events(1))
    async with trio.open_nursery() as nursery:
        await nursery.start(model.listener.run)
        deleted = await conn.delete_stream("patient-1", expected=ANY, hard=hard)
        assert not await model.listener.has_reached(deleted, within=1.5)
        assert await model.listener.has_reached(deleted, within=10)
        assert model.seen == ["happened", last_type]
        await model.listener.reached(deleted)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_deletion_without_a_position_waits_for_the_end_of_the_log(conn):
    model = SlowModel(conn, ALL, filter=Filter.by_stream("patient-"))
    await conn.append("patient-1", new_events(2))
    deleted = await conn.delete_stream("patient-2", expected=ANY)
    assert deleted.position is None
    async with trio.open_nursery() as nursery:
        await nursery.start(model.listener.run)
        await model.listener.reached(deleted)
        assert len(model.seen) == 2
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_live", [False, True])
async def test_a_listener_of_the_stream_finishes_the_events_that_it_has_received(conn, is_live):
    model = SlowModel(conn, "patient-1")
    async with trio.open_nursery() as nursery:
        if not is_live:
            await conn.append("patient-1", new_events(3))
        await nursery.start(model.listener.run)
        await trio.sleep(0.5)
        if is_live:
            await conn.append("patient-1", new_events(3))
            await trio.sleep(0.1)
        assert await model.listener.has_reached(await conn.delete_stream("patient-1", expected=ANY), within=10)
        assert len(model.seen) == 3
        nursery.cancel_scope.cancel()


async def test_a_listener_that_is_behind_does_not_wait_for_events_that_it_will_never_get(conn):
    model = SlowModel(conn, "patient-1", page_size=2)
    await conn.append("patient-1", new_events(300))
    async with trio.open_nursery() as nursery:
        await nursery.start(model.listener.run)
        await trio.sleep(2.5)
        assert model.listener.status.end == 299
        assert await model.listener.has_reached(await conn.delete_stream("patient-1", expected=ANY), within=200)
        handled = len(model.seen)
        await trio.sleep(5)
        assert 2 < handled == len(model.seen) < 300
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("hard", [False, True])
async def test_a_stream_that_was_deleted_before_the_listener_read_it_leaves_nothing_to_wait_for(conn, hard):
    await conn.append("patient-1", new_events(3))
    deleted = await conn.delete_stream("patient-1", expected=ANY, hard=hard)
    assert await SlowModel(conn, "patient-1").listener.has_reached(deleted, within=10)


async def test_a_stream_of_links_needs_a_checkpoint(conn):
    deleted = await conn.delete_stream("patient-1", expected=ANY, hard=True)
    with pytest.raises(InvalidArgument, match="pass the checkpoint of a link"):
        await SlowModel(conn, "$ce-patient").listener.reached(deleted)
