"""What happens at and after the commit, in every store: deferred constraints, and functions that run afterwards."""

import logging
import smtplib
import threading
from functools import partial
from math import inf

import pytest

from tests.support.commit_hooks import after_commit, publishing
from tests.support.driver_fixtures import LOCKS, PARK, settings, shop, start
from tests.support.drivers import DRIVERS, LENDING, each_driver, inserting
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.read_models import AlchemyModel, PostgresModel, SqliteModel
from trio_extreme import CheckpointError, Handlers, Retry, SqliteCheckpoints

__all__ = ["settings", "shop", "start"]

pytestmark = pytest.mark.postgres

KNOWN = "CREATE TABLE known (number INTEGER PRIMARY KEY)", "INSERT INTO known VALUES (0), (1), (3), (4)"
SEEN = "CREATE TABLE seen (number INTEGER REFERENCES known DEFERRABLE INITIALLY DEFERRED)"
TRIGGER = """
    CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE EXCEPTION ''no''; END';
    CREATE CONSTRAINT TRIGGER late AFTER INSERT ON seen INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.number = 2) EXECUTE FUNCTION reject()
"""


def defer(query):
    for sql in ("DROP TABLE IF EXISTS seen", *KNOWN, SEEN):
        query(sql)


@each_driver()
@pytest.mark.parametrize("batch", [None, 500])
@pytest.mark.parametrize("check", ["foreign key", "trigger"])
def test_a_deferred_constraint_is_the_fault_of_its_own_event(driver, start, shop, batch, check):
    async def handle(event, db):
        calls.append(event.number)
        await inserting(driver)(event, db)

    defer(shop.query) if check == "foreign key" else shop.query(TRIGGER)
    shop.append(5)
    calls = []
    start(handle, on_error=PARK, batch=batch).until_at(4)
    assert (shop.rows(), shop.parked()) == ([0, 1, 3, 4], [2])
    assert len(calls) <= (5 if batch is None else 10)


@each_driver(["own-blocking", "django"])
def test_without_a_policy_the_error_names_the_event(driver, start, shop):
    defer(shop.query)
    shop.append(5)
    error = start(batch=500).until_failed()
    assert "IntegrityError" in [kind.__name__ for kind in type(error).__mro__]
    assert error.__notes__ == ["the commit of <Event people/2 happened> has failed"]
    assert shop.rows() == [0, 1]


@each_driver(["own-blocking", "django"])
def test_a_constraint_that_a_rebuild_violates_changes_nothing(driver, start, shop):
    async def clear(db):
        await driver.execute(db, "DELETE FROM known")

    defer(shop.query)
    shop.append(2)
    (replica := start()).until_at(1)
    with pytest.raises(CheckpointError, match="foreign key"):
        replica.call("rebuild", driver.face.function(clear))
    assert shop.rows() == [0, 1]


@pytest.mark.parametrize("kind", ["sqlite", "postgres", "of the guide"])
@pytest.mark.parametrize("gets_lists", [False, True])
async def test_the_stores_for_trio_do_the_same(conn, dsn, path, autojump_clock, kind, gets_lists):  # noqa: PLR0917 - fixtures
    # The clock must not jump while the listener waits for a real database.
    autojump_clock.rate, autojump_clock.autojump_threshold = 1, inf
    if kind == "sqlite":
        model, store = SqliteModel(path), SqliteCheckpoints(path, configure="PRAGMA foreign_keys = ON")
    else:
        model = PostgresModel(dsn) if kind == "postgres" else AlchemyModel(dsn.replace("://", "+psycopg://"))
        store = model.store()
    defer(model.query)
    handlers = Handlers()
    handlers.otherwise(model.insert)
    await conn.append("people", new_events(5))
    policy = Retry(1, backoff=0, then=PARK)
    async with running(
        listener := listen(conn, model.insert if gets_lists else handlers, checkpoints=store, batch=9, on_error=policy)
    ):
        await listener.reached(4)
    assert (model.rows(), [event.number async for event in conn.read_stream("parked")]) == ([0, 1, 3, 4], [2])


# --- after the commit


def calling(driver, function):
    """Return a handler that inserts its event, and calls `function(number)` after the commit."""

    async def handle(event, db):
        await inserting(driver)(event, db)
        after_commit(driver, db, partial(function, event.number))

    return handle


@each_driver(LENDING)
@pytest.mark.parametrize("batch", [None, 500])
def test_a_hook_runs_once_and_only_after_the_real_commit(driver, start, shop, batch):
    async def handle(event, db):
        await calling(driver, lambda number: found.append((number, number in shop.rows())))(event, db)
        if driver is not DRIVERS["django"]:
            await driver.face.do(db.commit())
        if event.number == 3:
            raise KeyError

    found = []
    defer(shop.query)
    shop.append(5)
    start(handle, batch=batch, on_error=PARK).until_at(4)
    assert found == [(0, True), (1, True), (4, True)]


@each_driver(LENDING)
def test_without_batch_a_hook_runs_before_the_next_event(driver, start, shop):
    async def handle(event, db):
        steps.append(f"handle {event.number}")
        await inserting(driver)(event, db)
        after_commit(driver, db, partial(steps.append, f"hook {event.number}"))

    steps = []
    shop.append(2)
    start(handle).until_at(1)
    assert steps == ["handle 0", "hook 0", "handle 1", "hook 1"]


@each_driver(LENDING)
@pytest.mark.parametrize("partitions", [None, 1])
def test_a_hook_that_raises_ends_the_listener_after_the_other_events_hooks(driver, start, shop, partitions, caplog):
    def send(number):
        if number == 10:
            raise smtplib.SMTPRecipientsRefused({"nobody@example.com": (550, b"no such user")})
        sent.append(number)

    sent, options = [], {"batch": 500, "on_error": PARK, "partitions": partitions}
    shop.append(40)
    replica = start(calling(driver, send), **options)
    error = replica.until_failed()
    assert isinstance(error, CheckpointError)
    assert isinstance(error.__cause__, smtplib.SMTPRecipientsRefused)
    assert "nobody@" not in str(error) + caplog.text
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
    assert sorted([*sent, 10]) == shop.rows() == list(range(replica.status.place + 1))
    start(calling(driver, send), **options).until_at(39)
    assert sorted([*sent, 10]) == shop.rows() == list(range(40))
    assert shop.parked() == []


@each_driver(LENDING)
@pytest.mark.parametrize("options", [{}, {"batch": 3}, {"partitions": 1}], ids=str)
def test_with_retry_a_short_outage_of_a_hook_is_only_logged(driver, start, shop, options, caplog):
    sent, errors = [], dict.fromkeys([0, 2, 10, 12], ConnectionError)
    shop.append(20)
    replica = start(publishing(driver, errors, sent), on_error=Retry(3), **options)
    replica.until_at(19)
    assert (shop.rows(), sent) == (list(range(20)), list(range(0, 20, 2)))
    assert isinstance(replica.status.last_error.__cause__, ConnectionError)
    assert "raised ConnectionError" in caplog.records[0].getMessage()
    assert (caplog.records[0].levelno, "card 4111" in caplog.text) == (logging.ERROR, False)


@each_driver(["django", "asyncpg"])
@pytest.mark.parametrize(
    ("times", "errors", "last"),
    [
        (3, dict.fromkeys(range(2, 20), TimeoutError), 6),
        (1, dict.fromkeys(range(2, 20), TimeoutError), 4),
        (None, dict.fromkeys(range(2, 20), TimeoutError), 6),
        (3, {2: TimeoutError, 4: KeyError}, 4),
    ],
)
def test_a_long_outage_or_another_error_of_a_hook_ends_the_listener(driver, start, shop, *, times, errors, last):
    shop.append(20)
    replica = start(publishing(driver, errors, []), on_error=Retry(times, then=times and PARK))
    assert isinstance(replica.until_failed().__cause__, errors[last])
    assert (shop.rows(), replica.status.place, shop.parked()) == (list(range(last + 1)), last, [])


@each_driver(["django"])
def test_a_patch_raises_the_error_of_its_hook(driver, start, shop):
    shop.append(1)
    (replica := start(on_error=Retry(3))).until_at(0)
    with pytest.raises(CheckpointError, match="raised OSError"):
        replica.call("patch", driver.face.function(publishing(driver, {0: OSError}, [])))


@each_driver(["django", "psycopg"])
def test_a_slow_hook_keeps_the_lock(driver, start, shop, caplog):
    def send(_):
        locks.append(shop.query(LOCKS))
        threading.Event().wait(2.5)
        locks.append(shop.query(LOCKS))

    locks = []
    shop.append(1)
    start(calling(driver, send), timeout=1.5).until_at(0)
    assert (len(locks[0]), locks[1], caplog.text) == (1, locks[0], "")


@each_driver(LENDING)
def test_cancelling_during_the_commit_loses_no_hook(driver, start, shop):
    shop.query(
        TRIGGER.replace("RAISE EXCEPTION ''no''", "PERFORM pg_sleep(9); EXCEPTION WHEN query_canceled THEN RETURN NULL")
    )
    sent = []
    shop.append(3)
    replica = start(calling(driver, sent.append))
    replica.until(lambda: shop.query("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))
    shop.query("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
    replica.stop()
    assert sent == shop.rows() == [0, 1, 2]
