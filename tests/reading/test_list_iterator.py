"""Lists, handed out one by one: none lost, none twice, and others get their turn."""

from itertools import chain

import pytest
import trio
import trio.testing

from trio_extreme.reading.readers import ITEMS_PER_TURN, TURN, Batches, ListIterator


class Lists(ListIterator[int]):
    def __init__(self, *lists):
        super().__init__()
        self.left = list(lists)

    async def _take(self):
        await trio.lowlevel.checkpoint()
        if self.left:
            return self.left.pop(0)
        raise StopAsyncIteration


MANY = list(range(3 * ITEMS_PER_TURN + 5))


async def test_an_exhausted_iterator_stays_exhausted():
    items = Lists([1])
    assert [item async for item in items] == [1]
    for _ in range(2):
        with pytest.raises(StopAsyncIteration):
            await anext(items)
        with pytest.raises(StopAsyncIteration):
            await items.next_list()


@pytest.mark.parametrize(
    "before", [1, ITEMS_PER_TURN - 1, ITEMS_PER_TURN, ITEMS_PER_TURN + 1, 3 * ITEMS_PER_TURN, len(MANY)]
)
async def test_batches_continue_after_single_items(before):
    items = Lists(MANY, [-1])
    first = [await anext(items) for _ in range(before)]
    rest = [list(batch) async for batch in Batches(items)]
    assert [*first, *chain(*rest)] == [*MANY, -1]
    assert len(rest) == (2 if before < len(MANY) else 1)


# --- cancelling


async def test_cancellation_is_noticed_before_each_item_and_loses_none():
    items = Lists(MANY, [-1])
    got = []
    while len(got) <= len(MANY):
        with trio.CancelScope() as scope:
            got.append(await anext(items))
            scope.cancel()
            await anext(items)
        assert scope.cancelled_caught
        with trio.CancelScope() as scope:
            scope.cancel()
            await items.next_list()
        assert scope.cancelled_caught
    assert got == [*MANY, -1]


# --- one at a time


@pytest.mark.parametrize("together", [1, 2])
async def test_two_tasks_lose_nothing_between_them(together, mock_clock, nursery):
    """A second task finds the iterator busy, and takes no items from the first."""
    items = Lists(MANY)
    got = []

    async def consume(first):
        try:
            while True:
                # At each list both want to go on in the same turn.
                mock_clock.jump(2 * TURN)
                got.extend([await anext(items)] if first or together == 1 else await items.next_list())
        except trio.BusyResourceError, StopAsyncIteration:
            pass

    got.append(await anext(items))
    async with trio.open_nursery() as inner:
        inner.start_soon(consume, True)  # noqa: FBT003
        inner.start_soon(consume, False)  # noqa: FBT003
    assert sorted(got) == MANY


# --- turns


async def turns_of_another_task(items, clock, seconds):
    """How many turns another task had before each item, if the consumer needs `seconds` for each."""
    turns = 0
    seen = []

    async def count_turns():
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(count_turns)
        async for _ in items:
            seen.append(turns)
            clock.jump(seconds)
        nursery.cancel_scope.cancel()
    return seen


async def test_others_get_their_turn_in_a_loop_that_never_waits(mock_clock):
    seen = await turns_of_another_task(Lists(MANY), mock_clock, TURN / ITEMS_PER_TURN * 1.5)
    # Other tasks run once per `ITEMS_PER_TURN` items, randomly before or after this one.
    assert seen[0] < seen[2 * ITEMS_PER_TURN]
    assert seen[ITEMS_PER_TURN] < seen[-1]


async def test_a_fast_loop_does_not_yield_within_a_list(mock_clock):
    seen = await turns_of_another_task(Lists(MANY), mock_clock, TURN / len(MANY) / 2)
    assert seen[0] == seen[-1]
