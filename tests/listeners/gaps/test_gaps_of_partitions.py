"""Each partition has its own record, and one of its events for the check of the key."""

import pytest
import trio

from tests.listeners.gaps.shop import BOTH
from tests.support.read_models import until
from trio_extreme import ALL, END, CheckpointError, InvalidArgument, NewEvent, run_listeners

pytestmark = [pytest.mark.slow, pytest.mark.postgres]

SALES = [f"Sold {number}" for number in range(10, 22)]
SOLD = list(range(10, 22))


def by_stream(event):
    return event.stream


def by_data(event):
    return event.json()


async def divide(shop, *events, handle="Sold", stream=ALL, category="stock", **options):
    """Let a release handle events after it has divided its checkpoint."""
    async with run_listeners(listener := shop.release(handle, stream, **options)) as running:
        await until(lambda: len(listener.status.partitions) == options.get("partitions", 4))
        for event in events:
            await shop.write(event, category=category)
        await running.settle()


async def test_a_gap_outlasts_changes_of_the_layout(divided):
    await divide(divided, *SALES, "Returned 1")
    for options in {"partitions": 3, "key": by_data}, {"partitions": 1}:
        await divide(divided, **options)
        await divided.is_stopped("'Returned'", "Sold Returned", **options)
    await divided.is_stopped("'Returned'", "Sold Returned", partitions=None)


async def test_accepted_gaps_outlast_a_change_of_the_layout(divided):
    await divide(divided, "Returned 1")
    await divided.release("Sold Returned", key=by_data).accept_gaps()
    await divide(divided, "Returned 2", partitions=2)
    await divide(divided, "Returned 3", handle="Sold Returned", key=by_data)
    assert divided.model.rows() == [3]


async def test_a_partition_stops_when_it_takes_over_a_gap(divided):
    async def run_new(task_status):
        with pytest.raises(CheckpointError, match="'Returned'"):
            await new.run(task_status=task_status)

    new = divided.release("Sold Returned")
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery, run_listeners(old := divided.release()):
            await until(lambda: len(old.status.partitions) == 4)
            await nursery.start(run_new)
            await old.reached(await divided.write(*(f"Returned {number}" for number in range(20))))


async def test_an_event_is_a_gap_only_of_its_own_partition(divided):
    """Only the partition of the outlet's sale has had the wider filter, as can happen in a rolling deploy."""
    await divide(divided, *SALES)
    await divided.write("Sold 1", category="outlet")
    await divide(divided, *SALES)
    await divided.is_stopped("such as.*outlet-1", filter=BOTH)
    before = divided.texts()
    with pytest.raises(InvalidArgument, match="already applied, of type 'Sold'"):
        await divided.release(filter=BOTH).patch(divided.handlers("Sold"), atomic=True)

    async def count_outlets(event, db):
        if event.stream.startswith("outlet-"):
            await divided.count(event, db)

    await divided.release(filter=BOTH).patch(count_outlets, atomic=True)
    assert sum(old != new for old, new in zip(before, divided.texts(), strict=True)) == 1
    await divided.deploy(filter=BOTH)


async def test_a_narrowed_filter_is_restored_after_a_change_of_the_layout(divided):
    await divide(divided, "Sold 1", category="outlet", filter=BOTH)
    await divided.write(*SALES)
    await divided.deploy(filter=BOTH)
    await divide(divided, *SALES)
    await divide(divided, "Sold 2", partitions=2)
    assert await divided.deploy(filter=BOTH, partitions=2) == sorted([1, 2, *SOLD, *SOLD])


async def test_full_lists_are_merged(divided):
    for number in range(8):
        await divided.conn.append(f"stock-{number}", [NewEvent(f"Type{number}.{n}") for n in range(100)])
    await divide(divided, "Returned 1", batch=100)
    await divided.conn.append("stock-1", [NewEvent(f"More{number}") for number in range(300)])
    await divide(divided, "Lost 1", batch=100)
    await divide(divided, partitions=2)
    assert max(map(len, divided.texts())) < 2000
    for name in "Returned", "Lost":
        await divided.is_stopped(repr(name), f"Sold {name}", partitions=2)
    await divide(divided, "Found 2", handle="Sold Found", partitions=2)
    assert divided.model.rows() == [2]


async def test_a_patch_that_is_not_atomic_leaves_the_records(divided):
    await divide(divided, *SALES, key=by_data)
    async with run_listeners(listener := divided.release(key=by_data)):
        await listener.pause()
        before = divided.texts()
        await listener.patch(divided.handlers("Lost"))
        assert divided.texts() == before


# --- the key


@pytest.mark.parametrize("start", [None, END])
async def test_a_changed_key_stops_a_listener_whose_partitions_are_not_aligned(divided, start):
    async def hang_at_15(event, db):
        if event.json() == 15:
            await trio.sleep_forever()
        await divided.count(event, db)

    async with run_listeners(old := divided.release(hang_at_15, key=by_data, start=start), grace=0):
        await until(lambda: len(old.status.partitions) == 4)
        await divided.write(*SALES)
        await until(lambda: len(divided.model.rows()) >= 7)
    await divided.is_stopped("key= returns another value", key=by_stream, start=start)
    assert await divided.deploy(key=by_data, start=start) == SOLD


async def test_a_partition_checks_the_key_when_it_is_taken_over(divided):
    async def run_new(task_status):
        with pytest.raises(CheckpointError, match="key= returns another value"):
            await divided.release(key=by_stream).run(task_status=task_status)

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery, run_listeners(old := divided.release(key=by_data)):
            await until(lambda: len(old.status.partitions) == 4)
            await nursery.start(run_new)
            await old.reached(await divided.write(*SALES))


async def test_an_event_that_is_gone_proves_nothing(divided):
    await divide(divided, "Sold 1", "Sold 1", stream="stock-1", key=by_data)
    await divided.conn.update_metadata("stock-1", truncate_before=1)
    await divided.deploy("Sold", "stock-1", key=by_data)


async def test_a_key_need_not_accept_old_events(divided):
    await divide(divided, *SALES, key=by_data)
    await divided.write("Sold 1")
    assert await divided.deploy(key=lambda event: {1: 1}[event.json()]) == [1, *SOLD]


async def test_the_default_key_is_not_recorded(divided):
    await divide(divided, *SALES)
    assert not any('"key"' in text for text in divided.texts())
