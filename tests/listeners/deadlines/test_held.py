"""Deadlines of the distant past, and what an operator does about them."""

import logging

import pytest
import trio

from tests.sessions.steps import GRPC, TCP
from tests.support.helpers import problem_of
from tests.support.listening import logged
from tests.support.loans import DAY, HOUR, START, Dropped, due, in_sqlite
from trio_extreme import CheckpointError, DeadlineEntry, InvalidArgument, run_listeners


@pytest.mark.parametrize("version", [GRPC, TCP])
async def test_a_first_start_fires_no_ancient_deadline(library, caplog):
    await library.plan("recent", -HOUR)
    for loan in range(3):
        await library.plan(loan, -(loan + 10) * DAY)
    for _ in range(2):
        assert "(3 held): see `trio-extreme listeners deadlines loans`" in await library.run_once()
        assert await library.fired() == ["recent return"]
    assert ["fire or drop" in text for text in logged(caplog, logging.WARNING)] == [True, True]
    assert await library.run_once(look_back=10.5 * DAY) is not None
    assert await library.fired() == ["0 return", "recent return"]


@pytest.mark.parametrize("version", [GRPC, TCP])
async def test_a_backdated_event_and_a_long_outage_fire(library):
    async with library.running() as running:
        await library.plan("backdated", -365 * DAY)
        await library.plan("known", HOUR)
        await running.settle()
    await library.plan("unseen", HOUR)
    library.time += 30 * DAY
    # The outage ends with a deploy.
    assert await library.run_once(due=lambda state: due(state)) is None  # noqa: PLW0108 - other code
    assert await library.fired() == ["backdated return", "known return", "unseen return"]


async def test_an_ancient_deadline_whose_stream_has_failed_is_held_too(library):
    await library.plan(1, -9 * DAY)
    await library.run_once(due=lambda _: 1 / 0)
    library.time += HOUR
    await library.run_once()
    assert await library.states() == {"1": "held"}


async def test_held_deadlines_are_listed_fired_and_dropped_from_another_process(library):
    for loan in range(4):
        await library.plan(loan, -(loan + 10) * DAY)
    await library.plan("next", HOUR)
    operator = library.deadlines()
    async with library.running() as running:
        await running.settle()
        assert [entry.stream for entry in await operator.entries("held")] == ["loan-3", "loan-2", "loan-1", "loan-0"]
        assert await operator.entries("waiting") == [DeadlineEntry("loan-next", "waiting", START + HOUR, 0, None)]
        with pytest.raises(CheckpointError, match="holds no deadline of stream 'loan-next'; nothing was changed"):
            await operator.fire_held(["loan-1", "loan-next"])
        assert await operator.fire_held([]) == 0
        assert await operator.fire_held(["loan-0", "loan-0"]) == 1
        await library.expect("0 return")
        assert await operator.drop_held() == 3
        await library.expect("0 return", after=7)
        assert problem_of(running) is None
    # Not even this fires them.
    assert await library.run_once(look_back=99 * DAY) is None
    assert await library.states() == {"next": "waiting"} | dict.fromkeys("123", "dropped")
    assert await operator.fire_held() == 0
    assert await operator.fire_held(["loan-3"]) == 1
    await library.run_once()
    assert await library.fired() == ["0 return", "3 return"]


async def test_a_new_event_fires_a_held_deadline_and_reports_a_dropped_one_again(library):
    for loan in "held", "dropped", "moved":
        await library.plan(loan, -9 * DAY)
    async with run_listeners(deadlines := library.deadlines()) as running:
        await running.settle()
        await deadlines.drop_held(["loan-dropped", "loan-moved"])
        await library.write("held", Dropped("other"))
        await library.write("dropped", Dropped("other"))
        await library.plan("moved", -8 * DAY)
        await running.settle()
    assert (await library.fired(), await library.states()) == (["held return", "moved return"], {"dropped": "held"})


async def test_a_standby_reports_the_deadlines_and_settles(library):
    await library.plan(1, -9 * DAY)
    await library.plan(2, HOUR)
    active, standby = library.deadlines(decide=lambda *_: 1 / 0), library.deadlines()
    async with run_listeners(active) as first, run_listeners(standby) as second:
        await library.skip_to(HOUR, second)
        assert second.status["listeners"][0]["state"] == "waiting"
        assert "(1 failing, as with ZeroDivisionError; 1 held)" in problem_of(second)
        await library.plan(3, 2 * HOUR)
        await first.settle()
        assert problem_of(first) == problem_of(second)
        await active.pause()
        library.time += 2 * HOUR
        await trio.sleep(10)
        assert standby.status.lag_seconds == active.status.lag_seconds == 3600


@in_sqlite
async def test_the_arguments_of_an_operator_are_checked(library):
    deadlines = library.deadlines()
    with pytest.raises(InvalidArgument, match="streams"):
        await deadlines.drop_held("loan-1")
    with pytest.raises(InvalidArgument, match="state"):
        await deadlines.entries("idle")
    with pytest.raises(CheckpointError, match="no deadlines with the name 'loans'"):
        await deadlines.entries()
