import trio

from trio_extreme.embedded.network.scheduler import Scheduler


class Notes:
    """Records calls with their times."""

    def __init__(self):
        self.taken = []

    def note(self, name):
        return lambda: self.taken.append((name, trio.current_time()))


async def test_what_is_due_at_the_same_time_keeps_its_order(autojump_clock, nursery):
    scheduler, notes = Scheduler(), Notes()
    nursery.start_soon(scheduler.run)
    names = [f"{number}" for number in range(20)]
    for name in names:
        scheduler.after(1, notes.note(name))
    await trio.sleep(2)
    assert [name for name, _ in notes.taken] == names


async def test_an_earlier_call_wakes_it_up(autojump_clock, nursery):
    scheduler, notes = Scheduler(), Notes()
    nursery.start_soon(scheduler.run)
    scheduler.after(10, notes.note("late"))
    await trio.sleep(1)
    scheduler.after(1, notes.note("early"))
    await trio.sleep(2)
    assert notes.taken == [("early", 2.0)]
