"""Listeners: checkpoints, errors, concurrency and status."""

import json
import logging
import sqlite3
from collections import defaultdict
from contextlib import closing
from functools import partial
from itertools import count
from math import inf

import pytest
import trio
import trio.testing

from tests.sessions.steps import GRPC, TCP, always_both_protocols, cancelled_at
from tests.sessions.story import client_tasks
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.listening import Seen, listen, running
from trio_extreme import (
    ALL,
    ANY,
    END,
    STOP,
    AccessDenied,
    CheckpointError,
    FanoutListener,
    Filter,
    Handlers,
    InvalidArgument,
    ListenerState,
    MemoryCheckpoints,
    NewEvent,
    Park,
    Position,
    Retry,
    Skip,
    SqliteCheckpoints,
    SubscriptionDropped,
    WriteResult,
    open_connection,
)
from trio_extreme.embedded import open_node
from trio_extreme.listeners.checkpoints import run_inline
from trio_extreme.listeners.progress import Progress


class Store(MemoryCheckpoints):
    """A store that records each checkpoint, and can fail."""

    def __init__(self):
        super().__init__()
        self.stored = []
        self.times = []
        self.broken = False

    async def store(self, name, checkpoint):
        if self.broken:
            raise OSError("the disk is full")
        await super().store(name, checkpoint)
        self.stored.append(checkpoint.partition("@")[0])
        self.times.append(trio.current_time())


async def run_to_end(listener, seconds=10):
    """Run the listener for this many seconds."""
    with trio.move_on_after(seconds):
        await listener.run()


# --- when checkpoints are stored


@always_both_protocols
async def test_after_some_events_and_on_leaving(conn):
    store, seen = Store(), Seen()
    await conn.append("people", new_events(7))
    listener = listen(conn, seen, checkpoints=store, checkpoint_events=3)
    await run_to_end(listener)
    assert store.stored == ["2", "5", "6"]
    # Without new events nothing is stored. After an error, the last handled event is.
    await run_to_end(listener)
    assert store.stored == ["2", "5", "6"]
    await conn.append("people", new_events(2))
    seen.errors = {8: [KeyError()]}
    with pytest.raises(KeyError):
        await listener.run()
    assert store.stored == ["2", "5", "6", "7"]
    async with running(listener):
        await seen.come_to(9)
        assert await listener.pause() == 8
        assert store.stored[4:] == ["8"]


async def test_some_time_after_the_first_event_whether_more_come_or_not(conn):
    store, seen = Store(), Seen(seconds=lambda event: 0.3)
    options = {"checkpoints": store, "checkpoint_events": 1000, "checkpoint_seconds": 1}
    await conn.append("people", new_events(5))
    async with running(listen(conn, seen, **options)):
        await seen.come_to(5)
        await trio.sleep(5)
        assert store.stored == ["4"]
        await conn.append("people", new_events(1))
        began = trio.current_time()
        await trio.sleep(5)
        assert store.stored == ["4", "5"]
        assert store.times[1] == pytest.approx(began + 1.3)


@pytest.mark.parametrize("while_handling", [False, True])
async def test_a_store_that_fails_ends_it(conn, caplog, *, while_handling):
    store, seen = Store(), Seen()
    await conn.append("people", new_events(3))
    listener = listen(conn, seen, checkpoints=store, checkpoint_events=1 if while_handling else 100)
    store.broken = True
    if while_handling:
        with pytest.raises(OSError, match="the disk is full"):
            await listener.run()
        assert seen.places == [0]
    else:
        seen.errors = {2: [KeyError()]}
        with pytest.raises(KeyError):
            await listener.run()
    assert "'people' could not store its last checkpoint" in caplog.text
    store.broken = False
    await run_to_end(listener)
    assert seen.places[-3:] == [0, 1, 2]


async def test_checkpoints_that_cannot_be_used(conn):
    store = MemoryCheckpoints()
    await store.store("people", "3@orders")
    await store.store("damaged", "three")
    await conn.append("people", new_events(3))
    with pytest.raises(
        CheckpointError, match=r"checkpoint 'people' of <MemoryCheckpoints.* belongs to a listener to 'orders'"
    ):
        await listen(conn, Seen(), checkpoints=store).run()
    with pytest.raises(CheckpointError, match=r"checkpoint 'damaged' of .* is damaged"):
        await listen(conn, Seen(), checkpoints=store, name="damaged").run()
    assert (await store.load("people"), await store.load("damaged")) == ("3@orders", "three")
    async with running(listen(conn, Seen(), checkpoints=store, name="mine")):
        with pytest.raises(CheckpointError, match="another listener runs with it"):
            await listen(conn, Seen(), checkpoints=store, name="mine").run()
        async with running(listen(conn, Seen(), checkpoints=store, name="other")):
            pass


# --- errors


async def test_an_error_ends_it_bare_and_its_event_comes_again(conn):
    store, seen = Store(), Seen()
    await conn.append("people", new_events(3))
    error = KeyError("why")
    seen.errors = {1: [error]}
    listener = listen(conn, seen, checkpoints=store)
    with pytest.raises(KeyError) as caught:
        await listener.run()
    assert caught.value is error is listener.status.last_error
    assert (store.stored, listener.status.place) == (["0"], 0)
    await run_to_end(listener)
    assert (seen.places, store.stored) == ([0, 1, 2], ["0", "1", "2"])


async def test_retried(conn):
    seen = Seen()
    await conn.append("people", new_events(3))
    seen.errors = {1: [KeyError(), ValueError()], 2: [KeyError(), KeyError(), ValueError("the last")]}
    began = trio.current_time()
    with pytest.raises(ValueError, match="the last"):
        await listen(conn, seen, on_error=Retry(2, backoff=5)).run()
    assert seen.places == [0, 1]
    assert trio.current_time() - began == pytest.approx(30)


@pytest.mark.parametrize("on_error", [Skip(), Retry(1, backoff=0.1, then=Skip())], ids=["skip", "retry"])
async def test_skipped(conn, on_error, caplog):
    store, seen = Store(), Seen()
    await conn.append("people", new_events(3))
    seen.errors = {1: [KeyError("secret"), KeyError("secret")]}
    listener = listen(conn, seen, checkpoints=store, on_error=on_error)
    await run_to_end(listener)
    assert (seen.places, store.stored) == ([0, 2], ["0", "1", "2"])
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert record.getMessage() == "listener 'people' skipped <Event people/1 happened>, whose handler raised KeyError"
    assert isinstance(listener.status.last_error, KeyError)


async def test_parked(conn):
    store, seen = Store(), Seen()
    await conn.append("people", new_events(3))
    seen.errors = {1: [KeyError("the reason")]}
    await run_to_end(listen(conn, seen, checkpoints=store, on_error=Park("parked")))
    assert (seen.places, store.stored) == ([0, 2], ["0", "1", "2"])
    event = await conn.read_event("parked", 0)
    assert (event.stream, event.number, event.data) == ("people", 1, b"1")
    assert event.link is not None
    assert event.link.json is not None
    assert json.loads(event.link.metadata) == {"listener": "people", "error": "KeyError", "reason": "'the reason'"}
    # Had it died before it could store that: it is parked once.
    await store.store("people", "0@people")
    seen.errors = {1: [KeyError("the reason")]}
    await run_to_end(listen(conn, seen, checkpoints=store, on_error=Park("parked")))
    assert await conn.last_number("parked") == 0


async def test_two_events_with_one_id_are_both_parked(conn):
    event = NewEvent("happened")
    for stream in ("order-1", "order-2"):
        await conn.append(stream, event)
    listener = listen(conn, raise_key_error, ALL, filter=Filter.by_stream("order-"), on_error=Park("parked"))
    await run_to_end(listener)
    links = [link.data async for link in conn.read_stream("parked", resolve_links=False)]
    assert links == [b"0@order-1", b"0@order-2"]


async def raise_key_error(event):
    await trio.lowlevel.checkpoint()
    raise KeyError(event)


@pytest.mark.parametrize("concurrency", [1, 2])
@always_both_protocols
async def test_parked_when_it_is_online_again(conn, node, concurrency):
    store, calls = Store(), list[int]()

    async def handle(event):
        calls.append(event.number)
        if calls == [0]:
            node.faults.kill()
        await trio.sleep(1)
        if event.number == 0:
            raise KeyError

    await conn.append("people", new_events(1))
    listener = listen(conn, handle, checkpoints=store, on_error=Park("parked"), concurrency=concurrency)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.run)
        await trio.sleep(100)
        assert (calls, store.stored) == ([0], [])
        # A pause does not wait until then, and the event comes again.
        with trio.fail_after(node.settings.operation_timeout + 1):
            assert await listener.pause() is None
        listener.resume()
        await trio.sleep(100)
        node.faults.start()
        await conn.append("people", new_events(1))
        await trio.sleep(20)
        nursery.cancel_scope.cancel()
    assert (calls, store.stored[-1]) == ([0, 0, 1], "1")
    assert await conn.last_number("parked") == 0


async def test_what_the_server_refuses_is_raised_where_it_is_started(node):
    async with open_connection(node.settings.replace(username="", password=""), connect=node.connect) as conn:
        for listener in (listen(conn, Seen(), ALL), FanoutListener(conn, ALL, Seen())):
            with pytest.raises(AccessDenied):
                await listener.run(task_status=never)


class Never(trio.TaskStatus[None]):
    def started(self, value=None):
        pytest.fail("it has started")


never = Never()


# --- in batches


class Lists:
    """A handler that keeps the lists it was given, and fails where a list has one of these."""

    def __init__(self, *bad):
        self.lists = []
        self.bad = bad

    async def __call__(self, events):
        await trio.lowlevel.checkpoint()
        numbers = [event.number for event in events]
        if found := set(numbers) & set(self.bad):
            raise KeyError(found)
        self.lists.append(numbers)
        return STOP if 9 in numbers else None


async def test_in_batches(conn):
    store, lists = Store(), Lists()
    await conn.append("people", new_events(9))
    listener = listen(conn, lists, checkpoints=store, batch=3, page_size=4)
    await run_to_end(listener)
    assert lists.lists == [[0, 1, 2], [3], [4, 5, 6], [7], [8]]
    assert store.stored == ["2", "3", "6", "7", "8"]
    assert listener.status.handled == 9
    await conn.append("people", new_events(2))
    await listener.run()
    assert store.stored[5:] == []


async def test_of_a_batch_only_those_are_skipped_that_fail(conn):
    store, lists = Store(), Lists(1, 4)
    await conn.append("people", new_events(6))
    await run_to_end(listen(conn, lists, checkpoints=store, batch=3, on_error=Retry(1, backoff=0.1, then=Skip())))
    assert lists.lists == [[0], [2], [3], [5]]
    assert store.stored[-1] == "5"
    store, lists = Store(), Lists(1, 4)
    await run_to_end(listen(conn, lists, checkpoints=store, batch=3, on_error=Park("parked")))
    assert [event.number async for event in conn.read_stream("parked")] == [1, 4]
    with pytest.raises(KeyError):
        await listen(conn, Lists(1), batch=3).run()


# --- several at a time


async def test_several_at_a_time_in_order_by_key(conn):
    store = Store()
    places = defaultdict(list)
    now = most = 0

    async def handle(event):
        nonlocal now, most
        now += 1
        most = max(most, now)
        # The first key is slow, and each takes its own time.
        await trio.sleep(event.number % 7 + (50 if event.type == "0" else 0))
        places[event.type].append(event.number)
        now -= 1

    await conn.append("people", [NewEvent(str(number % 5)) for number in range(100)])
    listener = listen(conn, handle, checkpoints=store, concurrency=4, key=lambda event: event.type)
    await run_to_end(listener, 5000)
    assert most == 4
    assert dict(places) == {str(key): list(range(key, 100, 5)) for key in range(5)}
    assert store.stored[-1] == "99"
    assert [int(place) for place in store.stored] == sorted({int(place) for place in store.stored})
    assert listener.status.handled == 100


async def test_all_events_before_a_checkpoint_are_finished(conn):
    store, seen = Store(), Seen(seconds=lambda event: 100 if event.number == 2 else 1)
    await conn.append("people", new_events(8))
    listener = listen(conn, seen, checkpoints=store, concurrency=3)
    async with running(listener):
        await trio.sleep(50)
        assert sorted(seen.places) == [0, 1, 3, 4, 5, 6, 7]
        assert (store.stored[-1], listener.status.place) == ("1", 1)
        # A pause waits for all that was taken.
        assert await listener.pause() == 7
    assert store.stored[-1] == "7"


async def test_one_stores_at_a_time_whoever_is_cancelled_or_fails(autojump_clock):
    store = SlowStore()
    progress = Progress(store, "people", "people", 1, inf)
    async with trio.open_nursery() as nursery:

        async def keep(place, scope):
            with scope:
                progress.advance(place)
                if place == 2:
                    with pytest.raises(OSError, match="full"):
                        await progress.store()
                else:
                    await progress.store()

        scopes = [trio.CancelScope() for _ in range(5)]
        for place, scope in enumerate(scopes):
            nursery.start_soon(keep, place, scope)
            await trio.sleep(0.1)
        # The one that stores, and the first two that wait for it: each goes, and the next one has its turn.
        store.broken = 1
        scopes[1].cancel()
        await trio.sleep(0.1)
        scopes[0].cancel()
    assert store.stored == ["4@people"]
    assert (store.most, autojump_clock.current_time() < 30) == (1, True)
    with trio.fail_after(20):
        progress.advance(5)
        await progress.store()
    assert store.stored[-1] == "5@people"


async def test_what_is_handled_while_it_stores_has_its_time_too(autojump_clock):
    progress = Progress(SlowStore(), "people", "people", 1000, 60)
    progress.advance(0)
    began = autojump_clock.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(progress.store)
        await trio.sleep(1)
        progress.advance(1)
    assert progress.deadline == pytest.approx(began + 60)
    await progress.store()
    assert progress.deadline == inf


class SlowStore(MemoryCheckpoints):
    """A store that takes ten seconds, and counts concurrent calls."""

    def __init__(self):
        super().__init__()
        self.stored = []
        self.now = self.most = self.broken = 0

    async def store(self, name, checkpoint):
        self.now += 1
        self.most = max(self.most, self.now)
        try:
            await trio.sleep(10)
            if self.broken:
                self.broken -= 1
                raise OSError("the disk is full")
            await super().store(name, checkpoint)
            self.stored.append(checkpoint)
        finally:
            self.now -= 1


async def test_several_at_a_time_and_one_stops(conn):
    """Running handlers finish, no others start, and all events from the stopped one on are delivered again."""
    store, seen = Store(), Seen(seconds=lambda event: 9 - event.number, stop_at=1)
    await conn.append("people", new_events(9))
    listener = listen(conn, seen, checkpoints=store, concurrency=3)
    await listener.run()
    assert sorted(seen.places) in ([0, 2], [0, 2, 3])
    assert store.stored == ["0"]
    seen.stop_at = None
    await run_to_end(listener, 100)
    assert set(seen.places) == set(range(9))


async def test_several_at_a_time_paused_while_one_waits_for_its_retry(conn):
    store, seen = Store(), Seen()
    await conn.append("people", new_events(6))
    seen.errors = {2: [KeyError()]}
    retry = Retry(1, backoff=1000, max_backoff=1000)
    listener = listen(conn, seen, checkpoints=store, concurrency=2, key=lambda event: event.number % 2, on_error=retry)
    async with running(listener):
        await trio.sleep(5)
        assert sorted(seen.places) == [0, 1, 3, 5]
        assert await listener.pause() == 1
        listener.resume()
        await seen.come_to(8)
        # Later events are delivered again even if they were finished, each key in order.
        assert sorted(seen.places[4:]) == [2, 3, 4, 5]
        assert seen.places.index(2) < seen.places.index(4)


# --- in SQLite


def in_sqlite(path):
    return SqliteCheckpoints(path, setup="CREATE TABLE IF NOT EXISTS seen (number INTEGER)", run_sync=run_inline)


class Insert:
    """A handler that inserts its events, and can fail afterwards."""

    def __init__(self):
        self.errors = {}
        self.stop_at = None

    async def __call__(self, given, db):
        events = given if isinstance(given, list) else [given]
        await db.executemany("INSERT INTO seen VALUES (?)", [[event.number] for event in events])
        for event in events:
            if self.errors.get(event.number):
                raise self.errors[event.number].pop(0)
            if event.number == self.stop_at:
                return STOP
        return None


def rows(path):
    with closing(sqlite3.connect(path)) as db:
        return [number for (number,) in db.execute("SELECT number FROM seen ORDER BY rowid")]


@pytest.mark.parametrize("batch", [None, 2])
async def test_in_sqlite_each_event_counts_once(conn, tmp_path, batch):
    path = tmp_path / "model.db"
    store, insert = in_sqlite(path), Insert()
    await conn.append("people", new_events(6))
    insert.errors = {1: [KeyError(), ValueError()], 4: [KeyError(), KeyError(), KeyError(), KeyError()]}
    listener = listen(conn, insert, checkpoints=store, batch=batch)
    for error in (KeyError, ValueError):
        with pytest.raises(error):
            await listener.run()
    assert (rows(path), await store.load("people")) == (([0], "0@people") if batch is None else ([], None))
    await run_to_end(listen(conn, insert, checkpoints=store, batch=batch, on_error=Retry(1, backoff=1, then=Skip())))
    assert (rows(path), await store.load("people")) == ([0, 1, 2, 3, 5], "5@people")
    await conn.append("people", new_events(3))
    insert.stop_at = 7
    await listener.run()
    assert rows(path) == ([0, 1, 2, 3, 5, 6] if batch is None else [0, 1, 2, 3, 5])


@pytest.mark.parametrize("on_error", [Skip(), Retry(2, backoff=1, then=Park("parked"))], ids=["at once", "retried"])
async def test_in_sqlite_a_file_that_is_locked_is_no_error_of_the_handler(conn, tmp_path, on_error):
    path = tmp_path / "model.db"
    store, insert = in_sqlite(path), Insert()
    await conn.append("people", new_events(2))
    async with store.hold("other"):
        with closing(sqlite3.connect(path, isolation_level=None)) as other:

            async def handle(event, db):
                if not other.in_transaction:
                    other.execute("BEGIN IMMEDIATE")
                    if isinstance(on_error, Retry):
                        raise KeyError
                await insert(event, db)

            listener = listen(conn, handle, checkpoints=store, on_error=on_error)
            with pytest.raises(CheckpointError, match="database is locked"):
                await listener.run()
    assert (listener.status.place, await conn.last_number("parked")) == (None, None)
    await run_to_end(listen(conn, insert, checkpoints=store))
    assert rows(path) == [0, 1]


async def test_in_sqlite_a_patch_moves_no_checkpoint(conn, tmp_path):
    path = tmp_path / "model.db"
    store, insert, again = in_sqlite(path), Insert(), Insert()
    await conn.append("people", new_events(3))
    listener = listen(conn, insert, checkpoints=store)
    async with running(listener):
        await listener.reached(2)
        again.errors = {1: [KeyError()]}
        with pytest.raises(KeyError):
            await listener.patch(again)
        assert await listener.patch(again, first=1) == 2
        assert (rows(path), await store.load("people")) == ([0, 1, 2, 0, 1, 2], "2@people")
        written = await conn.append("people", new_events(1))
        await listener.reached(written)
    assert rows(path)[6:] == [3]


async def test_in_sqlite_a_listener_that_ends_waits_for_its_patch(conn, tmp_path):
    path = tmp_path / "model.db"
    listener = listen(conn, Insert(), checkpoints=in_sqlite(path))
    outcome = []

    async def slow(event, db):
        await db.execute("INSERT INTO seen VALUES (99)")
        await trio.sleep(1000)

    async def patch():
        with pytest.raises(SubscriptionDropped, match="'people' ended before its patch was done"):
            await listener.patch(slow)
        outcome.append(rows(path))

    await conn.append("people", new_events(2))
    async with trio.open_nursery() as nursery, running(listener):
        await listener.reached(1)
        nursery.start_soon(patch)
        await trio.sleep(1)
        assert listener.status.state is ListenerState.PATCHING
    assert outcome == [[0, 1]]


async def test_in_sqlite_cancelled_at_each_step(version, autojump_clock, tmp_path):
    """After any cancellation, each event is there once, in order."""
    path = tmp_path / "model.db"
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        tasks = client_tasks()
        written = 0
        for step in count(1):
            await conn.append("people", new_events(2))
            written += 2
            listener = listen(conn, Insert(), checkpoints=in_sqlite(path))
            with cancelled_at(step, of_all=False) as cancelled, trio.move_on_after(10):
                await listener.run()
            if step > 3:
                assert rows(path) == list(range(len(rows(path)))), step
            await trio.testing.wait_all_tasks_blocked()
            assert_nothing_left(conn)
            assert client_tasks() == tasks
            if not cancelled.reached:
                break
            assert step < 500
        assert rows(path) == list(range(written))
        assert step > 20


# --- cancelled


async def handle_all(conn, store, places, **options):
    async def handle(event):
        await trio.lowlevel.checkpoint()
        places.append(event.checkpoint)

    listener = listen(conn, handle, checkpoints=store, **options)
    async with trio.open_nursery() as nursery:
        await nursery.start(listener.run)
        last = await conn.last_number("people")
        assert last is not None
        await listener.reached(last)
        await listener.pause()
        await listener.patch(Seen(), first=last)
        listener.resume()
        await listener.reached((await conn.append("people", new_events(1))).last)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("options", [{}, {"concurrency": 3}], ids=["one", "several"])
@pytest.mark.parametrize("of_all", [False, True])
async def test_at_each_step(version, options, autojump_clock, *, of_all):
    """A cancelled listener loses no event, leaves no task, and resumes at its checkpoint."""
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        tasks = client_tasks()
        store, places = MemoryCheckpoints(), []
        await conn.append("people", new_events(3))
        for step in count(1):
            with cancelled_at(step, of_all=of_all) as cancelled:
                await handle_all(conn, store, places, **options)
            await trio.testing.wait_all_tasks_blocked()
            assert_nothing_left(conn)
            assert client_tasks() == tasks, step
            stored = await store.load("people")
            if stored is not None:
                # All events up to the checkpoint were handled.
                assert set(range(int(stored.partition("@")[0]) + 1)) <= set(places), step
            if not cancelled.reached:
                break
            assert step < 2000
        assert set(places) == set(range(len(set(places))))
        assert step > 10


# --- the log, links, handlers by type


@always_both_protocols
async def test_a_filtered_log_and_its_checkpoints(conn):
    store, seen = Store(), Seen()
    for number in range(3):
        await conn.append(f"order-{number}", new_events(1))
        await conn.append("noise", new_events(20))
    listener = listen(conn, seen, ALL, checkpoints=store, filter=Filter.by_stream("order-"))
    async with running(listener):
        await seen.come_to(3)
        head = await conn.head()
        await trio.testing.wait_all_tasks_blocked()
        # The checkpoint is also past the events that did not match.
        assert store.stored[-1].endswith("+")
        assert Position.parse(store.stored[-1]) >= seen.places[-1]
        written = await conn.append("noise", new_events(1))
        await trio.testing.wait_all_tasks_blocked()
        status = listener.status
        assert (status.end, status.lag_events, status.state) == (status.place, 0, ListenerState.LIVE)
        assert status.lag_seconds == 0
        assert written.position is not None
        order = await conn.append("order-3", new_events(1))
        await listener.reached(order)
        assert seen.places[-1] == order.position
    assert head < seen.places[-1]
    # The next process resumes there.
    async with running(listen(conn, seen, ALL, checkpoints=store, filter=Filter.by_stream("order-"))):
        await trio.sleep(1)
    assert len(seen.places) == 4


@pytest.mark.parametrize("concurrency", [1, 3])
async def test_of_the_log_where_nothing_matches_for_long(conn, concurrency):
    store, seen = Store(), Seen()
    await conn.append("order-1", new_events(1))
    noise = await conn.append("noise", new_events(1000))
    options = {"checkpoint_events": 100, "concurrency": concurrency}
    async with running(listen(conn, seen, ALL, checkpoints=store, filter=Filter.by_stream("order-"), **options)):
        await trio.sleep(100)
        # A restarted listener does not search these events again.
        assert noise.position is not None
        assert Position.parse(store.stored[-1]) >= noise.position


@pytest.mark.parametrize("filter", [None, Filter.by_stream("order-")])
async def test_an_event_that_is_filtered_out_can_be_waited_for(conn, filter):
    """The end of the log, and an event that the filter leaves out, in a log to which nothing more is written."""
    seen = Seen(seconds=lambda event: 1)
    await conn.append("order-1", new_events(3))
    listener = listen(conn, seen, ALL, filter=filter)
    async with running(listener):
        with trio.fail_after(20):
            await listener.reached(await conn.head())
            assert len(seen.places) >= 3
            noise = await conn.append("noise", new_events(1))
            await listener.reached(noise)
            # `reached` still waits for events that the listener handles.
            order = await conn.append("order-1", new_events(2))
            await listener.reached(await conn.head())
        assert seen.places[-1] == order.position
        with trio.move_on_after(20) as scope:
            await listener.reached(Position(10**9, 10**9))
        assert scope.cancelled_caught


@pytest.mark.parametrize(("version", "is_deleted"), [(TCP, True), (TCP, False), (GRPC, False)])
async def test_events_that_are_gone_can_be_waited_for(conn, is_deleted):
    """Over gRPC, servers do not report where a deleted stream ended, so only truncated events count there."""
    written = await conn.append("people", new_events(3))
    if is_deleted:
        await conn.delete_stream("people", expected=ANY)
    else:
        await conn.update_metadata("people", truncate_before=9)
    listener = listen(conn, Seen())
    async with running(listener):
        with trio.fail_after(20):
            await listener.reached(written)
            await listener.reached(await conn.append("new", []))
        with trio.move_on_after(20) as scope:
            await listener.reached(3)
        assert scope.cancelled_caught


async def test_the_lag_in_the_log(conn):
    seen = Seen(seconds=lambda event: 1)
    listener = listen(conn, seen, ALL, start=await conn.head())
    async with running(listener):
        await trio.sleep(5)
        written = await conn.append("people", new_events(5))
        await trio.sleep(2.5)
        assert (listener.status.end, listener.status.lag_events) == (None, 3)
        await trio.sleep(10)
        assert (listener.status.end, listener.status.lag_events) == (written.position, 0)


@always_both_protocols
async def test_a_stream_of_links(version, autojump_clock):
    """The checkpoint is the number of the link, not that of the event."""
    store, seen = Store(), Seen()
    async with (
        open_node(port=None, version=version, projections=True) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        for stream in ("a-1", "a-2", "a-1"):
            await conn.append(stream, new_events(1))
        listener = listen(conn, seen, "$ce-a", checkpoints=store)
        async with running(listener):
            assert await seen.come_to(3) == [0, 1, 2]
            written = await conn.append("a-2", new_events(1))
            with pytest.raises(InvalidArgument, match=r"written: '\$ce-a' consists of links with numbers of their own"):
                await listener.reached(written)
            await listener.reached(3)
        assert store.stored == ["0", "1", "2", "3"]


async def test_a_handler_for_each_type(conn):
    handlers, called = Handlers(), list[str]()

    @handlers.on("Created", "Renamed")
    async def change(event):
        called.append(f"change {event.type}")

    @handlers.on("Closed")
    async def close(event):
        called.append("close")
        return STOP

    assert repr(handlers) == "<Handlers of Created, Renamed, Closed>"
    with pytest.raises(InvalidArgument, match="'Closed' has a handler already"):
        handlers.on("Closed")
    with pytest.raises(InvalidArgument, match="name at least one event type"):
        handlers.on()
    await conn.append("people", [NewEvent(type_) for type_ in ("Created", "Moved", "Renamed", "Closed", "Created")])
    await listen(conn, handlers).run()
    assert called == ["change Created", "change Renamed", "close"]

    @handlers.otherwise
    async def rest(event):
        called.append(f"rest {event.type}")

    called.clear()
    await listen(conn, handlers).run()
    assert called == ["change Created", "rest Moved", "change Renamed", "close"]


# --- status


async def test_caught_up(conn, node):
    for concurrency in (1, 3):
        seen, heard = Seen(seconds=lambda event: 1), []

        async def caught_up(seen, heard):
            await trio.lowlevel.checkpoint()
            heard.append(sorted(seen.places))

        hook = partial(caught_up, seen, heard)
        stream = f"people-{concurrency}"
        await conn.append(stream, new_events(2))
        async with running(listen(conn, seen, stream, caught_up=hook, concurrency=concurrency)):
            await trio.sleep(5)
            assert heard == [[0, 1]]
            await conn.append(stream, new_events(1))
            await trio.sleep(5)
            assert heard == [[0, 1]]
            node.faults.kill_connections()
            await trio.sleep(20)
            assert heard == [[0, 1], [0, 1, 2]]


@always_both_protocols
async def test_its_status(conn):
    seen = Seen(seconds=lambda event: 1)
    listener = listen(conn, seen)
    status = listener.status
    assert (status.state, status.place, status.end, status.lag_events, status.handled) == (
        *(ListenerState.STOPPED, None, None, None, 0),
    )
    assert (status.lag_seconds, status.last_error, status.per_second) == (None, None, 0)
    assert repr(listener) == "<Listener 'people': stopped, at None>"
    await conn.append("people", new_events(20))
    async with running(listener):
        await trio.sleep(5.5)
        status = listener.status
        assert (status.state, status.place, status.end, status.lag_events) == (ListenerState.CATCHING_UP, 4, 19, 15)
        assert status.lag_seconds is not None
        assert 0 <= status.lag_seconds < 60
        await seen.come_to(20)
        await trio.testing.wait_all_tasks_blocked()
        status = listener.status
        assert (status.state, status.place, status.lag_events, status.lag_seconds) == (ListenerState.LIVE, 19, 0, 0)
        assert status.handled == 20
        for _ in range(5):
            await conn.append("people", new_events(1))
            await trio.sleep(2)
        assert listener.status.per_second == pytest.approx(0.5, abs=0.2)
        await trio.sleep(60)
        assert listener.status.per_second == 0


@pytest.mark.parametrize("stream", ["people", ALL])
async def test_the_end_is_asked_for_when_it_is_online_again(conn, node, stream):
    seen = Seen()
    await conn.append("people", new_events(1))
    node.faults.kill()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listen(conn, seen, stream, start=END).run)
        await trio.sleep(100)
        node.faults.start()
        await trio.sleep(100)
        assert seen.places == []
        written = await conn.append("people", new_events(1))
        await seen.come_to(1)
        nursery.cancel_scope.cancel()
    assert seen.places == [written.position if stream == ALL else 1]


async def test_what_was_written_can_be_waited_for(conn):
    seen = Seen(seconds=lambda event: 1)
    listener = listen(conn, seen)
    async with trio.open_nursery() as nursery:
        # It need not run yet.
        nursery.start_soon(listener.reached, 1)
        await trio.testing.wait_all_tasks_blocked()
        async with running(listener):
            written = await conn.append("people", new_events(3))
            await listener.reached(written)
            assert seen.places == [0, 1, 2]
            await listener.reached(written)
            with trio.move_on_after(5) as scope:
                await listener.reached(3)
            assert scope.cancelled_caught
            await listener.pause()
            nursery.start_soon(wait_in_vain, listener)
            await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(SubscriptionDropped, match="'people' ended before it had handled 9"):
        await listener.reached(9)


@pytest.mark.parametrize("start", [0, 3])
async def test_what_counts_as_handled_when_it_begins_need_not_be_waited_for(conn, start):
    store = MemoryCheckpoints()
    written = await conn.append("people", new_events(3))
    if not start:
        await store.store("people", "2@people")
    listener = listen(conn, Seen(), checkpoints=store, start=start)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_to_end, listener)
        # Before the checkpoint is loaded.
        with trio.fail_after(5):
            await listener.reached(written)


async def wait_in_vain(listener):
    with pytest.raises(SubscriptionDropped):
        await listener.reached(WriteResult(3, 3, None))


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_handler_cannot_wait_for_itself(conn, concurrency):
    async def handle(event):
        with pytest.raises(RuntimeError, match=r"pause\(\) waits until the handler has returned"):
            await listener.pause()
        with pytest.raises(RuntimeError, match=r"patch\(\) waits"):
            await listener.patch(Seen())
        listener.resume()
        raise KeyError

    await conn.append("people", new_events(1))
    listener = listen(conn, handle, concurrency=concurrency)
    with pytest.raises(KeyError):
        await listener.run()


async def test_a_patch_that_cannot_be(conn):
    listener = listen(conn, Seen())
    with pytest.raises(trio.BusyResourceError, match="does not run; start it first"):
        await listener.patch(Seen())
    async with running(listener) as nursery:
        # Nothing was handled yet.
        assert await listener.patch(Seen()) is None
        await listener.reached(await conn.append("people", new_events(1)))
        nursery.start_soon(listener.patch, Seen(seconds=lambda event: 100))
        await trio.sleep(1)
        with pytest.raises(trio.BusyResourceError, match="is being patched; one at a time"):
            await listener.patch(Seen())
        # Paused meanwhile, it stays so.
        assert await listener.pause() == 0
        await trio.sleep(200)
        assert listener.status.state is ListenerState.PAUSED


async def test_a_patch_goes_no_further_than_the_listener_was(conn):
    """The event at its checkpoint is gone, and later ones exist."""
    seen, again = Seen(), Seen()
    await conn.append("people", new_events(3))
    listener = listen(conn, seen)
    async with running(listener):
        await listener.reached(2)
        await listener.pause()
        await conn.append("people", new_events(3))
        await conn.update_metadata("people", truncate_before=3)
        assert await listener.patch(again) == 2
        assert again.places == []
        await conn.delete_stream("people", expected=-2)
        assert await listener.patch(again) == 2
        assert again.places == []


# --- bad input


@pytest.mark.parametrize(
    ("stream", "options", "complaint"),
    [
        ("", {}, "stream must be a non-empty string"),
        ("people", {"name": ""}, "name must be a non-empty string, not ''"),
        ("people", {"filter": Filter.by_stream("a")}, "filter= chooses events of the log"),
        (ALL, {"filter": "a"}, "filter must be a Filter"),
        ("people", {"start": Position(1, 1)}, "start must be an event number"),
        (ALL, {"start": 3}, "start must be the Position"),
        ("people", {"batch": 0}, "batch must be a number of events, 1 or more, not 0"),
        ("people", {"concurrency": True}, "concurrency must be a number"),
        ("people", {"concurrency": 20_000}, "concurrency must be at most 10,000, not 20,000"),
        ("people", {"concurrency": 2, "batch": 2}, "batch=2 handles events in order"),
        ("people", {"key": len}, "key= needs concurrency="),
        ("people", {"checkpoint_events": 1.5}, "checkpoint_events must be"),
        ("people", {"checkpoint_seconds": 0}, "checkpoint_seconds must be more than 0, not 0"),
        ("people", {"on_error": KeyError}, "on_error must be Retry(…), Skip(), Park(…), Stop() or None, not <class"),
        ("people", {"checkpoints": SqliteCheckpoints("x"), "concurrency": 2}, "SqliteCheckpoints commits each event"),
        ("people", {"checkpoints": SqliteCheckpoints("x"), "checkpoint_events": 2}, "SqliteCheckpoints commits"),
        ("people", {"on_ahead": "run"}, "on_ahead must be 'wait' or 'raise', not 'run'"),
        ("people", {"page_size": 5000}, "page_size must be from 1 to 4096, not 5000"),
    ],
    ids=range(18),
)
async def test_invalid_arguments(conn, stream, options, complaint):
    with pytest.raises(InvalidArgument) as caught:
        listen(conn, Seen(), stream, **options)
    assert str(caught.value).startswith(complaint) or complaint in str(caught.value)


async def test_more_invalid_arguments(conn):
    for call, complaint in (
        (partial(listen, conn, Handlers(), batch=5), "batch= gives the handler lists"),
        (partial(FanoutListener, conn, "", Seen()), "stream must be a non-empty string"),
        (partial(Retry, 0), "times must be 1 or more"),
        (partial(Retry, None), "times must be 1 or more"),
        (partial(Retry, then=Skip), "then must be Skip(), Park(…), Stop() or None"),
        (partial(Retry, 3, backoff=60), "backoff must be between 0 and max_backoff (30.0 seconds), not 60"),
        (partial(Park, ""), "stream must be a non-empty string"),
    ):
        with pytest.raises(InvalidArgument) as caught:
            call()
        assert str(caught.value).startswith(complaint)
    for stream, written in (("people", "x"), ("people", Position(1, 1)), (ALL, 1)):
        with pytest.raises(InvalidArgument, match="written"):
            await listen(conn, Seen(), stream).reached(written)


def handle_plainly(event):
    raise KeyError(event)


def generate(event):
    yield event


async def generate_later(event):  # noqa: ASYNC900 - an invalid handler
    yield event


@pytest.mark.parametrize(
    "handler", [handle_plainly, partial(handle_plainly, 1), generate, generate_later, None, "handle"]
)
async def test_a_handler_that_is_no_coroutine_function(conn, handler):
    calls = [
        partial(listen, conn, handler),
        partial(FanoutListener, conn, "people", handler),
        partial(Handlers().on("Created"), handler),
        partial(Handlers().otherwise, handler),
    ]
    if handler is not None:
        calls += [
            partial(listen, conn, Seen(), caught_up=handler),
            partial(FanoutListener, conn, "people", Seen(), gap=handler),
        ]
    for call in calls:
        with pytest.raises(InvalidArgument, match=r"must be a coroutine function; .* is "):
            call()


async def test_a_function_may_return_an_awaitable(conn):
    seen = Seen()

    def handle(event):
        return seen(event)

    await conn.append("people", new_events(1))
    for handler in (handle, partial(handle), seen.__call__):
        await run_to_end(listen(conn, handler))
    assert seen.places == [0, 0, 0]


@pytest.mark.parametrize("checkpoints", ["cp.json", {}])
async def test_an_invalid_store(conn, checkpoints):
    with pytest.raises(InvalidArgument, match="checkpoints must be a store, such as FileCheckpoints"):
        listen(conn, Seen(), checkpoints=checkpoints)
