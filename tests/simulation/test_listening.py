"""Days of listeners: whenever their processes die, each event is handled, in order, and in SQLite once."""

import pytest

from tests.simulation.bugs_listening import LISTENING_BUGS, RESTORING_BUGS, STALLING_BUGS
from tests.simulation.listening import simulate_listeners
from tests.simulation.restores import simulate_restores
from tests.simulation.stalled_listening import TROUBLES, simulate_stalls

pytestmark = pytest.mark.slow

FEW, MANY = range(6), range(500)


@pytest.mark.parametrize("seeds", [FEW, pytest.param(MANY, marks=pytest.mark.long)], ids=len)
def test_whenever_a_process_dies_each_event_is_handled(seeds):
    days = [simulate_listeners(seed) for seed in seeds]
    assert {day.seed: day.problems for day in days if day.problems} == {}
    # They die often enough, and between handler and checkpoint too.
    assert min(day.counts["lives"] for day in days) > 20
    assert min(day.counts["again"] for day in days) > 5


@pytest.mark.long
def test_a_seed_is_the_same_day_each_time():
    one, again = simulate_listeners(1), simulate_listeners(1)
    assert one.trace.digest() == again.trace.digest()
    assert one.counts == again.counts


@pytest.mark.long
@pytest.mark.parametrize("bug", LISTENING_BUGS)
def test_a_planted_bug_is_found(bug):
    with LISTENING_BUGS[bug]():
        assert any(simulate_listeners(seed).problems for seed in FEW)


@pytest.mark.parametrize("seeds", [FEW, pytest.param(range(200), marks=pytest.mark.long)], ids=len)
def test_no_event_is_skipped_after_a_restore_and_no_alarm_is_false(seeds):
    days = [simulate_restores(seed) for seed in seeds]
    assert {day.seed: day.problems for day in days if day.problems} == {}
    assert sum(day.counts["rebuilds"] for day in days) > 2 * len(days)


@pytest.mark.long
@pytest.mark.parametrize("bug", RESTORING_BUGS)
def test_a_planted_bug_in_the_check_of_the_log_is_found(bug):
    with RESTORING_BUGS[bug]():
        assert any("skipped" in problem for seed in FEW for problem in simulate_restores(seed).problems)


@pytest.mark.parametrize("seeds", [FEW, pytest.param(range(100), marks=pytest.mark.long)], ids=len)
def test_no_listener_stands_still_without_a_word_and_a_healthy_day_logs_none(seeds):
    days = [simulate_stalls(seed) for seed in seeds]
    assert {day.seed: day.problems for day in days if day.problems} == {}
    assert {kind for day in days for kind in day.counts} == {*TROUBLES, "healthy"}


@pytest.mark.long
@pytest.mark.parametrize("bug", STALLING_BUGS)
def test_a_planted_stall_is_found(bug):
    with STALLING_BUGS[bug]():
        problems = next(filter(None, (simulate_stalls(seed).problems for seed in range(30))))
    assert problems[0].endswith(("without a word", "two minutes", "other keys")) or "healthy" in problems[0]
