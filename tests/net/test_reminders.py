"""The schedule on which a lasting wait is logged."""

import trio

from trio_extreme.net.reminders import Reminder


async def test_the_intervals_double_up_to_an_hour(autojump_clock):
    reminder, minutes = Reminder(), []
    for _ in range(9):
        assert not reminder.take()
        await trio.sleep_until(reminder.due)
        assert reminder.take()
        minutes.append(round(reminder.waited / 60))
    assert minutes == [1, 2, 4, 8, 16, 32, 64, 124, 184]


async def test_reminders_that_nobody_asked_for_do_not_pile_up(autojump_clock):
    reminder = Reminder(waited=1000)
    assert [reminder.take(), reminder.take()] == [True, False]
