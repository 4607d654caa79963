"""An `after_commit` hook opens another session on `session.bind`, which is the listener's connection."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.orm import Session, sessionmaker

from tests.support.bridge_apis import PATIENCE, wait_until
from tests.support.driver_fixtures import LOCKS, settings, shop, start
from tests.support.drivers import ALCHEMY, each_driver, inserting
from tests.support.helpers import new_events
from trio_extreme import STOP, CheckpointError, blocking
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints

__all__ = ["settings", "shop", "start"]

pytestmark = pytest.mark.postgres


def with_hook(driver, hook):
    """Return a handler that inserts its event, and calls `hook(session, number)` after the commit."""

    async def handle(event, db):
        await inserting(driver)(event, db)
        sqlalchemy.event.listen(getattr(db, "sync_session", db), "after_commit", lambda each: hook(each, event.number))

    return handle


def publish(session, number, seconds=0):
    with Session(bind=session.bind) as other:
        other.execute(text("INSERT INTO seen VALUES (:n)"), {"n": 100 + number})
        other.execute(text("SELECT pg_sleep(:seconds)"), {"seconds": seconds})
        other.commit()


@each_driver(ALCHEMY)
@pytest.mark.parametrize("options", [{}, {"batch": 500}, {"partitions": 1}], ids=str)
def test_a_hook_commits_through_a_session_of_its_own(driver, start, shop, options):
    shop.append(3)
    start(with_hook(driver, publish), **options).until_at(2)
    assert shop.rows() == [0, 1, 2, 100, 101, 102]


@each_driver(["asyncpg", "psycopg"])
def test_a_heartbeat_does_not_disturb_the_session_of_a_hook(driver, start, shop):
    shop.append(1)
    # A heartbeat is due after a quarter of the timeout.
    replica = start(with_hook(driver, lambda *args: publish(*args, seconds=0.8)), timeout=2)
    replica.until_at(0)
    assert (shop.rows(), replica.status.last_error) == ([0, 100], None)


@each_driver(["psycopg"])
def test_heartbeats_continue_during_a_slow_hook_and_leave_no_transaction(driver, start, shop):
    def wait_for_heartbeat(_, number):
        if number == 0:
            last_statement = f"SELECT query FROM pg_stat_activity WHERE pid IN ({LOCKS})"  # noqa: S608 - a constant
            wait_until(lambda: shop.query(last_statement) == [("SELECT 1",)])
            times.extend(shop.query("SELECT now()")[0])

    async def handle(event, db):
        times.append(db.scalar(text("SELECT now()")))
        await with_hook(driver, wait_for_heartbeat)(event, db)

    times = []
    shop.append(2)
    start(handle, timeout=2).until_at(1)
    _, end_of_hook, start_of_next_transaction = times
    assert end_of_hook < start_of_next_transaction


@each_driver(["psycopg"])
def test_the_committed_session_and_other_threads_are_still_rejected(driver, start, shop):
    def hook(session, _):
        with pytest.raises(sqlalchemy.exc.InvalidRequestError, match="open another session"):
            session.query(sqlalchemy.literal(1)).all()
        with ThreadPoolExecutor() as pool:
            errors.append(type(pool.submit(session.bind.execute, text("SELECT 1")).exception()))

    errors = []
    shop.append(1)
    start(with_hook(driver, hook)).until_at(0)
    assert errors == [CheckpointError]


@each_driver(["psycopg"])
def test_a_session_that_stays_open_fails_the_next_transaction(driver, start, shop):
    shop.append(2)
    replica = start(with_hook(driver, lambda session, _: Session(bind=session.bind).scalar(text("SELECT 1"))))
    assert isinstance(replica.until_failed(), CheckpointError)
    assert shop.rows() == [0]


@each_driver(["psycopg", "psycopg2"])
@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_reached_leaves_the_connection_to_a_slow_hook(driver, start, shop, is_in_transaction):
    def hook(session, number):
        with Session(bind=session.bind) as other:
            if is_in_transaction:
                other.execute(text("INSERT INTO seen VALUES (:n)"), {"n": 200 + number})
            if number == 1:
                statements = session.bind.statements
                with ThreadPoolExecutor() as requests:
                    requests.submit(replica.call, "reached", 0).result(PATIENCE)
                foreign_statements.append(session.bind.statements - statements)
            other.execute(text("INSERT INTO seen VALUES (:n)"), {"n": 100 + number})
            other.commit()

    foreign_statements = []
    replica = start(with_hook(driver, hook))
    shop.append(2)
    replica.until_at(1)
    assert shop.rows() == [0, 1, 100, 101, *[200, 201] * is_in_transaction]
    assert foreign_statements == [0]


@each_driver(ALCHEMY)
def test_reached_beside_short_hooks_loses_no_write_and_needs_no_login(driver, start, shop, dsn, monkeypatch):
    monkeypatch.setattr("trio_extreme.checkpoints.drivers.session._HOOK_TIME", PATIENCE)
    engine = driver.engine(dsn, poolclass=sqlalchemy.NullPool)
    logins = []
    sqlalchemy.event.listen(getattr(engine, "sync_engine", engine), "do_connect", lambda *_: logins.append(1))
    store = SqlAlchemyCheckpoints(engine, timeout=600)
    replica = start(with_hook(driver, lambda *args: publish(*args, seconds=0.01)), store=store)
    shop.append(1)
    replica.until_at(0)
    shop.append(19)
    while replica.status.place < 19 and replica.error is None:
        replica.call("reached", 0)
    replica.until_at(19)
    assert (shop.rows(), logins) == ([*range(20), *range(100, 120)], [1])


@each_driver(["psycopg"])
def test_reached_during_a_hook_notices_a_rebuild_by_another_process(driver, start, shop):
    def hook(_, number):
        if number == 1 and not answers:
            shop.query("UPDATE trio_extreme_checkpoints SET checkpoint = '-1@people'; DELETE FROM seen")
            with ThreadPoolExecutor() as requests:
                answers.append(requests.submit(is_reached_soon).result(PATIENCE))

    def is_reached_soon():
        with blocking.move_on_after(1):
            replica.call("reached", 0)
            return True
        return False

    answers = []
    replica = start(with_hook(driver, hook))
    shop.append(2)
    replica.until(lambda: answers and shop.rows() == [0, 1])
    assert answers == [False]


@pytest.mark.parametrize(
    "pool",
    [
        {"poolclass": sqlalchemy.StaticPool},
        {"poolclass": sqlalchemy.QueuePool, "pool_size": 1, "max_overflow": 0, "pool_timeout": 2 * PATIENCE},
    ],
    ids=["static", "one"],
)
def test_reached_during_a_hook_opens_no_transaction_on_the_only_connection(settings, tmp_path, pool):
    def hook(session):
        with Session(bind=session.bind) as other, ThreadPoolExecutor() as requests:
            other.execute(text("INSERT INTO seen VALUES (1)"))
            if listener.status.place == 0:
                requests.submit(listener.reached, 0).result(PATIENCE)
            other.commit()

    def handle(event, _):
        return STOP if event.number == 2 else None

    engine = sqlalchemy.create_engine(
        f"sqlite:///{tmp_path / 'shop.db'}", connect_args={"check_same_thread": False}, **pool
    )
    with engine.begin() as db:
        db.execute(text("CREATE TABLE seen (n int)"))
    sessions = sessionmaker(engine)
    sqlalchemy.event.listen(sessions, "after_commit", hook)
    with blocking.open_connection(settings) as conn:
        listener = blocking.Listener(conn, "people", handle, checkpoints=SqlAlchemyCheckpoints(sessions))
        conn.append("people", new_events(3))
        with blocking.fail_after(PATIENCE):
            listener.run()
    with engine.connect() as db:
        assert db.scalar(text("SELECT count(*) FROM seen")) == 2
    engine.dispose()
