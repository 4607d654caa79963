import trio

from trio_extreme.embedded.network.scheduler import Scheduler


async def test_timers_run_on_time_and_ties_keep_their_order(autojump_clock, nursery):
    scheduler, calls = Scheduler(), []
    nursery.start_soon(scheduler.run)
    scheduler.after(10, lambda: calls.append("late"))
    await trio.sleep(1)
    for number in range(20):
        scheduler.after(1, lambda number=number: calls.append((number, trio.current_time())))
    await trio.sleep(2)
    assert calls == [(number, 2.0) for number in range(20)]
