"""`run_listeners` on Trio, over both protocols."""

import json
from collections import Counter
from math import inf
from unittest.mock import AsyncMock

import pytest
import trio

from tests.support.checkpoint_texts import without_id
from tests.support.helpers import new_events, warnings_in
from tests.support.listening import Seen, listen, running
from tests.support.read_models import SqliteModel
from tests.support.service_user import ADMIN
from trio_extreme import (
    ALL,
    START,
    STOP,
    CheckpointError,
    FanoutListener,
    Filter,
    GroupListener,
    Handlers,
    InvalidArgument,
    MemoryCheckpoints,
    NewEvent,
    OperationTimedOut,
    PersistentSettings,
    PostgresCheckpoints,
    Retry,
    SqliteCheckpoints,
    SubscriptionDropped,
    open_connection,
    run_listeners,
)
from trio_extreme.checkpoints.threads import run_inline


class Mailer:
    """A handler whose effect comes before its end, so that a cancelled call repeats it."""

    def __init__(self, seconds=lambda event: 1):
        self.sent, self.finished, self._seconds = [], [], seconds

    async def __call__(self, given, *_):
        for event in given if isinstance(given, list) else [given]:
            self.sent.append(event.number)
            await trio.sleep(self._seconds(event))
            self.finished.append(event.number)


async def group_of(conn, handle, **options):
    settings = PersistentSettings(start_from=START, message_timeout=600)
    await conn.create_persistent("people", "mail", settings, credentials=ADMIN)
    return GroupListener(conn, "people", "mail", handle, **options)


# --- stopping


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"batch": 5},
        {"checkpoint_events": 1000},
        {"concurrency": 8},
        {"concurrency": 8, "key": lambda event: min(event.number % 7, 3), "checkpoint_seconds": 60},
    ],
    ids=["single", "batch", "rare checkpoints", "concurrency", "keys"],
)
async def test_a_series_of_deploys_repeats_no_event(conn, options, caplog):
    mailer, store = Mailer(lambda event: 0.1 + event.number % 5 / 10), MemoryCheckpoints()
    await conn.append("people", new_events(200))
    deploys = 0
    while len(mailer.sent) < 200:
        async with run_listeners(listen(conn, mailer, checkpoints=store, **options)):
            await trio.sleep(1.05)
        deploys += 1
        assert sorted(mailer.sent) == sorted(mailer.finished) == list(range(len(mailer.sent)))
        assert without_id(await store.load("people")) == f"{len(mailer.sent) - 1}@people"
    assert (deploys > 3, warnings_in(caplog)) == (True, [])


async def test_a_group_acks_what_it_has_begun(conn):
    await conn.append("people", new_events(40))
    listener = await group_of(conn, mailer := Mailer(), concurrency=4)
    while len(mailer.sent) < 40:
        async with run_listeners(listener):
            await trio.sleep(2.5)
    assert sorted(mailer.sent) == sorted(mailer.finished) == list(range(40))


async def test_a_fanout_listener_finishes_its_event(conn):
    async with run_listeners(FanoutListener(conn, "people", mailer := Mailer())):
        await conn.append("people", new_events(5))
        await trio.sleep(1.5)
    assert mailer.sent == mailer.finished == [0, 1]


@pytest.mark.parametrize("how", ["error", "cancellation"])
async def test_any_end_of_the_block_is_graceful(conn, how):
    await conn.append("people", new_events(5))
    with trio.move_on_after(1.5), pytest.raises(KeyError if how == "error" else trio.Cancelled):  # noqa: PT012 - the block
        async with run_listeners(listen(conn, mailer := Mailer())):
            await trio.sleep(1.2 if how == "error" else 100)
            raise KeyError
    assert mailer.finished == [0, 1]


@pytest.mark.service_user
async def test_idle_waiting_paused_and_offline_listeners_stop_at_once(conn, node, caplog):
    store = MemoryCheckpoints()
    async with running(listen(conn, Seen(), checkpoints=store, standby=True)):
        idle, paused = listen(conn, Seen()), listen(conn, Seen(), paused=True)
        waiting, fanout = listen(conn, Seen(), checkpoints=store, standby=True), FanoutListener(conn, "people", Seen())
        async with run_listeners(idle, paused, waiting, fanout, await group_of(conn, Seen())) as listeners:
            states = [each["state"] for each in listeners.status["listeners"]]
            node.faults.kill()
            await trio.sleep(5)
            assert (listeners.is_ready, listeners.status["is_connected"]) == (False, False)
            began = trio.current_time()
        assert trio.current_time() - began < 1
    assert states == ["live", "paused", "waiting", "live", "live"]
    assert "cancelled" not in caplog.text


@pytest.mark.parametrize(("options", "count"), [({}, 1), ({"batch": 3}, 3), ({"concurrency": 4}, 10)])
async def test_after_the_grace_period_it_cancels_and_counts_the_repeats(conn, caplog, options, count):
    await conn.append("people", new_events(10))
    async with run_listeners(listen(conn, Mailer(lambda event: 0 if event.number else 100), **options), grace=3):
        await trio.sleep(1)
        began = trio.current_time()
    assert trio.current_time() - began == pytest.approx(3)
    assert warnings_in(caplog) == [
        f"listener 'people' has not finished within 3 s, and is cancelled; events that may be repeated: {count}"
    ]


async def test_an_infinite_grace_period_lets_any_handler_finish(conn):
    await conn.append("people", new_events(2))
    async with run_listeners(listen(conn, mailer := Mailer(lambda _: 30)), grace=inf):
        await trio.sleep(1)
    assert mailer.finished == [0]


async def test_a_retry_that_other_keys_have_overtaken_is_reported(conn, seen, caplog):
    await conn.append("people", new_events(6))
    seen.errors[0] = [KeyError()] * 100
    async with run_listeners(listen(conn, seen, concurrency=2, on_error=Retry(100))):
        await seen.wait_for(5)
    assert warnings_in(caplog)[-1].endswith("was being retried; events that may be repeated: 6")


async def test_a_hundred_listeners_share_one_grace_period(conn):
    await conn.append("people", new_events(2))
    mailers = [Mailer(lambda _: 5) for _ in range(100)]
    async with run_listeners(*(listen(conn, each) for each in mailers)):
        await trio.sleep(1)
        began = trio.current_time()
    assert trio.current_time() - began < 5
    assert all(each.finished == [0] for each in mailers)


# --- errors


async def test_an_error_cancels_the_block_and_the_others_stop_gracefully(conn, seen):
    seen.errors[0] = [KeyError()]
    await conn.append("people", new_events(5))
    with pytest.raises(KeyError) as raised:  # noqa: PT012 - the block
        async with run_listeners(listen(conn, mailer := Mailer()), listen(conn, seen, "later")) as listeners:
            await conn.append("later", new_events(1))
            await trio.sleep_forever()
    assert (mailer.sent, mailer.finished, listeners.is_ready, raised.value.__context__) == ([0], [0], False, None)
    with pytest.raises(SubscriptionDropped, match="a listener has failed with KeyError"):
        await listeners.wait()


async def test_an_error_at_the_start_keeps_the_block_from_beginning(conn, seen, tmp_path):
    broken = listen(conn, seen, checkpoints=SqliteCheckpoints(tmp_path / "a.db", setup="nonsense"))
    with pytest.raises(InvalidArgument, match="setup"):
        async with run_listeners(listen(conn, seen), broken):
            pytest.fail("it has begun")


async def test_an_error_during_the_stop_is_raised(conn):
    async def fail(event):
        await trio.sleep(1)
        raise KeyError

    await conn.append("people", new_events(1))
    with pytest.raises(KeyError):
        async with run_listeners(listen(conn, fail)):
            await trio.sleep(0.5)


async def test_a_replica_is_not_ready_while_it_drains(conn):
    async def handle(event):
        await trio.sleep(1)
        readiness.append(listeners.is_ready)

    readiness = []
    async with run_listeners(listen(conn, handle, "orders")) as listeners:
        await conn.append("orders", NewEvent("Placed"))
        await trio.sleep(0.5)
        assert listeners.is_ready
    assert readiness == [False]


async def test_a_listener_that_returns_only_ends_the_readiness(conn):
    async with run_listeners(listen(conn, Seen(stop_at=0))) as listeners:
        assert listeners.is_ready
        await conn.append("people", new_events(1))
        await listeners.wait()
        assert (listeners.is_ready, listeners.status["listeners"][0]["state"]) == (False, "stopped")


async def test_wrong_arguments_are_rejected(conn, node, seen, path):
    async def enter(*listeners, **options):
        async with run_listeners(*listeners, **options):
            pytest.fail("it has begun")

    fanout, store = FanoutListener(conn, "people", seen), MemoryCheckpoints()
    for make in (lambda: store), (lambda: SqliteCheckpoints(path)), (lambda: PostgresCheckpoints("dbname=shop")):
        with pytest.raises(InvalidArgument, match=r"two listeners have the name '\$all' and the same store"):
            await enter(*(listen(conn, seen, ALL, checkpoints=make(), standby=True) for _ in range(2)))
    for listeners, message in [((), "give at least one"), (([fanout],), "not a builtins.list"), ((fanout,) * 2, "two")]:
        with pytest.raises(InvalidArgument, match=message):
            await enter(*listeners)
    for grace in -1, float("nan"), None:
        with pytest.raises(InvalidArgument, match="grace must be a number of seconds"):
            await enter(fanout, grace=grace)
    async with open_connection(node.settings, connect=node.connect) as other:
        with pytest.raises(InvalidArgument, match="has another connection"):
            await enter(fanout, listen(other, seen))


@pytest.mark.parametrize("is_registered", [False, True])
async def test_outside_the_block_namesakes_with_other_handlers_are_warned_of(conn, path, caplog, is_registered):
    async def rentals(event, db): ...
    async def usage(event, db): ...

    def make(handle, **options):
        handle = handlers_of(handle) if is_registered else handle
        return listen(conn, handle, ALL, checkpoints=SqliteCheckpoints(path), standby=True, **options)

    async with running(make(rentals)), running(make(rentals)), running(make(usage, name="usage")):
        assert "different handlers" not in caplog.text
        async with running(make(usage)):
            assert "two listeners have the name '$all' and the same store, but different handlers" in caplog.text


async def test_a_listener_with_the_previous_name_in_another_store_does_not_hide_a_rename(conn, seen):
    store = MemoryCheckpoints()
    await store.store("invoices", "0@people")
    await conn.append("people", new_events(1))
    listeners = listen(conn, seen, name="billing", checkpoints=store), listen(conn, seen, name="invoices")
    with pytest.raises(CheckpointError, match="the checkpoint 'invoices', which this program does not use"):
        async with run_listeners(*listeners):
            pytest.fail("it has started")


def handlers_of(handle):
    handlers = Handlers()
    handlers.on("Returned")(handle)
    return handlers


# --- the value of the block


async def test_settle_waits_for_the_events_that_handlers_cause(conn):
    def passing_to(stream):
        async def handle(event):
            await trio.sleep(1)
            counts[event.stream] += 1
            if event.number < 3:
                await conn.append(stream, NewEvent("Passed"))

        return handle

    counts = Counter()
    ping, pong = (
        listen(conn, passing_to("pong"), "ping"),
        listen(conn, passing_to("ping"), ALL, filter=Filter.by_stream("pong")),
    )
    async with run_listeners(
        pong, ping, listen(conn, Seen(), "empty"), FanoutListener(conn, "ping", Seen())
    ) as listeners:
        await listeners.settle()
        await conn.append("ping", NewEvent("Served"))
        await listeners.settle()
        assert counts == {"ping": 4, "pong": 3}


async def test_the_status_is_json_names_the_stuck_event_and_has_no_text_of_an_error(conn, seen):
    seen.errors[1] = [KeyError("card 4111")] * 8
    await conn.append("people", new_events(3))
    async with run_listeners(listen(conn, seen, on_error=Retry(100)), listen(conn, Mailer(lambda _: 70))) as listeners:
        await trio.sleep(10)
        failing, slow = json.loads(json.dumps(listeners.status))["listeners"]
        assert failing | {"lag_seconds": 0} == {
            "name": "people",
            "state": "catching up",
            "lag_seconds": 0,
            "is_stalled": True,
            "stuck_on": {"stream": "people", "number": 1},
            "last_error": "KeyError",
            "problem": None,
            "dead_letters": None,
            "partitions": [],
        }
        assert (listeners.is_ready, slow["is_stalled"]) == (True, False)
        await trio.sleep(55)
        assert [each["stuck_on"] for each in listeners.status["listeners"]] == [None, {"stream": "people", "number": 0}]


# --- publishing

ROWS = "SELECT status FROM trio_extreme_replicas"


async def test_one_row_has_the_listeners_of_a_database_until_the_block_ends(conn, seen, path):
    async def hang(event, db):
        await trio.sleep_forever()

    query, listeners = (
        SqliteModel(path).query,
        [listen(conn, seen, name=name, checkpoints=SqliteCheckpoints(path)) for name in "ab"],
    )
    await conn.append("people", new_events(5))
    async with run_listeners(
        *listeners, stuck := listen(conn, hang, ALL, checkpoints=SqliteCheckpoints(path)), grace=0
    ):
        await trio.sleep(3)
        ((status,),) = query(ROWS)
        assert [each["name"] for each in json.loads(status)["listeners"]] == ["a", "b", "$all"]
        # Counting the events of the log would download them.
        assert not stuck._runner.lag_counter.is_wanted
    assert query(ROWS) == []


async def test_a_failure_to_publish_is_logged_and_affects_no_listener(conn, seen, path, caplog):
    SqliteModel(path).query("CREATE TABLE trio_extreme_replicas (other TEXT)")
    async with run_listeners(listener := listen(conn, seen, checkpoints=SqliteCheckpoints(path))) as listeners:
        await trio.sleep(25)
        await listener.reached(await conn.append("people", new_events(1)))
        assert (listeners.is_ready, listener.status.last_error, len(warnings_in(caplog))) == (True, None, 1)
        SqliteModel(path).query("DROP TABLE trio_extreme_replicas")
        await trio.sleep(11)
        assert len(SqliteModel(path).query(ROWS)) == 1


# --- listeners that wait for a projection, and a filtered fanout


@pytest.mark.parametrize("kind", ["Listener", "FanoutListener"])
@pytest.mark.parametrize(("stream", "projection"), [("$ce-order", "$by_category"), ("$et-Placed", "$by_event_type")])
async def test_a_listener_names_the_projection_that_has_not_written_its_stream(conn, caplog, kind, stream, projection):
    make = (
        (lambda name: listen(conn, Seen(), name))
        if kind == "Listener"
        else (lambda name: FanoutListener(conn, name, Seen()))
    )
    await conn.append("$ce-written", NewEvent("$>", b"0@written-1"))
    async with run_listeners(make(stream), make("$ce-written"), make("people")):
        await trio.sleep(300)
    (warning,) = warnings_in(caplog)
    assert (
        f"{stream!r}, which does not exist; if it should have events, enable the server's projection {projection}"
        in warning
    )


async def test_a_filtered_fanout_listener_gets_only_new_matching_events_and_has_no_gaps(conn, node):
    async def handle(event):
        got.append((event.stream, event.number))
        return STOP if event.number == 2 else None

    got = []
    await conn.append("order-1", NewEvent("Old"))
    async with run_listeners(
        FanoutListener(conn, ALL, handle, filter=Filter.by_stream("order-"), gap=pytest.fail)
    ) as listeners:
        for _ in range(2):
            await conn.append("people", NewEvent("Other"))
            await conn.append("order-1", NewEvent("New"))
            node.cut_connections()
            await trio.sleep(5)
        await listeners.wait()
    assert got == [("order-1", 1), ("order-1", 2)]
    with pytest.raises(InvalidArgument, match="filter= chooses events of the log"):
        FanoutListener(conn, "people", handle, filter=Filter.by_stream("order-"))


# --- errors, and handlers that do not end


async def test_a_handler_that_cannot_be_cancelled_is_reported(conn, caplog):
    async def handle(event):
        with trio.CancelScope(shield=True):
            await trio.sleep(2.9)
            assert "cannot be cancelled" not in caplog.text
            await trio.sleep(0.2)

    await conn.append("orders", NewEvent("Placed"))
    async with run_listeners(listen(conn, handle, "orders"), grace=1):
        await trio.sleep(1)
    assert "waits for its handler, which cannot be cancelled" in warnings_in(caplog)[-1]


async def test_a_store_that_is_slow_at_the_end_is_not_taken_for_such_a_handler(conn, seen, caplog):
    class Slow(MemoryCheckpoints):
        async def store(self, name, checkpoint):
            await trio.sleep(3)

    await conn.append("orders", NewEvent("Placed"))
    async with run_listeners(listen(conn, seen, "orders", checkpoints=Slow(), checkpoint_events=10), grace=0):
        await trio.sleep(1)
    assert "cannot be cancelled" not in caplog.text


async def test_a_listener_that_has_not_started_gets_no_grace(conn, node, seen, caplog):
    await conn.create_persistent("orders", "g")
    node.faults.pause()
    with trio.move_on_after(1):
        async with run_listeners(GroupListener(conn, "orders", "g", seen), FanoutListener(conn, "orders", seen)):
            pytest.fail("it has started")
    node.faults.resume()
    assert trio.current_time() < 3
    assert "has not finished" not in caplog.text


async def test_a_listener_whose_store_hangs_at_the_start_gets_no_grace(conn, seen, monkeypatch):
    async def load(name):
        await trio.sleep_forever()

    store = MemoryCheckpoints()
    monkeypatch.setattr(store, "load", load)
    with trio.move_on_after(1):
        async with run_listeners(listen(conn, seen, checkpoints=store)):
            pytest.fail("it has started")
    assert trio.current_time() < 3


async def test_the_start_timeout_names_the_oldest_wait_of_a_listener(conn, seen, path, monkeypatch):
    async def hang(_):
        await trio.sleep_forever()

    store = SqliteCheckpoints(path, run_sync=run_inline)
    listener = listen(conn, seen, checkpoints=store, start=START)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.rebuild, hang)
        await trio.sleep(1)
        monkeypatch.setattr(store, "load", hang)
        with pytest.raises(OperationTimedOut, match=r"'people' waits for rebuild\(\): its function clear"):
            async with run_listeners(listener, start_timeout=5):
                pytest.fail("it has started")
        nursery.cancel_scope.cancel()


async def test_a_block_that_does_not_begin_publishes_nothing(conn, seen, tmp_path, monkeypatch):
    monkeypatch.setattr("trio_extreme.listeners.service.running.watch_and_publish", publish := AsyncMock())
    with pytest.raises(CheckpointError):
        async with run_listeners(listen(conn, seen, checkpoints=SqliteCheckpoints(tmp_path))):
            pytest.fail("it has started")
    assert publish.call_count == 0


async def test_the_blocks_own_error_is_the_context_of_the_listeners(conn):
    async def handle(event):
        await trio.sleep(1)
        raise KeyError

    await conn.append("orders", NewEvent("Placed"))
    with pytest.raises(KeyError) as raised:
        async with run_listeners(listen(conn, handle, "orders")):
            raise ValueError
    assert isinstance(raised.value.__context__, ValueError)


async def test_the_first_error_is_raised_and_a_later_one_is_logged(conn, caplog):
    def failing(error, seconds):
        async def handle(event):
            await trio.sleep(seconds)
            raise error

        return listen(conn, handle, "orders", name=error.__name__)

    await conn.append("orders", NewEvent("Placed"))
    with pytest.raises(KeyError):
        async with run_listeners(failing(KeyError, 1), failing(OSError, 2)) as listeners:
            await listeners.wait()
    assert warnings_in(caplog) == ["listener 'OSError' also failed with OSError"]


@pytest.mark.parametrize(("own", "raised"), [(ValueError, KeyError), (SystemExit, SystemExit)])
async def test_a_listeners_error_replaces_that_of_the_block_unless_that_is_an_exit(conn, own, raised):
    async def handle(event):
        await trio.sleep(1)
        raise KeyError

    await conn.append("orders", NewEvent("Placed"))
    with pytest.raises(raised):
        async with run_listeners(listen(conn, handle, "orders")):
            raise own


async def test_a_group_listener_may_come_before_a_listener(conn, seen):
    await conn.create_persistent("orders", "g")
    async with run_listeners(GroupListener(conn, "orders", "g", seen), listen(conn, seen)) as listeners:
        assert listeners.is_ready


@pytest.mark.parametrize(("name", "value"), [("grace", True), *(("start_timeout", each) for each in (True, 0, "5"))])
async def test_wrong_times_are_rejected(conn, seen, name, value):
    with pytest.raises(InvalidArgument, match=name):
        async with run_listeners(listen(conn, seen), **{name: value}):
            pass


async def test_the_private_names_of_a_subclass_do_not_disturb_the_block(conn, seen):
    class Feed(FanoutListener):
        _activities = _claim = _among = ()

    async with run_listeners(Feed(conn, "people", seen), listen(conn, Seen())) as service:
        await conn.append("people", new_events(1))
        await trio.sleep(2)
        assert (seen.checkpoints, service.is_ready) == ([0], True)
