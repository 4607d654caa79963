"""Reads of a stream that changes between their steps and pages, with waits that are cancelled at random."""

from functools import partial

import pytest

from tests.support.changing_stream import NAME, run_seeds
from tests.support.helpers import new_events
from tests.support.turns import move_on_after_turns
from trio_extreme import StreamDeleted, StreamNotFound

pytestmark = pytest.mark.parametrize("version", ["23.10", "26.1"])

SEEDS = [
    pytest.param(range(15), id="few"),
    pytest.param(range(15, 80), id="more", marks=pytest.mark.slow),
    pytest.param(range(80, 500), id="many", marks=pytest.mark.long),
]


async def read_numbers(reader, cancellations):
    """Read to the end. Cancel the loop after each of these numbers of turns, and continue."""
    numbers = []
    for turns in cancellations:
        async with move_on_after_turns(turns):
            async for event in reader:
                numbers.append(event.number)  # noqa: PERF401 - a cancellation keeps the earlier ones
    return numbers + [event.number async for event in reader]


async def check_read(conn, stream, *, backwards):
    random = stream.random
    for _ in range(2):
        await stream.fill(random.choice([6, 32, 160, 240]))
    reader = conn.read_stream(NAME, backwards=backwards)
    async with stream.changing():
        try:
            numbers = await read_numbers(reader, [random.randrange(30) for _ in range(random.randrange(3))])
        except StreamNotFound, StreamDeleted:
            return False
    last = reader.last_number
    assert numbers == sorted(set(numbers), reverse=backwards)
    moments = [state for state in stream.states if state.stop == last + 1]
    if backwards and numbers:
        assert moments
        assert numbers == list(range(last, numbers[-1] - 1, -1))
        assert numbers[-1] <= stream.first
    else:
        # The stream had this last number at a moment at which it showed no event that the read has not yielded.
        assert any(set(state) <= set(numbers) for state in moments), (numbers, last, stream.states)
        assert max(numbers, default=last) <= last
    return True


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("backwards", [False, True], ids=["forwards", "backwards"])
def test_last_number_counts_no_visible_event_that_was_not_yielded(version, backwards, seeds):
    completed = run_seeds(seeds, version, partial(check_read, backwards=backwards))
    assert sum(completed) > len(seeds) / 2


@pytest.mark.parametrize("backwards", [False, True], ids=["forwards", "backwards"])
async def test_a_read_continues_whenever_its_first_wait_is_cancelled(conn, backwards):
    await conn.append(NAME, new_events(3))
    # The tasks of one turn run in a random order.
    for turns in [*range(25)] * 4:
        numbers = await read_numbers(conn.read_stream(NAME, backwards=backwards), [turns])
        assert numbers == sorted(range(3), reverse=backwards)
