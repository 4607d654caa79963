"""The rounds in which blocked keys are retried, with plain values."""

import pytest
import trio

from trio_extreme.checkpoints.sql.dead_letters import Row
from trio_extreme.listeners.dead_letters.schedule import Schedule

pytestmark = pytest.mark.usefixtures("autojump_clock")

HEADS = {key: Row(key, key, "", f"order-{key}", 0, "", 0) for key in (1, 2)}


def after_a_failure_of_the_oldest(seconds):
    schedule = Schedule()
    schedule.load(HEADS)
    schedule.postpone(HEADS[1], seconds)
    return schedule


async def test_a_key_that_is_due_again_waits_until_successes_have_taken_as_long_as_its_failure():
    schedule = after_a_failure_of_the_oldest(10)
    await trio.sleep(2)
    firsts = []
    for _ in range(3):
        schedule.note_success(schedule.keys[2], 4)
        firsts.append(schedule.first().hash)
    assert firsts == [2, 2, 1]


async def test_it_waits_only_until_the_others_have_had_their_turn():
    schedule = after_a_failure_of_the_oldest(10)
    await trio.sleep(2)
    schedule.postpone(HEADS[2], 10)
    assert schedule.first().hash == 1


@pytest.mark.parametrize(
    ("heads", "is_due"),
    [({1: HEADS[1]}, False), ({1: HEADS[1]._replace(requests=1)}, True), ({}, True)],
    ids=["unchanged", "requested", "discarded"],
)
async def test_a_change_of_its_head_ends_the_delay_of_a_key_once_and_joins_the_round(heads, is_due):
    schedule = after_a_failure_of_the_oldest(10)
    assert [schedule.hasten(heads) for _ in range(2)] == [is_due, False]
    assert schedule.first().hash == (1 if is_due else 2)
