"""The rules by which dead letters are scheduled, counted and read again, each at its edge."""

import logging
from contextlib import contextmanager, nullcontext
from math import inf
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import trio

from tests.listeners.dead_letters.retrying import A, B, bad_deploy, bank, bank_on, slowly, turns, version
from tests.support.bank import TABLE, entries_of
from tests.support.listening import logged, run_for, running
from trio_extreme import ALL, STOP, AccessDenied, CheckpointError, run_listeners
from trio_extreme.checkpoints.sql.dead_letters import DeadLetterTable, Row, Summary
from trio_extreme.listeners.dead_letters import monitor, queues
from trio_extreme.listeners.dead_letters.monitor import DeadLetterMonitor, QueueFull
from trio_extreme.listeners.dead_letters.reading import OtherEvent, ServerBehind, read_again, report_found
from trio_extreme.listeners.dead_letters.schedule import Schedule
from trio_extreme.operations.reading import RECREATION_TIMEOUT

__all__ = ["bank", "version"]

pytestmark = pytest.mark.usefixtures("autojump_clock")


def row(key, checkpoint=0, **fields):
    return Row(key, checkpoint, "stream.2", "account", 7, "id", 1000.0)._replace(**fields)


# --- the schedule


@pytest.fixture
def schedule():
    return Schedule()


async def test_the_next_time_is_that_of_a_key_which_is_still_waiting_for_it(schedule):
    assert schedule.next_due == inf
    for key in (1, 2, 2, 2):
        schedule.postpone(row(key))
    schedule.remove(schedule.keys[1])
    assert schedule.next_due == schedule.keys[2].due > 2
    await trio.sleep(2)
    assert schedule.first() is None


@pytest.mark.parametrize(
    ("head", "is_due"), [(row(1), False), (row(1, 5), True), (row(1, requests=1), True), (None, True)], ids=str
)
@pytest.mark.parametrize("by", ["load", "hasten"])
async def test_a_key_keeps_its_delay_until_its_head_changes_or_a_retry_is_requested(schedule, by, head, is_due):
    schedule.postpone(row(1))
    key = schedule.keys[1]
    getattr(schedule, by)({} if head is None else {1: head})
    is_forgotten = by == "load" and head is None
    assert schedule.first() is (key if is_due and not is_forgotten else None)
    assert (key.failures, key.is_inherited) == (1, False)


async def test_a_key_that_is_due_keeps_its_place_and_wakes_nobody_again(schedule):
    schedule.postpone(row(1))
    assert [schedule.hasten({}), schedule.hasten({})] == [True, False]
    schedule.make_due(schedule.keys[1], -1)
    schedule.load({1: row(1)})
    assert schedule.first().checkpoint == 0


async def test_only_a_key_that_has_lost_the_database_keeps_its_delay_across_a_takeover(schedule):
    schedule.postpone(row(1), has_lost_database=True)
    schedule.postpone(row(2, 1))
    schedule.release()
    schedule.load({1: row(1), 2: row(2, 1)})
    assert (schedule.first().hash, schedule.first().is_inherited) == (2, True)


# --- the totals


@pytest.fixture
def table(monkeypatch):
    """A table with one entry, whose `totals` a test may change."""
    table = Mock(totals=Summary(1, 1000.0, 1000.0, 0), add=AsyncMock(), heads=AsyncMock(return_value=[row(1)]))
    table.summary = AsyncMock(side_effect=lambda: table.totals)
    monkeypatch.setattr(monitor, "DeadLetterTable", lambda _: table)
    return table


@pytest.fixture
def watch(table):
    watch = DeadLetterMonitor("balances", None, "stream.2", has_policy=True)
    watch.observers.add(Mock())
    return watch


async def poll(watch, after=2):
    await trio.sleep(after)
    await watch.poll(None)


async def test_a_poll_needs_the_policy_and_its_time(watch, table):
    await poll(DeadLetterMonitor("balances", None, "stream.2", has_policy=False))
    for seconds in (0, 1.5, 0.5):
        await poll(watch, seconds)
    assert table.summary.call_count == 2


async def test_a_standby_reads_only_the_totals(watch, table):
    watch.observers.clear()
    await poll(watch)
    assert (watch.entries, table.heads.call_count) == (1, 0)


@pytest.mark.parametrize("change", [{"entries": 2}, {"newest": 1001.0}, {"requests": 1}], ids=str)
async def test_the_heads_are_read_after_a_change_by_somebody_else(watch, table, change):
    await poll(watch)
    await poll(watch)
    assert table.heads.call_count == 1
    table.totals = table.totals._replace(**change)
    await poll(watch)
    assert table.heads.call_count == 2
    (observer,) = watch.observers
    observer.assert_called_with({1: row(1)})


async def test_the_heads_are_not_read_after_the_replicas_own_changes(watch, table):
    # The sum of no rows is NULL.
    table.totals = Summary()
    await poll(watch)
    watch.note_added([row(1), row(2)])
    table.totals = Summary(2, 1000.0, 1000.0, 0)
    await poll(watch)
    watch.note_removed(row(1), watch.reads)
    table.totals = Summary(1, 1000.0, 1000.0, 0)
    await poll(watch)
    assert table.heads.call_count == 1


async def test_an_entry_may_be_removed_before_the_first_poll_that_finds_it(watch, table):
    table.totals = Summary()
    await poll(watch)
    watch.note_added([row(1)])
    watch.note_removed(row(1), watch.reads)
    assert watch.entries == 0


async def test_a_removed_entry_takes_its_requests_along(watch, table):
    table.totals = Summary(2, 1000.0, 1000.0, 3)
    await poll(watch)
    watch.note_removed(row(1, requests=2), watch.reads)
    table.totals = Summary(1, 1000.0, 1000.0, 1)
    await poll(watch)
    assert table.heads.call_count == 1


async def test_the_totals_are_unknown_until_they_are_read_and_then_follow_each_change(watch, table):
    watch.note_added([row(1)])
    watch.note_removed(row(1), 0)
    watch.note_cleared()
    assert (watch.entries, watch.is_full) == (None, False)
    await poll(watch)
    watch.note_cleared()
    assert watch.entries == 0
    watch.note_added([row(1, added=2000.0)])
    watch.note_added([row(1, added=3000.0)])
    assert watch.summary[:3] == (2, 2000.0, 3000.0)


async def test_the_polls_of_a_long_queue_are_further_apart(watch, table):
    table.totals = table.totals._replace(entries=10_000)
    await poll(watch)
    await poll(watch)
    assert watch.poll_at - trio.current_time() == 5


async def test_only_a_queue_that_seems_full_is_counted_before_an_entry_is_added(watch, table):
    await poll(watch)
    await watch.add(None, [row(1)])
    assert table.summary.call_count == 1
    watch.note_added([row(1)] * 9999)
    await watch.add(None, [row(1)])
    assert (table.summary.call_count, table.add.call_count) == (2, 2)


async def test_reminders_grow_apart_and_begin_again_after_the_queue_was_empty(watch, table, caplog):
    async def remind_for(seconds):
        caplog.clear()
        for _ in range(seconds // 2):
            await poll(watch)
            watch.report_full(QueueFull("full"))
        return len(logged(caplog, logging.WARNING)), len(logged(caplog, logging.ERROR))

    assert await remind_for(200) == (2, 3)
    totals = table.totals
    table.totals = Summary()
    await poll(watch)
    table.totals = totals
    assert await remind_for(70) == (1, 2)


# --- reading the event again


def source_with(*, stream="links", resolves_links=True, event=None, **passed):
    """Return a source that has `event` at every checkpoint, and no other record."""
    return Mock(
        stream=stream,
        resolves_links=resolves_links,
        read_at=AsyncMock(return_value=event),
        read_record=AsyncMock(return_value=None),
        log_has_passed=AsyncMock(return_value=passed.get("log", True)),
        stream_has_passed=AsyncMock(return_value=passed.get("its_stream", True)),
    )


@pytest.mark.parametrize(
    ("stream", "resolves_links", "behind"), [(ALL, False, "log"), (ALL, True, "its_stream"), ("a", False, "its_stream")]
)
async def test_the_end_of_the_log_counts_only_for_an_event_that_came_from_the_log_itself(
    stream, resolves_links, behind
):
    with pytest.raises(ServerBehind):
        await read_again(source_with(stream=stream, resolves_links=resolves_links, **{behind: False}), row(1), set())


@pytest.mark.parametrize(
    ("stream", "resolves_links", "reads"), [("links", True, 2), ("links", False, 0), ("account", True, 0)]
)
async def test_a_missing_event_is_waited_for_and_looked_for_behind_its_link(stream, resolves_links, reads):
    source = source_with(stream=stream, resolves_links=resolves_links)
    assert await read_again(source, row(1, 7), set()) is None
    assert (source.read_record.call_count, trio.current_time()) == (reads, RECREATION_TIMEOUT)


async def test_an_entry_may_have_the_id_of_a_link_that_was_unresolved():
    event = SimpleNamespace(id="target", link=SimpleNamespace(id="id"))
    assert await read_again(source_with(event=event), row(1), set()) is event


@pytest.mark.parametrize(("resolved", "data"), [(True, b"7@account"), (False, b"8@account")])
async def test_only_an_unresolved_link_to_the_event_itself_means_that_it_is_gone(resolved, data):
    event = SimpleNamespace(id="other", link=None, resolved=resolved, data=data)
    with pytest.raises(OtherEvent):
        await read_again(source_with(event=event), row(1), set())


async def test_entries_that_are_gone_are_not_looked_for_without_a_server(caplog):
    source = source_with()
    source.has_server = False
    await report_found(source, "listener", [row(1)])
    assert source.read_at.call_count == 0
    assert "could not check whether the server has the events" in caplog.text


@pytest.mark.parametrize(("error", "is_unknown"), [(AccessDenied("no"), True), (OtherEvent(), False), (None, False)])
async def test_a_failed_search_for_an_entry_that_is_gone_is_reported(caplog, error, is_unknown):
    source = source_with()
    source.has_server = True
    source.read_at.side_effect = error
    await report_found(source, "listener", [row(1), row(2)])
    assert ["marked as gone (2)" in text for text in caplog.messages] == [True] * is_unknown


# --- in a listener


async def test_entries_after_a_checkpoint_that_was_moved_back_are_removed(bank, conn):
    await bank.write("a", rounds=1)
    await bad_deploy(bank, stream=A)
    earlier = bank.query("SELECT * FROM trio_extreme_checkpoints")
    await bank.write("a", rounds=2)
    await bad_deploy(bank, stream=A)
    bank.query("DELETE FROM trio_extreme_checkpoints")
    for values in earlier:
        bank.query(f"INSERT INTO trio_extreme_checkpoints VALUES {values!r}")  # noqa: S608 - the test's own rows
    handled = []

    async def handle(event, db):
        handled.append(event.number)
        await bank.book(event, db)

    await run_for(listener := bank.listener(handle, stream=A), 5)
    assert (handled, await entries_of(listener)) == ([0, 1, 2], [])


async def test_an_entry_that_is_gone_is_not_looked_at_after_a_start(bank, monkeypatch):
    await bank.write("a", rounds=1)
    await bad_deploy(bank)
    bank.query(f"UPDATE {TABLE} SET is_gone = 1")  # noqa: S608 - constants
    monkeypatch.setattr(DeadLetterTable, "front", front := AsyncMock(return_value=[]))
    await run_for(bank.listener(), 3)
    assert front.call_count == 0


async def test_only_the_success_of_an_entry_that_has_failed_is_logged(bank, caplog):
    await bank.write("a")
    await bad_deploy(bank)
    caplog.set_level(logging.INFO)
    await run_for(bank.listener(), 1)
    (message,) = [each for each in caplog.messages if "has handled its dead letter" in each]
    assert f"{A}/0" in message


async def test_an_error_of_the_store_in_a_retry_ends_the_listener(bank, monkeypatch):
    await bank.write("a", rounds=1)
    await bad_deploy(bank)
    monkeypatch.setattr(DeadLetterTable, "remove_head", AsyncMock(side_effect=CheckpointError("the disk is full")))
    with trio.fail_after(10), pytest.raises(CheckpointError, match="the disk is full"):
        await bank.listener().run()


async def test_a_batch_that_stops_the_listener_does_not_count_its_entries(bank):
    async def handle(events, db):
        if events[0].stream == A:
            raise KeyError
        return STOP

    await bank.write("a", rounds=1)
    await bad_deploy(bank)
    await bank.write("ab", rounds=1)
    listener = bank.listener(handle, batch=10)
    await listener.run()
    assert listener.status.dead_letters == len(await entries_of(listener)) == 1


async def test_a_stop_while_the_event_of_an_entry_is_read_keeps_the_entry(bank, conn, monkeypatch):
    async def never(*_):
        await trio.sleep_forever()

    await bank.write("a", rounds=1)
    listener = await bad_deploy(bank)
    monkeypatch.setattr(queues, "read_again", never)
    async with run_listeners(bank.listener()):
        await trio.sleep(1)
    assert (await entries_of(listener), trio.current_time() < 10) == ([(A, 0, "NameError")], True)


@pytest.mark.service_user
async def test_a_handler_that_fails_while_the_server_is_away_has_failed(bank, node):
    async def handle(event, db):
        node.faults.restart(down=60)
        await trio.sleep(0.1)
        raise KeyError

    await bank.write("a", rounds=1)
    listener = await bad_deploy(bank)
    await run_for(bank.listener(handle), 5)
    assert await entries_of(listener) == [(A, 0, "KeyError")]


@pytest.mark.slow
async def test_quick_retries_run_on_and_slow_ones_take_turns_with_new_events(bank, monkeypatch):
    def take_break(self, seconds, original=queues.KeyQueues._take_break):
        breaks.append(seconds)
        original(self, seconds)

    bank.bad = {(A, 0)}
    await bank.write("a", rounds=5)
    async with running(listener := bank.listener(slowly(bank, queues._ROUND * 0.4))):
        await bank.catch_up(listener)
        await trio.sleep(20)
        bank.bad.clear()
        breaks = []
        monkeypatch.setattr(queues.KeyQueues, "_take_break", take_break)
        await bank.until_whole(listener, seconds=60)
    assert breaks == [pytest.approx(queues._ROUND * 1.2)]


async def test_only_retries_that_will_probably_fail_need_a_slot(bank, monkeypatch):
    @contextmanager
    def try_retry_slot():
        yield has_slot

    await bank.write("abc", rounds=1)
    await bad_deploy(bank)
    bank.bad = {(B, 0)}
    has_slot = False
    monkeypatch.setattr(queues.KeyRange.__new__, "__defaults__", (0, 1, try_retry_slot))
    async with running(bank.listener()):
        await trio.sleep(10)
        # "c" has not failed itself, but follows a failure.
        assert (turns(bank), len(bank.failures)) == (["a0"], 1)
        has_slot = True
        await trio.sleep(0.5)
        assert turns(bank) == ["a0", "c0"]


async def test_a_key_that_has_failed_needs_a_slot(bank, monkeypatch):
    @contextmanager
    def no_slot():
        yield False

    bank.bad = {(A, 0)}
    await bank.write("a", rounds=1)
    monkeypatch.setattr(queues.KeyRange.__new__, "__defaults__", (0, 1, no_slot))
    await run_for(bank.listener(), 10)
    assert len(bank.failures) == 1


@pytest.mark.slow
async def test_a_full_queue_goes_on_as_soon_as_it_has_room_and_stops_when_told(bank, monkeypatch):
    monkeypatch.setattr(monitor, "MAX_ENTRIES", 1)
    bank.bad = {(A, 0), (B, 0), ("account-c", 0)}
    await bank.write("abc", rounds=1)
    async with run_listeners(listener := bank.listener()):
        await trio.sleep(100)
        await listener.discard_dead_letters(await listener.dead_letters())
        await trio.sleep(1)
        assert await entries_of(listener) == [(B, 0, "KeyError")]
        await trio.sleep(100)
        began = trio.current_time()
    assert trio.current_time() - began < 1


async def test_a_request_before_the_first_start_finds_nothing(bank, conn, tmp_path):
    await bank.write("a", rounds=1)
    entries = await (await bad_deploy(bank)).dead_letters()
    listener = bank_on(conn, tmp_path / "empty").listener()
    assert (await listener.retry_dead_letters(), await listener.discard_dead_letters(entries)) == (None, 0)


async def test_entries_can_be_discarded_after_their_checkpoint_was_deleted(bank):
    await bank.write("a", rounds=1)
    listener = await bad_deploy(bank)
    bank.query("DELETE FROM trio_extreme_checkpoints")
    assert await listener.discard_dead_letters(await listener.dead_letters()) == 1


async def test_a_request_for_one_entry_says_that_it_is_wrongly_gone(bank, caplog):
    await bank.write("a", rounds=1)
    listener = await bad_deploy(bank)
    bank.query(f"UPDATE {TABLE} SET is_gone = 1")  # noqa: S608 - constants
    await listener.retry_dead_letters(await listener.dead_letters())
    assert "although the server has the event" in caplog.text


async def test_an_idle_listener_counts_no_dead_letter_as_unfinished(bank, caplog):
    await bank.write("a", rounds=1)
    async with run_listeners(bank.listener()):
        await trio.sleep(1)
    assert "may be repeated" not in caplog.text


async def test_the_break_after_a_start_is_only_as_long_as_the_retry_that_has_failed(bank, monkeypatch):
    await bank.write("abc", rounds=1)
    await bad_deploy(bank)
    bank.bad = {("account-c", 0)}
    monkeypatch.setattr(queues.KeyQueues, "_take_break", take_break := Mock())
    await run_for(bank.listener(slowly(bank, 1)), 3.5)
    take_break.assert_called_once_with(pytest.approx(1))


# --- the queues of one partition, without a listener


@pytest.fixture
def parts():
    run = MagicMock(stop_signal=Mock(is_set=False, sleep=trio.sleep))
    run.progress.checkpoint = 0
    parts = SimpleNamespace(run=run, monitor=Mock(poll_at=inf, is_full=True), source=Mock())
    options = {"handle": None, "takes_lists": False, "errors": None}
    parts.queues = queues.KeyQueues(run, parts.monitor, parts.source, Mock(), **options)
    return parts


@pytest.mark.parametrize(("is_inherited", "due"), [(True, -inf), (False, 1)])
async def test_without_a_server_only_an_inherited_key_is_due(parts, is_inherited, due):
    parts.source.conn.is_connected = False
    parts.queues._schedule.load({1: row(1)})
    parts.queues._schedule.keys[1].is_inherited = is_inherited
    assert parts.queues.due == due


async def test_a_poll_wakes_the_partition_only_if_a_key_has_become_due(parts):
    parts.queues._schedule.postpone(row(1))
    parts.queues._note_heads({1: row(1)})
    assert parts.run.wakeup.set.call_count == 0
    parts.queues._note_heads({})
    assert parts.run.wakeup.set.call_count == 1


async def test_without_blocked_keys_no_key_is_computed(parts):
    assert parts.queues.transact(None, object()) is parts.run.progress.handle.return_value


@pytest.mark.parametrize("end", ["room", "stop"])
async def test_a_full_queue_is_tried_with_a_growing_delay_that_progress_resets(parts, end):
    async def deliver(events):
        calls.append((trio.current_time(), len(events)))
        if len(calls) == 3:
            parts.run.progress.checkpoint = 1
        if len(calls) == 4 and end == "room":
            return
        parts.run.stop_signal.is_set = len(calls) == 4
        raise QueueFull("full")

    calls = []
    parts.run.progress.waits.of.side_effect = [nullcontext(), nullcontext()]
    await parts.queues.deliver(deliver, [SimpleNamespace(checkpoint=number) for number in (1, 2)])
    assert calls == [(0, 2), (1, 2), (3, 2), (4, 1)]
