"""With `concurrency`, a slow event holds up only its own key, up to a limit. A backlog is not slow."""

from collections import Counter
from math import inf

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, run_for, running
from trio_extreme import ALL, Filter, ListenerState, MemoryCheckpoints, NewEvent, Retry, run_listeners


def first_takes(seconds, others=0):
    return Seen(seconds=lambda event: seconds if event.number == 0 else others)


@always_both_protocols
@pytest.mark.parametrize("key", [None, lambda event: event.number], ids=["no key", "key"])
async def test_stored_and_new_events_pass_one_that_hangs(conn, store, key):
    await conn.append("people", new_events(101))
    seen = first_takes(30, 0.05)
    listener = listen(conn, seen, checkpoints=store, concurrency=16, key=key)
    async with running(listener):
        await trio.sleep(5)
        assert sorted(seen.checkpoints) == list(range(1, 101))
        await conn.append("people", new_events(2))
        await trio.sleep(5)
        status = listener.status
        assert (len(seen.checkpoints), store.stored) == (102, [])
        assert (status.state, status.lag_events) == (ListenerState.CATCHING_UP, 103)
        await trio.sleep(21)
        assert (listener.status.state, store.stored) == (ListenerState.LIVE, ["102"])


@always_both_protocols
async def test_caught_up_runs_alone_between_the_stored_events_and_the_new_ones(conn):
    async def caught_up():
        calls.append(len(seen.checkpoints))
        await trio.sleep(1)
        calls.append(len(seen.checkpoints))

    await conn.append("people", new_events(3))
    seen, calls = first_takes(30), []
    async with running(listen(conn, seen, concurrency=16, caught_up=caught_up)):
        await trio.sleep(5)
        await conn.append("people", new_events(1))
        assert await seen.wait_for(4) in ([1, 2, 0, 3], [2, 1, 0, 3])
    assert calls == [3, 3]


async def test_other_keys_are_found_behind_many_events_of_the_slow_one(conn):
    await conn.append("people", new_events(102))
    seen = first_takes(30)
    async with running(listen(conn, seen, concurrency=2, key=lambda event: event.number < 100)):
        await trio.sleep(1)
        assert seen.checkpoints == [100, 101]
        assert await seen.wait_for(102) == [100, 101, *range(100)]


async def test_no_more_events_are_taken_than_the_tasks_need(conn):
    await conn.append("people", new_events(100))
    taken = []
    async with running(listen(conn, first_takes(inf, inf), concurrency=2, key=lambda e: taken.append(e) or e.number)):
        await trio.sleep(1)
        assert len(taken) == 8


async def test_below_the_limits_no_warning_blames_one(conn, caplog):
    await conn.append("people", new_events(100))
    await run_for(listen(conn, first_takes(inf, inf), concurrency=2), 62)
    assert "<Event people/0 happened>" in caplog.text
    assert "reads at most" not in caplog.text


@pytest.mark.parametrize("most", [50, pytest.param(10_000, marks=pytest.mark.slow)])
async def test_at_the_limit_of_events_a_warning_names_the_one_that_holds_it(conn, caplog, monkeypatch, most):
    if most < 10_000:
        monkeypatch.setattr("trio_extreme.listeners.dispatch.concurrency.MAX_EVENTS", most)
    for _ in range(11):
        await conn.append("people", new_events(most // 10))
    seen = first_takes(100)
    listener = listen(conn, seen, concurrency=4)
    async with running(listener):
        await trio.sleep(62)
        assert len(seen.checkpoints) == most - 1
        assert "for <Event people/0 happened>, which holds up all other events" in caplog.text
        assert f"reads at most {most:,} events or 32 MiB" in caplog.text
        await seen.wait_for(most // 10 * 11)
        await trio.sleep(2)
        assert listener.status.stalled_since is None


async def test_only_unfinished_events_count_for_the_limit_of_bytes(conn, caplog, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.dispatch.concurrency.MAX_BYTES", 20_000)
    await conn.append("people", [NewEvent("happened", b"d" * 500, b"m" * 500) for _ in range(60)])
    seen = first_takes(inf)
    async with running(listen(conn, seen, concurrency=2, key=lambda event: event.number % 2)):
        await trio.sleep(62)
    assert seen.checkpoints == list(range(1, 38, 2))
    assert "<Event people/0 happened>, which holds up all other events" in caplog.text


async def test_a_slow_key_that_makes_progress_at_the_limit_logs_nothing(conn, caplog, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.dispatch.concurrency.MAX_EVENTS", 10)
    await conn.append("people", new_events(20))
    async with running(listen(conn, first_takes(20, 20), concurrency=2, key=lambda event: "one")):
        await trio.sleep(150)
    assert caplog.text == ""


async def test_a_pause_neither_works_off_what_was_taken_ahead_nor_repeats_an_event(conn):
    await conn.append("people", new_events(60))
    seen = Seen(seconds=lambda event: 1 + event.number % 2)
    listener = listen(conn, seen, concurrency=3, key=lambda event: event.number % 2)
    async with running(listener):
        await trio.sleep(4.5)
        place = await listener.pause()
        assert sorted(seen.checkpoints) == list(range(place + 1))
        assert 8 <= place <= 10
        listener.resume()
        await listener.reached(59)
    assert sorted(seen.checkpoints) == list(range(60))


async def test_the_lag_in_the_log_is_that_of_the_event_that_hangs(conn):
    listener = listen(conn, first_takes(inf), ALL, filter=Filter.by_stream("people"), concurrency=2)
    async with running(listener):
        for _ in range(12):
            await conn.append("people", new_events(1))
            await trio.sleep(0.1)
        assert listener.status.lag_events == 12
        assert listener.status.lag_seconds > 0


async def test_filtered_events_that_wait_for_their_key_arrive_whole(conn):
    async def handle(event):
        await trio.sleep(5 if event.number == 0 else 0)
        handled.append((event, event.data, event.position))

    handled, wanted = [], Filter.by_stream("people")
    await conn.append("people", new_events(12))
    async with running(listen(conn, handle, ALL, filter=wanted, concurrency=2, key=lambda event: event.stream)):
        await trio.sleep(6)
    assert handled == [(event, event.data, event.position) async for event in conn.read_all(filter=wanted)]


def half_busy(event):
    return event.number if event.number % 2 else "busy"


def lead_of(seen):
    """Return how many handled events come after the first one that is not handled."""
    handled = set(seen.checkpoints)
    return len(handled) - min(set(range(len(handled) + 1)) - handled)


@pytest.mark.slow
@always_both_protocols
@pytest.mark.parametrize("seconds", [0.1, 3])
async def test_a_busy_key_keeps_the_others_close_so_that_a_pause_is_quick(conn, seconds):
    await conn.append("people", new_events(600))
    seen = Seen(seconds=lambda event: seconds)
    listener = listen(conn, seen, concurrency=16, key=half_busy)
    async with running(listener):
        await trio.sleep(100 * seconds)
        assert 16 <= lead_of(seen) <= 64
        with trio.fail_after(max(6, 34 * seconds)):
            place = await listener.pause()
        assert sorted(seen.checkpoints) == list(range(place + 1))


async def test_events_that_were_taken_during_a_slow_call_wait_when_it_has_ended(conn):
    await conn.append("people", new_events(1000))
    seen = first_takes(2, 0.1)
    async with running(listen(conn, seen, concurrency=8, key=lambda e: e.number % 10 if e.number % 2 else "busy")):
        await trio.sleep(2)
        assert lead_of(seen) > 32
        await trio.sleep(15)
        assert lead_of(seen) <= 32


async def test_other_keys_pass_a_key_whose_calls_are_all_slow(conn):
    await conn.append("people", new_events(400))
    seen = Seen(seconds=lambda event: 0.1 if event.number % 2 else 10)
    async with running(listen(conn, seen, concurrency=2, key=half_busy)):
        await trio.sleep(23)
    assert sum(number % 2 for number in seen.checkpoints) == 200


@pytest.mark.parametrize(("failures", "seconds", "has_passed"), [(0, 40, False), (0, 400, True), (4, 5, True)])
async def test_among_long_calls_only_a_far_longer_or_retried_one_is_slow(conn, failures, seconds, has_passed):
    await conn.append("people", new_events(60))
    seen = Seen(seconds=lambda event: seconds if event.number == 10 else 5)
    seen.errors[10] = [ValueError()] * failures
    async with running(listen(conn, seen, concurrency=4, on_error=Retry(4, backoff=2.5))):
        await seen.wait_for(26)
        await trio.sleep(1)
    assert (max(seen.checkpoints) > 25 and 10 not in seen.checkpoints) == has_passed


def in_runs(event):
    return event.number // 150


@pytest.mark.slow
@always_both_protocols
async def test_keys_that_come_in_runs_keep_all_tasks_busy_and_a_pause_is_still_quick(conn):
    await conn.append("people", new_events(2400))
    seen = Seen(seconds=lambda event: 0.02)
    listener = listen(conn, seen, concurrency=16, key=in_runs)
    async with running(listener):
        await trio.sleep(1)
        assert len(seen.checkpoints) > 750
        with trio.fail_after(2.1):
            place = await listener.pause()
    assert sorted(seen.checkpoints) == list(range(place + 1))
    assert all(seen.checkpoints.index(number) < seen.checkpoints.index(number + 1) for number in range(149))


@pytest.mark.parametrize(("seconds", "has_passed"), [(0.03, True), (0.04, False)])
async def test_other_keys_pass_a_backlog_of_up_to_five_seconds(conn, seconds, has_passed):
    await conn.append("people", new_events(151))
    seen = Seen(seconds=lambda event: seconds)
    async with running(listen(conn, seen, concurrency=2, key=in_runs)):
        await trio.sleep(0.5)
        assert (150 in seen.checkpoints) == has_passed
        await trio.sleep(0.7)
        assert 150 in seen.checkpoints


@pytest.mark.parametrize("first", [0, 500], ids=["from the start", "among quick calls"])
async def test_a_busy_key_is_judged_by_its_own_call_time(conn, first):
    await conn.append("people", new_events(2000))
    seen = Seen(seconds=lambda event: 0.005 if event.number % 2 or event.number < first else 0.1)
    listener = listen(conn, seen, concurrency=16, key=lambda e: e.number if e.number < first else half_busy(e))
    async with running(listener):
        await trio.sleep(0.15 + first * 0.005 / 16)
        with trio.fail_after(6):
            await listener.pause()


async def test_a_slow_key_is_remembered_while_it_has_no_events(conn):
    seen = Seen(seconds=lambda event: 0.005 if event.number % 2 else 0.1)
    async with running(listener := listen(conn, seen, concurrency=16, key=half_busy)):
        for _ in range(5):
            await listener.reached(await conn.append("people", new_events(2)))
        await conn.append("people", new_events(2000))
        await trio.sleep(0.15)
        with trio.fail_after(6):
            await listener.pause()


async def test_a_backlog_that_is_not_the_oldest_holds_the_others_back_too(conn):
    await conn.append("people", new_events(1000))
    seen = Seen(seconds=lambda event: 0.1)
    listener = listen(conn, seen, concurrency=4, key=lambda e: "first" if e.number < 40 else e.number < 500 or e.number)
    async with running(listener):
        await trio.sleep(2)
        with trio.fail_after(6):
            await listener.pause()


async def handled_twice_after_a_restart(conn, types, costs, **options):
    """Shut down after a second, and start again. All events but those of the type "Other" have one key."""

    def key(event):
        return event.number if event.type == "Other" else "busy"

    await conn.append("people", [NewEvent(name) for name in types])
    seen = Seen(seconds=lambda event: costs[event.type])
    store = MemoryCheckpoints()
    async with run_listeners(listen(conn, seen, checkpoints=store, concurrency=8, key=key), **options):
        await trio.sleep(1)
    async with run_listeners(listen(conn, seen, checkpoints=store, concurrency=8, key=key)) as listeners:
        await listeners.settle()
    return len(seen.checkpoints) - len(types)


async def test_a_backlog_that_others_pass_fits_into_a_short_grace(conn):
    types = ["Busy"] * 450 + ["Other"] * 100
    assert await handled_twice_after_a_restart(conn, types, {"Busy": 0.01, "Other": 0.01}, grace=2) == 0


@pytest.mark.slow
@pytest.mark.parametrize("first", [[], ["Costly"]], ids=["a new type", "a known type"])
async def test_quick_calls_of_a_key_do_not_hide_its_costly_events(conn, first):
    types = first + ["Cheap"] * 80 + ["Costly"] * 100 + ["Other"] * 100
    assert await handled_twice_after_a_restart(conn, types, {"Cheap": 0.001, "Costly": 0.2, "Other": 0.001}) == 0


@pytest.mark.parametrize("run_ahead", [None, 64])
async def test_run_ahead_limits_the_duplicates_after_a_cancellation(conn, run_ahead):
    def key(event):
        return "large" if event.number < 200 else event.number // 5

    written = await conn.append("people", new_events(600))
    seen = Seen(seconds=lambda event: 0.02)
    listener = listen(conn, seen, concurrency=16, key=key, run_ahead=run_ahead)
    await run_for(listener, 3)
    async with running(listener):
        await listener.reached(written)
    calls = Counter(seen.checkpoints)
    assert sorted(calls) == list(range(600))
    assert (calls.total() - 600 <= 64) == (run_ahead is not None)


@always_both_protocols
@pytest.mark.parametrize(("key", "run_ahead"), [(None, 4), (lambda event: event.number, 40)], ids=["no key", "key"])
async def test_a_slow_event_holds_up_all_others_at_run_ahead_and_is_logged(conn, caplog, key, run_ahead):
    await conn.append("people", new_events(50))
    seen = first_takes(100)
    async with running(listen(conn, seen, concurrency=4, key=key, run_ahead=run_ahead)):
        await trio.sleep(62)
        assert sorted(seen.checkpoints) == list(range(1, run_ahead))
        assert "for <Event people/0 happened>, which holds up all other events" in caplog.text
        assert f"reads at most run_ahead={run_ahead} events" in caplog.text
        assert sorted(await seen.wait_for(50)) == list(range(50))


async def test_all_calls_may_end_just_as_the_listener_looks_for_long_waits(conn, caplog):
    # It looks once a second. Trio runs the tasks that wake together in a random order, hence the many events.
    written = await conn.append("people", new_events(100))
    async with running(listener := listen(conn, first_takes(1, 1), concurrency=2, run_ahead=2)):
        await listener.reached(written)
    assert caplog.text == ""


async def test_run_ahead_does_not_count_the_events_that_a_filter_leaves_out(conn, monkeypatch):
    monkeypatch.setattr("trio_extreme.reading.filtered.CHECKPOINT_INTERVAL", 10)
    for _ in range(6):
        await conn.append("people", new_events(1))
        await conn.append("others", new_events(40))
    seen = first_takes(inf)
    options = {"filter": Filter.by_stream("people"), "page_size": 10, "concurrency": 4, "run_ahead": 4}
    await run_for(listen(conn, seen, ALL, **options))
    assert len(seen.checkpoints) == 3


async def test_a_pause_with_run_ahead_repeats_no_event_and_keeps_the_limit(conn):
    await conn.append("people", new_events(60))
    seen = Seen(seconds=lambda event: inf if event.number == 40 else 1)
    listener = listen(conn, seen, concurrency=2, key=lambda event: event.number // 10, run_ahead=12)
    async with running(listener):
        await trio.sleep(2.5)
        await listener.pause()
        listener.resume()
        await trio.sleep(100)
    assert sorted(seen.checkpoints) == [*range(40), 50, 51]
