"""The hooks of a handler's session run in the same order as those of a session that the application has opened."""

import pytest
import sqlalchemy
from sqlalchemy import NullPool, orm

from tests.checkpoints.orm import Seen, plain, sessions_of
from tests.support.driver_fixtures import PARK, settings, shop, start
from tests.support.drivers import ALCHEMY, each_driver
from trio_extreme import CheckpointError
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["settings", "shop", "start"]

pytestmark = pytest.mark.postgres
both_apis = each_driver(["asyncpg", "psycopg"])

COMMIT = ("before_commit", "after_commit", "after_transaction_end")
ROLLBACK = ("after_rollback", "after_transaction_end", "after_soft_rollback")
PARTITIONS = {"partitions": 2, "key": lambda event: event.number}


def store_with(driver, dsn, **hooks):
    """Return a store whose sessions have these hooks, which are not called for a flush or a savepoint."""

    class Own(orm.Session):
        pass

    for name, hook in hooks.items():

        def call(db, transaction=None, hook=hook):
            if transaction is None or transaction.parent is None:
                hook(db)

        sqlalchemy.event.listen(Own, name, call)
    return SqlAlchemyCheckpoints(sessions_of(driver, driver.engine(dsn, poolclass=NullPool), Own))


def recording(names):
    """Return hooks that add their names to a list in the session."""
    return {name: lambda db, name=name: db.info.get("calls", []).append(name) for name in names}


def queue_message(number, db):
    db.add(Seen(number=number))
    db.info.setdefault("queue", []).append(number)


def queue_and_commit(number, db):
    queue_message(number, db)
    db.commit()


def commit_and_go_on(number, db):
    queue_and_commit(number, db)
    db.get(Seen, number)


@each_driver(ALCHEMY)
@pytest.mark.parametrize(
    ("handle", "options"),
    [(queue_message, {}), (queue_message, PARTITIONS), (queue_and_commit, {"batch": 500}), (commit_and_go_on, {})],
    ids=["plain", "partitions", "batch", "two commits"],
)
def test_a_queue_is_sent_after_the_commit_and_before_it_is_cleared(*, driver, start, shop, dsn, handle, options):
    def send(db):
        sent.extend((number, number in shop.rows()) for number in db.info.get("queue", []))

    sent, ended = [], []
    store = store_with(
        driver, dsn, after_commit=send, after_transaction_end=lambda db: ended.extend(db.info.pop("queue", []))
    )
    shop.append(3)
    start(plain(driver, handle), store=store, **options).until(lambda: len(ended) == 3)
    assert sorted(sent) == [(0, True), (1, True), (2, True)]


@both_apis
@pytest.mark.parametrize("names", [{*COMMIT, *ROLLBACK}, {"before_commit", *ROLLBACK}], ids=["all", "no after_commit"])
def test_each_session_of_a_batch_that_fails_is_told_of_the_rollback(driver, start, shop, dsn, names):
    def handle(number, db):
        sessions.append(db.info.setdefault("calls", []))
        db.add(Seen(number=number))
        db.flush()
        if number == 2:
            raise KeyError

    sessions = []
    shop.append(3)
    store = store_with(driver, dsn, **recording(names))
    start(plain(driver, handle), store=store, batch=500, on_error=PARK).until_at(2)
    committed = [name for name in COMMIT if name in names]
    assert sessions[:3] == [["before_commit", *ROLLBACK]] * 2 + [list(ROLLBACK)]
    assert sessions.count(committed) == len(shop.rows()) == 2


@both_apis
def test_a_session_is_told_that_the_listeners_commit_has_failed(driver, start, shop, dsn):
    def handle(_, db):
        sessions.append(db.info.setdefault("calls", []))
        db.add(Seen(number=7))

    shop.query("ALTER TABLE seen ADD UNIQUE (number) DEFERRABLE INITIALLY DEFERRED")
    sessions = []
    shop.append(2)
    store = store_with(driver, dsn, **recording({*COMMIT, *ROLLBACK}))
    start(plain(driver, handle), store=store, on_error=PARK).until_at(1)
    assert sessions == [list(COMMIT), ["before_commit", *ROLLBACK]]


@both_apis
def test_a_rollback_hook_that_fails_does_not_hide_the_handlers_error(driver, start, shop, dsn, caplog):
    def handle(number, db):
        queue_message(number, db)
        if number == 1:
            db.info.clear()
            raise KeyError

    shop.append(2)
    store = store_with(driver, dsn, after_rollback=lambda db: db.info.get("queue") and 1 / 0)
    start(plain(driver, handle), store=store, batch=500, on_error=PARK).until_at(1)
    assert (shop.rows(), shop.parked()) == ([0], [1])
    assert "has failed after a rollback" in caplog.text


@both_apis
def test_the_transaction_ends_although_a_commit_hook_fails(driver, start, shop, dsn):
    ended = []
    shop.append(1)
    store = store_with(driver, dsn, after_commit=lambda _: 1 / 0, after_transaction_end=ended.append)
    error = start(plain(driver, queue_message), store=store).until_failed()
    assert (type(error.__cause__), len(ended), shop.rows()) == (ZeroDivisionError, 1, [0])


@both_apis
def test_a_second_commit_that_would_write_a_queue_twice_stops_the_listener(driver, start, shop, dsn):
    def write_queue(db):
        db.add_all([Seen(number=100 + number) for number in db.info.get("queue", [])])

    hooks = {"before_commit": write_queue, "after_commit": id, "after_transaction_end": lambda db: db.info.clear()}
    shop.append(1)
    error = start(plain(driver, commit_and_go_on), store=store_with(driver, dsn, **hooks), on_error=PARK).until_failed()
    assert isinstance(error, CheckpointError)
    assert "call db.flush() instead" in str(error)
    assert (shop.rows(), shop.parked()) == ([], [])
    start(plain(driver, queue_message), store=store_with(driver, dsn, **hooks)).until_at(0)
    assert shop.rows() == [0, 100]
