"""Each wait of a listener ends, or is logged within a minute. One that is idle, or makes progress, logs nothing."""

import logging
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest
import trio

from tests.sessions.steps import TCP, always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import Seen, listen, run_for, running
from tests.support.service_user import ADMIN
from trio_extreme import (
    ALL,
    END,
    START,
    FanoutListener,
    Filter,
    GroupListener,
    Handlers,
    MemoryCheckpoints,
    Park,
    PersistentSettings,
    Retry,
    Skip,
    SqliteCheckpoints,
    open_connection,
)
from trio_extreme.checkpoints import DatabaseUnavailable

pytestmark = pytest.mark.slow

SECRET = "4111 1111"


@pytest.fixture
def logged(caplog):
    """Return a function that returns the warnings and errors of listeners."""
    return lambda: [
        record.getMessage()
        for record in caplog.records
        if record.name == "trio_extreme.listeners" and record.levelno >= logging.WARNING
    ]


async def hang(*_):
    await trio.sleep_forever()


async def charge(event):
    await trio.lowlevel.checkpoint()
    raise ConnectionError(SECRET)


async def make(conn, kind, handle, **options):
    if kind == "group":
        settings = PersistentSettings(start_from=START, message_timeout=600)
        await conn.create_persistent("people", "g", settings, credentials=ADMIN)
        return GroupListener(conn, "people", "g", handle, **options)
    if kind == "fanout":
        return FanoutListener(conn, "people", handle)
    return listen(conn, handle, **options, **({"concurrency": 3} if kind == "concurrent" else {}))


# --- handlers


@always_both_protocols
@pytest.mark.parametrize("kind", ["plain", "concurrent", "group", "fanout"])
async def test_a_handler_that_hangs_is_named_after_a_minute(conn, logged, kind):
    listener = await make(conn, kind, Seen(seconds=lambda event: 70))
    async with running(listener):
        await trio.sleep(10.3)
        await conn.append("people", new_events(1))
        await trio.sleep(58)
        assert logged() == []
        assert kind == "fanout" or listener.status.stalled_since is None
        await trio.sleep(2.1)
        (message,) = logged()
        assert "'people" in message
        assert "has waited 60 s for its handler of <" in message
        assert "people/0 happened>" in message
        if kind != "fanout":
            assert (datetime.now(UTC) - listener.status.stalled_since).total_seconds() >= 60
            await trio.sleep(12)
            assert listener.status.stalled_since is None


async def test_reminders_come_at_a_falling_rate_and_end_with_the_run(conn, logged):
    await conn.append("people", new_events(3))
    listener = listen(conn, hang, batch=10)
    await run_for(listener, 250)
    waited = "listener 'people' has waited {} s for its handler of <Event people/0 happened> and 2 more"
    assert logged() == [waited.format(seconds) for seconds in (60, 120, 240)]
    assert listener.status.stalled_since is None


async def test_many_handlers_that_hang_do_not_flood_the_log(conn, logged):
    await conn.append("people", new_events(30))
    await run_for(listen(conn, hang, concurrency=30), 65)
    assert logged()[10:] == ["listener 'people' has 20 more such waits"]


async def test_ten_handlers_that_hang_are_all_named(conn, logged):
    await conn.append("people", new_events(10))
    await run_for(listen(conn, hang, concurrency=10), 65)
    assert ["for its handler of <" in message for message in logged()] == [True] * 10


async def test_a_handler_that_has_emptied_its_batch_is_named(conn, logged):
    async def handle(batch):
        batch.clear()
        await trio.sleep_forever()

    await conn.append("people", new_events(2))
    await run_for(listen(conn, handle, batch=10), 65)
    (message,) = logged()
    assert message.startswith("listener 'people' has waited 60 s for its handler")


async def test_a_shared_transaction_that_hangs_is_named(conn, logged, path):
    handlers = Handlers()
    handlers.otherwise(hang)
    await conn.append("people", new_events(2))
    await run_for(listen(conn, handlers, checkpoints=SqliteCheckpoints(path), batch=10), 65)
    (message,) = logged()
    assert message.endswith("<Event people/0 happened> and 1 more, or for a lock that its transaction needs")


async def test_a_handler_that_outlasts_its_cancellation_is_named(conn, logged):
    async def handle(event):
        with trio.CancelScope(shield=True):
            await trio.sleep(70)

    await conn.append("people", new_events(1))
    await run_for(listen(conn, handle), 5)
    assert logged() == ["listener 'people' has waited 60 s for its handler of <Event people/0 happened>"]


@always_both_protocols
@pytest.mark.parametrize("kind", ["plain", "concurrent", "group", "fanout"])
async def test_slow_progress_and_idleness_log_nothing(conn, logged, kind):
    seen = Seen(seconds=lambda event: 40)
    async with running(await make(conn, kind, seen)):
        await conn.append("people", new_events(2))
        await trio.sleep(150)
    assert (len(seen.checkpoints), logged()) == (2, [])


async def test_an_idle_listener_has_no_timer(conn, seen):
    class Steps(trio.abc.Instrument):
        def before_task_step(self, task):
            names.add(task.name)

    names = set()
    listener = listen(conn, seen)
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(1)))
        await trio.sleep(3)
        trio.lowlevel.add_instrument(steps := Steps())
        await trio.sleep(20)
        trio.lowlevel.remove_instrument(steps)
    assert names
    assert [name for name in names if name.startswith("trio_extreme.listeners")] == []


# --- Retry


@pytest.mark.parametrize("kind", ["plain", "concurrent", "group"])
async def test_retry_logs_the_first_failure_with_its_traceback_and_then_less_and_less(conn, logged, kind):
    await conn.append("people", new_events(1))
    listener = await make(conn, kind, charge, on_error=Retry(1_000_000))
    await run_for(listener, 250)
    first, *later = logged()
    assert "people/0 happened>, whose handler raised ConnectionError\nTraceback (most recent call last):" in first
    assert "in charge\n    raise ConnectionError(SECRET)\nConnectionError" in first
    assert [message.split()[4] for message in later] == ["60", "120", "240"]
    assert later[0].endswith("where attempt 10 has raised ConnectionError")
    assert SECRET not in "".join(logged())


async def test_retry_shows_the_causes_of_an_error_and_the_inside_of_a_group(conn, logged):
    async def handle(event):
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(charge, event)
        except ExceptionGroup as error:
            raise KeyError(SECRET) from error

    await conn.append("people", new_events(1))
    await run_for(listen(conn, handle, on_error=Retry(1, then=Skip())))
    tracebacks = logged()[0].partition("\nThe handler is ")[0]
    kinds = [part.splitlines()[-1] for part in tracebacks.split("\n\nThat led to:\n\n")]
    assert kinds == ["ConnectionError", "ExceptionGroup", "KeyError"]
    assert SECRET not in "".join(logged())


async def test_retry_logs_another_error_and_a_failure_after_a_quiet_minute(conn, logged, seen):
    seen.errors = {0: [KeyError(), KeyError(), ValueError(), ValueError()], 1: [ValueError()], 2: [ValueError()]}
    async with running(listen(conn, seen, on_error=Retry(5))):
        await conn.append("people", new_events(2))
        await trio.sleep(70)
        await conn.append("people", new_events(1))
        await seen.wait_for(3)
    assert [message.splitlines()[0] for message in logged()] == [
        f"listener 'people' retries <PushedEvent people/{number} happened>, whose handler raised {kind}"
        for number, kind in [(0, "KeyError"), (0, "ValueError"), (2, "ValueError")]
    ]


async def test_many_events_that_fail_once_are_logged_at_a_falling_rate(conn, logged, seen):
    await conn.append("people", new_events(50))
    seen.errors = {number: [KeyError()] for number in range(50)}
    await run_for(listen(conn, seen, on_error=Retry(backoff=4)), 210)
    assert (len(seen.checkpoints), len(logged())) == (50, 3)


# --- stores and functions


class HangingStore(MemoryCheckpoints):
    def __init__(self, where):
        super().__init__()
        self._where = where

    async def _pass(self, where):
        await trio.sleep(65 if where == self._where else 0)

    async def load(self, name):
        await self._pass("load")

    async def store(self, name, checkpoint):
        await self._pass("store")

    @asynccontextmanager
    async def hold(self, name):
        async def try_hold():
            await self._pass("try")
            return True

        await self._pass("enter")
        yield try_hold
        await self._pass("leave")

    stand_by = hold


@pytest.mark.parametrize(
    ("where", "standby", "words"),
    [
        ("load", False, "load the checkpoint"),
        ("store", False, "save checkpoint 0"),
        ("enter", False, "connect and to reserve the name"),
        ("enter", True, "connect and to reserve the name"),
        ("try", True, "connect and to reserve the name"),
        ("leave", False, "release the name"),
        ("leave", True, "release the name"),
    ],
)
async def test_a_store_that_hangs_is_named(conn, logged, where, standby, words):
    await conn.append("people", new_events(2))
    await listen(conn, Seen(stop_at=1), checkpoints=HangingStore(where), standby=standby).run()
    assert logged() == [f"listener 'people' has waited 60 s for its store to {words}"]


async def test_caught_up_that_hangs_is_named(conn, logged, seen):
    await run_for(listen(conn, seen, caught_up=hang), 65)
    assert logged() == ["listener 'people' has waited 60 s for its function caught_up"]


async def test_gap_that_hangs_is_named(conn, node, logged):
    # The events that do not fit into the buffer are hidden before the slow listener can read them.
    await conn.update_metadata("people", max_count=1)
    async with (
        open_connection(node.settings.replace(buffer_events=5), connect=node.connect) as small,
        running(FanoutListener(small, "people", Seen(seconds=lambda _: 1), gap=hang)),
    ):
        for event in new_events(20):
            await conn.append("people", event)
        await trio.sleep(90)
    assert logged()[1:] == ["the listener to 'people' has waited 60 s for its function gap"]


class LostStore(MemoryCheckpoints):
    """A store that can be read, and refuses to write while it has a cause."""

    cause = None

    async def store(self, name, checkpoint):
        if self.cause is not None:
            raise DatabaseUnavailable(self.cause())
        await super().store(name, checkpoint)


async def test_a_lost_database_is_logged_with_each_new_cause_and_then_less_and_less(conn, logged, seen):
    store = LostStore()
    listener = listen(conn, seen, checkpoints=store)
    async with running(listener):
        store.cause = lambda: "it is gone"
        written = await conn.append("people", new_events(1))
        await trio.sleep(9.9)
        store.cause = lambda: "wrong password"
        await trio.sleep(120)
        store.cause = None
        await trio.sleep(1)
        await listener.reached(written)
        store.cause = lambda: "wrong password"
        await conn.append("people", new_events(1))
        await trio.sleep(2)
    assert logged()[:5] == [
        "listener 'people' waits for its database: it is gone",
        *(f"listener 'people' has waited {seconds} s for its database: wrong password" for seconds in (10, 60, 120)),
        "listener 'people' waits for its database: wrong password",
    ]


async def test_a_cause_that_differs_each_time_does_not_flood_the_log(conn, logged, seen):
    store = LostStore()
    store.cause = lambda: f"it is gone at {trio.current_time()}"
    await conn.append("people", new_events(1))
    await run_for(listen(conn, seen, checkpoints=store), 70)
    assert sum("its database" in message for message in logged()) == 7


# --- the server


@pytest.mark.service_user
async def test_a_server_that_does_not_answer_is_named(conn, node, logged, seen):
    await conn.create_persistent("people", "g", credentials=ADMIN)
    listeners = listen(conn, seen), listen(conn, seen, name="new", start=END), GroupListener(conn, "people", "g", seen)
    node.faults.kill()
    async with trio.open_nursery() as nursery:
        for listener in listeners:
            nursery.start_soon(run_for, listener, 130)
    for name in ("people", "new", "people::g"):
        assert any(f"listener {name!r} has waited" in each and "for the server" in each for each in logged()), name


@pytest.mark.parametrize("version", [TCP])
@pytest.mark.parametrize("kind", ["plain", "group", "fanout"])
async def test_a_server_that_is_back_but_never_ready_is_logged(conn, node, caplog, seen, kind):
    async with running(await make(conn, kind, seen)):
        await trio.sleep(1)
        node.faults.not_ready(70)
        node.faults.kill_connections()
        await trio.sleep(130)
    (message,) = [message for message in caplog.messages if "has waited" in message]
    assert message.startswith("the subscription to stream 'people' has waited 60 s for the server")


@pytest.mark.parametrize("kind", ["plain", "group"])
@pytest.mark.service_user
async def test_parking_without_a_server_is_named(conn, node, logged, kind):
    async def handle(event):
        node.faults.kill()
        raise KeyError

    await conn.append("people", new_events(1))
    await run_for(await make(conn, kind, handle, on_error=Park("parked")), 60)
    assert "waits for the server to park <" in logged()[0]


# --- pauses, replicas, and calls of other tasks


async def test_a_pause_is_logged_only_if_events_are_left(conn, logged, seen):
    async with running(listen(conn, seen, paused=True)):
        await trio.sleep(65)
        assert logged() == []
        await conn.append("people", new_events(1))
        await trio.sleep(63)
    assert logged() == ["listener 'people' has waited 60 s for resume(): it is paused, and events are left"]


async def test_a_waiting_replica_names_one_that_has_the_name_and_does_not_work(conn, logged, seen):
    store = MemoryCheckpoints()
    await conn.append("people", new_events(1))
    await store.store("people", "0@people")
    async with store.hold("people"), running(listen(conn, seen, checkpoints=store, standby=True, checkpoint_events=3)):
        # The other one need not have stored these.
        await conn.append("people", new_events(2))
        await trio.sleep(65)
        assert logged() == []
        await conn.append("people", new_events(1))
        await trio.sleep(63)
    assert logged() == ["listener 'people' has waited 60 s for the active replica to get past checkpoint 0"]


async def test_a_patch_is_logged_only_if_it_stands_still(conn, logged, seen):
    listener = listen(conn, seen)
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(3)))
        await listener.patch(Seen(seconds=lambda event: 65 if event.number == 2 else 35))
    assert logged() == ["listener 'people' has waited 60 s for the handler of its patch, at <Event people/2 happened>"]


async def test_a_rebuild_that_hangs_is_named_although_the_listener_does_not_run(conn, logged, seen, path):
    async def clear(db):
        await trio.sleep(65)

    listener = listen(conn, seen, checkpoints=SqliteCheckpoints(path), start=START)
    await listener.rebuild(clear)
    (message,) = logged()
    assert "has waited 60 s for rebuild(): its function clear" in message
    assert listener.status.stalled_since is None


async def test_reached_is_logged_only_if_the_checkpoint_stands_still(conn, logged, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.runners.runner.SEARCH_DELAY", 10)
    monkeypatch.setattr("trio_extreme.listeners.runners.main_loop.SEARCH_DELAY", 10)
    listener = listen(conn, Seen(seconds=lambda event: 40))
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(2)))
        assert logged() == []
        with trio.move_on_after(65):
            await listener.reached(2)
    assert logged() == ["reached(2) has waited 60 s for listener 'people', which is at 1"]


async def test_reached_says_that_the_listener_was_never_started(conn, logged, seen):
    with trio.move_on_after(65):
        await listen(conn, seen).reached(0)
    (message,) = logged()
    assert "for a replica of listener 'people', which does not run here; the stored checkpoint is None" in message


@pytest.mark.parametrize("concurrency", [1, 3])
async def test_reached_in_the_handler_is_refused_unless_the_event_is_handled(conn, concurrency):
    async def handle(event):
        await trio.sleep(event.number)
        if event.number == 1:
            await listener.reached(0)
            for number in (1, 2, 100):
                with pytest.raises(RuntimeError, match=rf"reached\(\) would wait for ever: .* cannot get to {number} "):
                    await listener.reached(number)

    listener = listen(conn, handle, concurrency=concurrency)
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(3)))


async def test_a_concurrent_handler_can_wait_for_an_earlier_event(conn):
    async def handle(event):
        if event.number:
            await listener.reached(0)
        else:
            await trio.sleep(5)
        handled.append(event.number)

    handled, listener = [], listen(conn, handle, concurrency=2)
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(2)))
    assert handled == [0, 1]


async def test_reached_is_refused_in_a_patch_and_a_rebuild(conn, seen, path):
    listener = listen(conn, seen, checkpoints=SqliteCheckpoints(path))
    async with running(listener):
        await listener.reached(await conn.append("people", new_events(1)))
        for call in (listener.patch, listener.rebuild):
            with pytest.raises(RuntimeError, match="would wait for ever"):
                await call(lambda *_: listener.reached(1))


async def test_caught_up_can_wait_for_a_position_before_which_nothing_is_left(conn, seen):
    async def caught_up():
        await listener.reached(await conn.append("noise", new_events(1)))
        with pytest.raises(RuntimeError, match="would wait for ever"):
            await listener.reached(await conn.append("people", new_events(1)))

    listener = listen(conn, seen, ALL, filter=Filter.by_stream("people"), caught_up=caught_up)
    async with running(listener):
        await seen.wait_for(1)
