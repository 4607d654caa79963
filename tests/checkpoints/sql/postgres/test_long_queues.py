"""Long queues of deferred statements are sent without psycopg's cursors, and give the same results as with them."""

import time
import tracemalloc
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from datetime import date
from decimal import Decimal
from random import Random
from types import SimpleNamespace
from uuid import UUID

import psycopg
import pytest
import trio
from psycopg.adapt import Dumper
from psycopg.sql import SQL, Literal
from psycopg.types.json import Jsonb

from tests.checkpoints.deferring import OwnCursor, log_failure
from tests.support.own_stores import in_shops, shop
from tests.support.postgres import query
from trio_extreme import PostgresCheckpoints, Skip

__all__ = ["shop"]

pytestmark = pytest.mark.postgres

in_postgres = in_shops(["trio"], ["postgres"])

LONG = 300
SETUP = "CREATE TABLE IF NOT EXISTS notes (id serial, note text)"
NOTE = "INSERT INTO notes (note) VALUES (%s)"
COUNT = "SELECT count(*) FROM notes"
OWN_STATEMENTS = "FROM pg_prepared_statements WHERE starts_with(name, '_trio_extreme_')"


class Undo(Exception):
    """Rolls a transaction back."""


@pytest.fixture
async def begin(dsn):
    """A function that opens a transaction, which is rolled back. All share one session."""

    @asynccontextmanager
    async def begin():
        with trio.fail_after(120), suppress(Undo):
            async with store.transaction("people", None, "0@people") as db:
                yield db
                raise Undo

    store = PostgresCheckpoints(dsn, setup=SETUP)
    async with store.hold("people"):
        yield begin


def defer_notes(db, count=LONG):
    for number in range(count):
        db.defer(NOTE, [str(number)])


async def count_runs_without_cursor(db):
    ((runs,),) = await db.fetchall(f"SELECT sum(generic_plans + custom_plans) {OWN_STATEMENTS}")
    return runs or 0


VALUES = [None, True, 1, 2**20, 2**70, 0.5, "", "ü%s'", b"\0\xff", Decimal("1.50"), date(2020, 2, 29), UUID(int=7)]
VALUES += [[], [1, None], ["a"], Jsonb({"a": [1]}), "x" * 20_000]

UNUSUAL = [
    (NOTE.encode(), ["bytes"]),
    (SQL("INSERT INTO notes (note) VALUES ({})").format(Literal("composed")), ()),
    ("INSERT INTO notes (note) VALUES ('a'); INSERT INTO notes (note) VALUES ('b')", ()),
    ("INSERT INTO notes (note) VALUES (%(missing)s)", defaultdict(int, other=1)),
    ("SELECT 1", {"unused": 1}),
    ("SAVEPOINT here; ROLLBACK TO here", ()),
    ("ALTER TABLE notes ALTER note TYPE varchar", ()),
]
WRONG = [
    ("SELECT 1 / %s", [0]),
    ("SELECT %s::int", ["text"]),
    ("SELECT FROM missing", ()),
    ("SELECT %s, 'no parameters'", ()),
    ("SELECT %s, %s", [1]),
    ("SELECT 'too many'", [1]),
    ("SELECT %d", [1]),
    ("SELECT %s, 5 % 2", [1]),
    ("SELECT %s, %(a)s", {"a": 1}),
    ("SELECT %(a)t, %(a)b", {"a": 1}),
    ("SELECT %(a)s", {"b": 1}),
    ("SELECT %(b)s", [1]),
    ("SELECT %s, 'mapping'", {"a": 1}),
    ("SELECT %s, 'text'", "a"),
    ("SELECT %s, 'no dumper'", [{"a": 1}]),
    ("SELECT %s, 'NUL'", ["\0"]),
    ("SELECT '\ud800'", ()),
]


def draw_usual(random):
    first, second = random.choices(VALUES, k=2)
    insert = "INSERT INTO notes (note) VALUES "
    return random.choice(
        [
            (insert + "(%s::text)", [first]),
            (insert + "(concat(%t::text, '%%', %b))", (first, random.randrange(2**16))),
            (insert + "(concat(%(b)s::text, %(a)s::text, %(b)s::text))", {"a": first, "b": second, "unused": 1}),
            (insert + "('100%% ü') RETURNING id", random.choice([(), {}, None])),
            ("-- the last\nUPDATE notes SET note = md5(note) WHERE id = (SELECT max(id) FROM notes);", ()),
            ("SELECT 1 / %s", [1]),
        ]
    )


def draw_queues(seed):
    """Return three queues. Every other seed has a fault, so that 34 seeds have each of them."""
    random = Random(seed)
    queues = [[("SELECT 1 / %s", [1])] * LONG, [], []]
    for queue in queues[1:]:
        for _ in range(random.randrange(11, 40)):
            queue.extend([draw_usual(random)] * random.choice([1, 1, 1, 7]))
    odd = [WRONG[seed // 2 % len(WRONG)] if seed % 2 else UNUSUAL[seed // 2 % len(UNUSUAL)]]
    if random.random() < 0.3:
        odd.append(random.choice(UNUSUAL + WRONG))
    queue = random.choice(queues[1:])
    place = 0
    for statement in odd:
        place = random.choice([place, len(queue), random.randint(place, len(queue))])
        queue.insert(place, statement)
        place += 1
    return queues


async def outcome_of(begin, queues, cursor_factory):
    outcome = []
    async with begin() as db:
        await db.run(setattr, "cursor_factory", cursor_factory)
        for queue in queues:
            for sql, parameters in queue:
                db.defer(sql, parameters)
            try:
                outcome.append(await db.fetchall("SELECT note FROM notes ORDER BY id"))
            except (psycopg.Error, TypeError, UnicodeError) as error:
                outcome.append((type(error), str(error), error.__notes__))
                break
            if queue is queues[0]:
                assert bool(await count_runs_without_cursor(db)) == (cursor_factory is psycopg.Cursor)
    return outcome


@pytest.mark.parametrize("seeds", [range(34), pytest.param(range(34, 340), marks=pytest.mark.long)])
async def test_random_queues_give_the_same_rows_errors_and_blame_as_with_cursors(begin, seeds):
    for seed in seeds:
        queues = draw_queues(seed)
        assert await outcome_of(begin, queues, psycopg.Cursor) == await outcome_of(begin, queues, OwnCursor), seed


@in_shops(stores=["postgres"])
async def test_the_batches_of_a_rebuild_need_no_cursors(shop, caplog):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])
        if event.number == 599:
            runs.extend(await shop.face.do(db.fetchall(f"SELECT generic_plans + custom_plans {OWN_STATEMENTS}")))

    runs = []
    await shop.handle_all(600, handle, batch=100)
    assert shop.model.rows() == list(range(600))
    assert runs[0][0] >= 300
    assert "need cursors" not in caplog.text


@in_postgres
async def test_the_log_has_the_one_line_that_has_failed(shop, caplog):
    async def handle(event, db):
        for number in range(LONG):
            db.defer(shop.insert, [number])
        db.defer(shop.insert, [0])
        db.defer(shop.insert, [LONG])

    assert await log_failure(shop, caplog, handle) == [("handle", "db.defer(shop.insert, [0])")]


DROP = "DROP TABLE IF EXISTS missing"


def drop_in_pipeline(connection):
    with connection.pipeline():
        connection.execute(DROP)


async def defer_drops(db, count):
    for _ in range(count):
        db.defer(DROP)
    await db.execute("SELECT 1")


async def drop_behind_a_queue(db):
    db.defer("SELECT 1")
    db.defer("SELECT 2")
    await db.execute(DROP)


DROPS = {
    "execute": lambda db: db.execute(DROP),
    "execute behind a queue": drop_behind_a_queue,
    "executemany": lambda db: db.executemany(DROP, [()]),
    "one defer": lambda db: defer_drops(db, 1),
    "two defers": lambda db: defer_drops(db, 2),
    "run": lambda db: db.run(psycopg.Connection.execute, DROP),
    "pipeline": lambda db: db.run(drop_in_pipeline),
}


@pytest.mark.parametrize("count", [8, 20, LONG])
async def test_statements_work_after_psycopg_has_dropped_the_prepared_ones(begin, count):
    for name, drop in DROPS.items():
        async with begin() as db:
            defer_notes(db)
            assert await count_runs_without_cursor(db)
            await drop(db)
            defer_notes(db, count)
            assert await db.fetchall(COUNT) == [(LONG + count,)], name


async def test_executemany_works_after_a_drop_in_a_pipeline(begin):
    async with begin() as db:
        defer_notes(db)
        await db.run(drop_in_pipeline)
        assert [await db.executemany(NOTE, [["a"], ["b"]]) for _ in range(2)] == [2, 2]


async def test_a_prepared_statement_does_not_outlive_its_table(begin):
    async with begin() as db:
        defer_notes(db)
        await db.execute("DROP TABLE notes; CREATE TABLE notes (note int)")
        defer_notes(db)
        assert await db.fetchall("SELECT sum(note) FROM notes") == [(sum(range(LONG)),)]


async def test_a_queue_can_begin_by_recovering_from_a_failure(begin):
    async with begin() as db:
        db.defer("SAVEPOINT here")
        with pytest.raises(psycopg.errors.DivisionByZero):
            await db.execute("SELECT 1 / 0")
        db.defer("ROLLBACK TO here")
        defer_notes(db)
        assert await db.fetchall(COUNT) == [(LONG,)]


@pytest.mark.parametrize(
    ("setting", "value", "prepared"),
    [("prepared_max", 3, 3), ("prepared_max", 0, 0), ("prepare_threshold", None, 0), ("prepare_threshold", 10, 0)],
)
async def test_the_settings_of_the_connection_limit_prepared_statements(begin, setting, value, prepared):
    async with begin() as db:
        await db.run(setattr, setting, value)
        for number in range(LONG):
            db.defer(f"{NOTE} -- {number // 10}", ["note"])
        assert await db.fetchall(f"SELECT ({COUNT}), count(*) {OWN_STATEMENTS}") == [(LONG, prepared)]


async def test_a_handler_that_always_calls_executemany_rarely_asks_for_the_prepared_statements(begin):
    async with begin() as db:
        for _ in range(50):
            defer_notes(db, 12)
            await db.executemany(NOTE, [["many"]])
        sql = "SELECT generic_plans + custom_plans FROM pg_prepared_statements WHERE statement ~ '^SELECT name FROM'"
        ((questions,),) = await db.fetchall(sql)
        assert questions <= 3


@pytest.mark.parametrize("is_in_text", [False, True])
async def test_sending_needs_little_memory_even_if_the_results_are_large(begin, is_in_text):
    value = "x" * 100_000
    async with begin() as db:
        for number in range(LONG):
            db.defer(*([f"SELECT {number}, '{value}'"] if is_in_text else ["SELECT %s", [value]]))
        tracemalloc.start()
        try:
            await db.execute("SELECT 1")
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < LONG * len(value) / 10


class Secret:
    pass


async def test_the_server_gets_statements_while_a_slow_dumper_converts_later_ones(begin, dsn):
    class SlowDumper(Dumper):
        def dump(self, _):
            if not seen:
                time.sleep(0.06)  # Time ends a part, not its size.
                seen.extend(query(dsn, "SELECT 1 FROM pg_stat_activity WHERE query ~ '^INSERT INTO notes'"))
            return b"sealed"

    seen = []
    async with begin() as db:
        await db.run(lambda connection: connection.adapters.register_dumper(Secret, SlowDumper))
        for _ in range(LONG):
            db.defer(NOTE, [Secret()])
        assert await count_runs_without_cursor(db)
    assert seen


@pytest.mark.parametrize("fault", ["pg_terminate_backend(pg_backend_pid())", "pg_sleep(100)"])
@in_shops(["aio"], ["postgres"])
async def test_a_queue_that_is_cut_or_cancelled_halfway_is_applied_once(shop, fault):
    async def handle(event, db):
        calls.append(event)
        for number in range(LONG):
            db.defer(shop.insert, [number])
            if number == 100 and len(calls) == 1:
                db.defer(f"SELECT {fault}")
        if "sleep" in fault and len(calls) == 1:
            with suppress(TimeoutError):
                async with shop.face.fail_after(1):
                    await db.execute("SELECT 1")

    calls = []
    await shop.handle_all(1, handle, on_error=Skip())
    assert (shop.model.rows(), len(calls)) == (list(range(LONG)), 2)


class WithoutTypes:
    """A `Transformer` that lacks the attribute `types`."""

    def __init__(self, connection, original=psycopg.adapt.Transformer):
        self.dump_sequence = original(connection).dump_sequence


def keep_prepared_statements(monkeypatch):
    monkeypatch.setattr("psycopg._preparing.PrepareManager.clear", lambda _: False)


def skip_empty_executemany(monkeypatch):
    original = psycopg.Cursor.executemany
    monkeypatch.setattr(psycopg.Cursor, "executemany", lambda cursor, sql, rows: rows and original(cursor, sql, rows))


def break_pipeline(monkeypatch):
    monkeypatch.setattr("trio_extreme.checkpoints.sql.postgres.long_queues.ExecStatus", ExecStatusWithoutSync)


class ExecStatusWithoutSync:
    FATAL_ERROR = psycopg.pq.ExecStatus.FATAL_ERROR


CHANGES = {
    "no Transformer": lambda monkeypatch: monkeypatch.setattr(psycopg, "adapt", None),
    "no types": lambda monkeypatch: monkeypatch.setattr(psycopg, "adapt", SimpleNamespace(Transformer=WithoutTypes)),
    "no error_from_result": lambda monkeypatch: monkeypatch.delattr(psycopg.errors, "error_from_result"),
    "a commit inside a block": lambda monkeypatch: monkeypatch.setattr(
        psycopg.Connection, "commit", lambda connection: connection.execute("COMMIT")
    ),
    "no DEALLOCATE ALL": keep_prepared_statements,
    "a late DEALLOCATE ALL": skip_empty_executemany,
    "a pipeline that cannot be ended": break_pipeline,
}


@pytest.mark.parametrize("change", CHANGES)
@in_postgres
async def test_a_changed_psycopg_gets_one_warning_and_cursors(shop, change, monkeypatch, caplog):
    async def handle(event, db):
        db.defer(shop.insert, [event.number])

    CHANGES[change](monkeypatch)
    await shop.handle_all(LONG, handle, batch=500, on_error=Skip(), partitions=2)
    assert shop.model.rows() == list(range(LONG))
    assert caplog.text.count("deferred statements need cursors") == 1


@in_postgres
async def test_the_test_at_login_does_not_make_psycopg_drop_what_configure_prepares(shop):
    async def handle(event, db):
        db.defer("EXECUTE note")

    configure = f"{DROP}; PREPARE note AS INSERT INTO notes (note) VALUES ('kept')"  # noqa: S608 - ours
    await shop.handle_all(1, handle, store=shop.store(configure=configure), on_error=Skip())
    assert shop.notes() == ["kept"]
