"""COMMIT follows the last deferred statements, and a first `execute` follows BEGIN, before any result is known."""

import signal
from collections import Counter
from contextlib import contextmanager, suppress

import psycopg
import pytest
import trio
from psycopg.adapt import Dumper
from psycopg.sql import SQL

from tests.support.bridge_apis import until
from tests.support.helpers import new_events
from tests.support.interruptions import Alarm, Signal, raising
from tests.support.own_stores import SETUP, in_shops, shop
from tests.support.postgres import query
from tests.support.postgres_relay import Cut, Relay, relaying
from tests.support.systems import needs_signals
from trio_extreme import STOP, CheckpointError, DeadLetter, Park, PostgresCheckpoints, Skip, blocking
from trio_extreme.bridge.calls import Call
from trio_extreme.checkpoints.drivers.psycopg.prepared_statements import PreparedStatements

__all__ = ["shop"]

WARM = 10
"""From this event on, a connection uses its own prepared statements, and COMMIT can follow any queue."""

PARK = Park("parked")
WAITING = "SELECT 1 FROM pg_locks WHERE NOT granted"
LOCK_CHECKPOINT = "SELECT FROM trio_extreme_checkpoints FOR UPDATE"
LATE_CHECK = f"""
    {SETUP};
    CREATE OR REPLACE FUNCTION late() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN RAISE EXCEPTION USING ERRCODE = NEW.note; END';
    DROP TRIGGER IF EXISTS late ON notes;
    CREATE CONSTRAINT TRIGGER late AFTER INSERT ON notes INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION late()
"""

in_each_api = in_shops(stores=["postgres"])
in_trio = in_shops(["trio"], ["postgres"])
in_main_thread = in_shops(["blocking"], ["postgres"])
has_begun_or_not = pytest.mark.parametrize("has_begun", [False, True])


def all_but(events, *missing):
    return [number for number in range(events) if number not in missing]


def quiet_store(shop, **options):
    """Return a store without heartbeats, which could make a statement take another way."""
    return shop.store(timeout=600, **options)


# --- COMMIT


@has_begun_or_not
@in_each_api
async def test_without_batch_each_event_has_its_own_transaction(shop, has_begun):
    async def handle(event, db):
        visible.append(len(shop.model.rows()))
        if has_begun:
            await shop.face.do(db.execute("SELECT 1"))
        db.defer(shop.insert, [event.number])
        db.defer("INSERT INTO notes SELECT txid_current()")

    visible = []
    await shop.handle_all(20, handle)
    assert (visible, len(set(shop.notes()))) == (list(range(20)), 20)


@has_begun_or_not
@pytest.mark.parametrize("failure", ["of the server", "of a dumper", "behind a cursor", "in a long queue"])
@in_trio
async def test_a_failed_deferred_statement_commits_nothing(shop, failure, has_begun):
    async def handle(event, db):
        if has_begun:
            await db.execute("SELECT 1")
        db.defer(shop.insert, [event.number])
        if event.number != WARM:
            return
        if failure == "behind a cursor":
            db.defer(SQL("SELECT 1"))
        db.defer(shop.insert, [object() if failure == "of a dumper" else 0])
        for _ in range(3000 if failure == "in a long queue" else 0):
            db.defer(shop.note, ["later"])

    await shop.handle_all(WARM + 2, handle, store=quiet_store(shop), on_error=PARK)
    assert (shop.model.rows(), shop.notes(), shop.parked()) == (all_but(WARM + 2, WARM), [], [WARM])


@in_trio
async def test_a_queue_whose_failure_was_caught_is_not_sent_again_with_commit(shop):
    class Flaky(Dumper):
        def dump(self, obj):
            if failures:
                raise failures.pop()
            return b"flaky"

    async def handle(event, db):
        if event.number == 0:
            await db.run(lambda connection: connection.adapters.register_dumper(range, Flaky))
        if event.number == WARM:
            db.defer(shop.note, [range(1)])
        with suppress(KeyError):
            await db.execute(shop.insert, [event.number])

    failures = [KeyError()]
    await shop.handle_all(WARM + 2, handle, store=quiet_store(shop), on_error=PARK)
    assert (shop.model.rows(), shop.notes(), shop.parked()) == (all_but(WARM + 2, WARM), [], [WARM])


@has_begun_or_not
@in_each_api
async def test_a_deferred_constraint_is_blamed_on_the_commit(shop, has_begun):
    async def handle(event, db):
        if has_begun:
            await shop.face.do(db.execute("SELECT 1"))
        db.defer(shop.insert, [event.number])
        if event.number == WARM:
            db.defer(shop.note, ["23503"])

    with pytest.raises(psycopg.errors.ForeignKeyViolation) as caught:
        await shop.run_to_end(WARM + 2, handle, store=quiet_store(shop, setup=LATE_CHECK))
    assert caught.value.__notes__ == [f"the commit of <Event people/{WARM} happened> has failed"]
    assert shop.model.rows() == list(range(WARM))


@pytest.mark.parametrize("options", [{}, {"batch": 5}, {"partitions": 2}], ids=str)
@in_shops(["aio"], ["postgres"])
async def test_a_deferred_constraint_makes_a_dead_letter(shop, options):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])
        if event.number == WARM + 2:
            db.defer(shop.note, ["23503"])

    await shop.handle_all(WARM + 3, handle, store=shop.store(setup=LATE_CHECK), on_error=DeadLetter(), **options)
    assert shop.model.rows() == list(range(WARM + 2))
    assert shop.model.query("SELECT error FROM trio_extreme_dead_letters") == [("ForeignKeyViolation",)]


@pytest.mark.parametrize("code", ["40001", "57014"], ids=["serialization failure", "timeout"])
@in_trio
async def test_a_transient_failure_of_the_commit_is_retried(shop, code):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])
        if codes:
            db.defer(shop.note, [codes.pop()])

    codes = [code]
    await shop.handle_all(2, handle, store=shop.store(setup=LATE_CHECK), on_error=Skip())
    assert shop.model.rows() == [0, 1]


@in_trio
async def test_any_other_failure_of_the_commit_stops_the_listener(shop):
    async def handle(event, db):
        db.defer(shop.note, ["XX000"])

    with pytest.raises(CheckpointError, match="failed: XX000"):
        await shop.run_to_end(1, handle, store=shop.store(setup=LATE_CHECK), on_error=Skip())
    assert shop.model.query("TABLE trio_extreme_checkpoints") == []


@in_each_api
async def test_cancelling_a_slow_deferred_statement_cancels_its_commit(shop):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])
        db.defer("SELECT pg_advisory_xact_lock(1)")

    shop.append(1)
    with psycopg.connect(shop.model.dsn) as gate:
        gate.execute("SELECT pg_advisory_xact_lock(1)")
        async with shop.running(shop.handlers(handle)):
            await until(shop.face, lambda: query(shop.model.dsn, WAITING))
        assert query(shop.model.dsn, WAITING) == []
    assert shop.model.rows() == []


@pytest.mark.parametrize("partitions", [None, 1])
@in_shops(["aio"], ["postgres"])
async def test_a_commit_that_takes_effect_long_after_a_cut_is_not_repeated(shop, partitions):
    async def handle(event, db):
        calls[event.number] += 1
        db.defer(shop.note, [str(event.number)])
        if event.number == 1 and calls[1] == 1:
            # The server sends the first of these rows before it sleeps, and does not notice the cut meanwhile.
            db.defer("SELECT set_config('client_connection_check_interval', '0', true), repeat('x', 9000)")
            db.defer("SELECT pg_sleep(2.5)")
            relay.cut_after(0, Cut.BEFORE_ANSWER)

    calls = Counter()
    with relaying(f"{shop.model.dsn}?sslmode=disable", Relay(b"INSERT INTO notes")) as relay:
        store = PostgresCheckpoints(relay.dsn, setup=SETUP, timeout=600)
        await shop.handle_all(3, handle, store=store, partitions=partitions, on_error=Skip())
    assert (relay.planned_cut, shop.notes()) == (None, ["0", "1", "2"])


@in_trio
async def test_a_server_side_cursor_ends_with_such_a_commit(shop):
    async def handle(event, db):
        if event.number == 0:
            cursors.append(await db.run(lambda connection: connection.cursor("numbers").execute("SELECT 1")))
            # After a long queue, the connection's prepared statements are known again.
            for _ in range(300):
                db.defer("SELECT 1")
            await db.execute("SELECT 1")
        else:
            await db.run(lambda _: cursors.pop().close())
        db.defer(shop.insert, [event.number])

    cursors = []
    await shop.handle_all(2, handle, store=quiet_store(shop), on_error=Skip())
    assert shop.model.rows() == [0, 1]


@in_trio
async def test_psycopg_drops_its_prepared_statements_before_the_next_transaction(shop):
    def drop(connection):
        connection.execute("SELECT 1", prepare=True)
        with connection.pipeline():
            connection.execute("DROP TABLE IF EXISTS missing")

    async def handle(event, db):
        await db.execute(shop.insert, [event.number])
        if event.number == 0:
            await db.run(drop)
            db.defer("SELECT 1")
        else:
            await db.run(lambda connection: [connection.execute("SELECT 2", prepare=True) for _ in range(2)])

    await shop.handle_all(2, handle, store=quiet_store(shop), on_error=Skip())
    assert shop.model.rows() == [0, 1]


# --- a first `execute`

COUNTS = [
    ("INSERT INTO notes VALUES ('100%')", (), 1),
    ("INSERT INTO notes SELECT %(note)s FROM generate_series(1, 3) RETURNING 1", {"note": "named"}, 3),
    ("UPDATE notes SET note = %s", ["all"], 4),
    ("DELETE FROM notes WHERE note = %s", ("none",), 0),
    ("SELECT generate_series(1, %s)", [5000], 5000),
    ("SELECT length(%s)", ["x" * 5_000_000], 1),
    ("SELECT %s", range(1), 1),
    (SQL("TABLE notes"), (), 4),
    ("SET LOCAL work_mem = 64", (), -1),
]


@pytest.mark.parametrize("deferred", [0, 2])
@in_each_api
async def test_a_first_execute_returns_its_number_of_rows(shop, deferred):
    async def handle(event, db):
        for _ in range(deferred):
            db.defer("SELECT generate_series(1, 7)")
        counts.append(await shop.face.do(db.execute(*COUNTS[event.number][:2])))

    counts = []
    await shop.handle_all(len(COUNTS), handle)
    assert counts == [count for _, _, count in COUNTS]


@pytest.mark.parametrize("deferred", [0, 1])
@in_each_api
async def test_the_error_of_a_first_execute_is_its_own(shop, deferred):
    async def handle(event, db):
        for _ in range(deferred):
            db.defer(shop.note, [str(event.number)])
        if event.number == 0:
            with pytest.raises(psycopg.ProgrammingError) as caught:
                await shop.face.do(db.execute(shop.insert, [object()]))
            assert not hasattr(caught.value, "__notes__")
        await shop.face.do(db.execute(shop.insert, [0]))

    with pytest.raises(psycopg.errors.UniqueViolation) as caught:
        await shop.run_to_end(2, handle)
    assert not hasattr(caught.value, "__notes__")
    assert (shop.model.rows(), shop.notes()) == ([0], ["0"] * deferred)


@in_each_api
async def test_a_first_execute_does_not_run_after_a_lost_race(shop):
    async def handle(event, db):
        if event.number == 1:
            query(shop.model.dsn, "UPDATE trio_extreme_checkpoints SET checkpoint = '1@people'")
        with suppress(CheckpointError):
            await shop.face.do(db.execute("INSERT INTO seen SELECT nextval('numbers')"))

    store = shop.store(setup=f"{SETUP}; CREATE SEQUENCE IF NOT EXISTS numbers")
    await shop.handle_all(3, handle, store=store, standby=True)
    assert shop.model.rows() == [1, 2]


@in_each_api
async def test_a_handler_can_continue_after_it_has_given_up_waiting_for_the_checkpoint(shop):
    async def handle(event, db):
        if event.number == 1:
            with psycopg.connect(shop.model.dsn) as rival:
                rival.execute(LOCK_CHECKPOINT)
                with pytest.raises((TimeoutError, trio.TooSlowError)):
                    async with shop.face.fail_after(0.2):
                        await shop.face.do(db.execute(shop.note, ["given up"]))
        await shop.face.do(db.execute(shop.insert, [event.number]))

    status = await shop.handle_all(2, handle, store=quiet_store(shop))
    assert (shop.model.rows(), shop.notes(), status.errors) == ([0, 1], [], 0)


@pytest.mark.parametrize("method", ["execute", "fetchall"])
@in_shops(["aio", "blocking"], ["postgres"])
async def test_a_first_statement_needs_no_change_of_threads(shop, method, monkeypatch):
    def count_call(call):
        if call.current() is handlers[-1]:
            calls.append(call)
        start(call)

    async def handle(event, db):
        if event.number >= WARM:
            handlers.append(shop.face.caller())
        await shop.face.do(getattr(db, method)("SELECT 1"))
        handlers.append(None)

    calls = []
    handlers = [None]
    start = Call.start
    monkeypatch.setattr(Call, "start", count_call)
    # On a busy machine, an answer could look slow.
    monkeypatch.setattr("trio_extreme.bridge.on_threads._POLL_TIME", 10_000)
    await shop.handle_all(WARM + 5, handle, store=quiet_store(shop))
    assert calls == []


@in_main_thread
async def test_a_checkpoint_that_the_encoding_lacks_is_not_the_fault_of_the_event(shop):
    def handle(event, db):
        db.execute(shop.insert, [0])

    store = PostgresCheckpoints(f"{shop.model.dsn}?client_encoding=LATIN1", setup=SETUP)
    with blocking.open_connection(shop.settings) as conn:
        conn.append("☃", new_events(1))
        with pytest.raises(CheckpointError, match="can't encode"):
            blocking.Listener(conn, "☃", handle, checkpoints=store, name="snow", on_error=PARK).run()
    assert shop.parked() == []


# --- signals in the main thread


@contextmanager
def alarm_in(seconds):
    previous = signal.signal(signal.SIGALRM, raising(Alarm))
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)


@needs_signals
@in_main_thread
async def test_an_alarm_during_the_wait_for_the_checkpoint_is_the_error_of_the_handler(shop):
    async def handle(event, db):
        if event.number == 1:
            with psycopg.connect(shop.model.dsn) as rival:
                rival.execute(LOCK_CHECKPOINT)
                with alarm_in(0.2):
                    db.execute(shop.note, ["interrupted"])
        db.execute(shop.insert, [event.number])
        return STOP if event.number == 3 else None

    await shop.run_to_end(4, handle, store=quiet_store(shop), on_error=PARK)
    assert (shop.model.rows(), shop.notes(), shop.parked()) == ([0, 2], [], [1])


@in_main_thread
async def test_an_alarm_leaves_no_name_without_a_prepared_statement(shop, monkeypatch):
    def add_and_raise(prepared, shape):
        name = add(prepared, shape)
        if b"seen" in shape[0] and alarms:
            raise alarms.pop()
        return name

    async def handle(event, db):
        try:
            db.execute(shop.insert, [event.number])
        except Alarm:
            db.execute(shop.insert, [event.number])

    alarms = [Alarm()]
    add = PreparedStatements.add
    monkeypatch.setattr(PreparedStatements, "add", add_and_raise)
    await shop.handle_all(2 * WARM, handle, store=quiet_store(shop), on_error=Skip())
    assert (alarms, shop.model.rows()) == ([], list(range(2 * WARM)))


def note_under_alarm(shop, db, event, alarms, step):
    """Write the event's note, and catch the alarm that interrupts it at this step."""
    alarms[event.number] = Signal(step, raising(Alarm))
    with suppress(Alarm), alarms[event.number]:
        db.execute(shop.note, [str(event.number)])


def is_past_last_step(alarms):
    # The number of steps varies, as when a statement is prepared, so one miss is not the end.
    return not any(alarm.has_come for alarm in list(alarms.values())[-3:])


@pytest.mark.filterwarnings("ignore:coroutine .* never awaited")
@pytest.mark.parametrize("stride", [pytest.param(23, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.long)])
@in_main_thread
async def test_each_event_is_applied_once_after_an_alarm_at_each_step(shop, stride, monkeypatch):
    async def handle(event, db):
        # The events in between begin a new session, if an alarm has cut the connection.
        if event.number % 2 and event.number not in alarms:
            step = sum(alarm.has_come for alarm in alarms.values()) * stride + 1
            note_under_alarm(shop, db, event, alarms, step)
            if is_past_last_step(alarms):
                return STOP
        db.execute(shop.insert, [event.number])
        return None

    alarms = {}
    monkeypatch.setattr("trio_extreme.listeners.runners.main_loop.DATABASE_DELAY", 0.01)
    await shop.run_to_end(3000 // stride, handle, store=quiet_store(shop), on_error=Skip())
    assert len(alarms) * stride > 80
    assert shop.model.rows() == list(range(max(alarms)))
    assert max(Counter(shop.notes()).values()) == 1


@pytest.mark.filterwarnings("ignore:coroutine .* never awaited")
@pytest.mark.slow
@in_main_thread
async def test_no_event_is_skipped_after_an_alarm_at_each_step_of_a_later_statement(shop, monkeypatch):
    async def handle(event, db):
        # Only the first statement can share the pipeline of BEGIN. The next one always needs a cursor.
        db.execute("SELECT 1")
        if event.number not in alarms:
            note_under_alarm(shop, db, event, alarms, event.number + 1)
            if is_past_last_step(alarms):
                return STOP
        db.execute(shop.insert, [event.number])
        return None

    alarms = {}
    monkeypatch.setattr("trio_extreme.listeners.runners.main_loop.DATABASE_DELAY", 0.01)
    # On a busy machine, an answer could look slow, and the statement would take other steps.
    monkeypatch.setattr("trio_extreme.bridge.on_threads._POLL_TIME", 10_000)
    await shop.run_to_end(300, handle, store=quiet_store(shop), on_error=Skip())
    assert len(alarms) > 40
    assert shop.model.rows() == list(range(max(alarms)))
    assert max(Counter(shop.notes()).values()) == 1
