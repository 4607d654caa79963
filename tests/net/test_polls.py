"""Polls that several tasks share."""

from dataclasses import dataclass

import pytest
import trio

from trio_extreme.net.polls import Member, next_tick, poll_together, sleep_while

pytestmark = pytest.mark.usefixtures("autojump_clock")


@dataclass(eq=False)
class Asker(Member):
    name: str
    is_busy: bool = False

    @property
    def can_ask(self):
        return not self.is_busy


class Poll:
    """Records who asks and who is woken. The request of `hanging` hangs, and that of `failing` fails."""

    def __init__(self, *, hanging=None, failing=None):
        self.asked, self.woken, self.with_news = [], [], set()
        self._hanging, self._failing = hanging, failing

    async def wait(self, own):
        async def ask(members):
            self.asked.append(own.name)
            await trio.sleep(100 if own.name == self._hanging else 0)
            if own.name == self._failing:
                raise OSError
            return [member for member in members if member.name in self.with_news]

        try:
            await poll_together(self, 1, own, ask)
        except OSError:
            self.woken.append(f"{own.name} failed")
        else:
            self.woken.append(own.name)

    async def run(self, seconds, *members):
        with trio.move_on_after(seconds):  # noqa: ASYNC912 - the members wait
            async with trio.open_nursery() as nursery:
                for member in members:
                    nursery.start_soon(self.wait, member)
                    await trio.sleep(0.01)


async def test_timers_that_begin_apart_end_together():
    await trio.sleep(0.3)
    await next_tick(0.2)
    assert trio.current_time() == pytest.approx(0.4)
    await next_tick(0.2)
    assert trio.current_time() == pytest.approx(0.6)


async def test_the_members_take_turns_and_only_those_with_news_are_woken():
    poll = Poll()
    poll.with_news = {"c"}
    await poll.run(4.5, *map(Asker, "abc"))
    assert (poll.asked, poll.woken) == (list("abab"), ["c"])


async def test_a_busy_member_passes_its_turn_on_unless_all_are_busy():
    poll = Poll()
    await poll.run(2.5, Asker("a", is_busy=True), Asker("b"))
    await poll.run(1, Asker("c", is_busy=True), Asker("d", is_busy=True))
    assert poll.asked == list("bbc")


async def test_a_request_that_hangs_costs_one_tick_and_is_not_cancelled_by_news():
    poll = Poll(hanging="a")
    poll.with_news = {"a", "c"}
    await poll.run(3.5, *map(Asker, "abc"))
    assert (poll.asked, poll.woken) == (list("abb"), ["c"])


async def test_a_failure_is_raised_once_and_wakes_the_others():
    poll = Poll(failing="a")
    await poll.run(5, *map(Asker, "abc"))
    assert (poll.asked, sorted(poll.woken)) == (["a"], ["a failed", "b", "c"])


async def test_the_turn_goes_on_if_the_next_member_leaves():
    poll = Poll()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(poll.run, 0.5, Asker("a"))
        await trio.sleep(0.1)  # On the mock clock, so that "a" is first in the queue.
        await poll.run(2.4, Asker("b"))
    assert poll.asked == list("bb")


async def test_each_sleeper_wakes_at_the_first_tick_that_its_function_refuses():
    async def sleep_until(time):
        await sleep_while(lambda: trio.current_time() < time, 1)
        woken[time] = trio.current_time()

    woken = {}
    async with trio.open_nursery() as nursery:
        for time in 0, 2.5, 3, 7.1:
            nursery.start_soon(sleep_until, time)
    assert woken == {0: 1, 2.5: 3, 3: 3, 7.1: 8}


async def test_a_tick_runs_no_other_task_than_the_one_that_asks():
    class Steps(trio.abc.Instrument):
        def before_task_step(self, task):
            tasks.add(task)

    tasks, poll = set(), Poll()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(poll.run, 2, *map(Asker, "abc"))
        await trio.sleep(0.5)  # All members wait by now.
        trio.lowlevel.add_instrument(steps := Steps())
        await trio.sleep(1)  # One tick passes.
        trio.lowlevel.remove_instrument(steps)
    assert poll.asked == ["a"]
    assert len(tasks - {trio.lowlevel.current_task()}) == 1
