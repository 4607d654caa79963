"""The store's repeated statements read each lock and each dead letter only a few times, whatever the statistics say.

PostgreSQL's module auto_explain logs the plan of every statement, with the rows that each step has really read.
"""

import json
import re
from contextlib import ExitStack

import psycopg
import pytest

from tests.support.bridge_apis import wait_until
from tests.support.database_setups import OF_STORE, connecting
from tests.support.driver_fixtures import WAITING, settings, shop, start
from tests.support.drivers import each_driver, inserting
from tests.support.postgres import query
from tests.support.read_models import until
from trio_extreme import DeadLetter, PostgresCheckpoints
from trio_extreme.checkpoints.sql import dead_letters
from trio_extreme.checkpoints.sql.session import Move
from trio_extreme.checkpoints.sql.store import open_session

__all__ = ["settings", "shop", "start"]

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

SESSIONS = 50
LOCKS = 2000
ENTRIES = 10_000
READS_PER_ROW = 20
"""Each step of a plan counts, and a statement may have several subqueries."""

EXPLAIN = {
    "session_preload_libraries": "auto_explain",
    "auto_explain.log_min_duration": 0,
    "auto_explain.log_analyze": "on",
    "auto_explain.log_timing": "off",
    "auto_explain.log_buffers": "on",
    "auto_explain.log_format": "json",
}
TABLE = "trio_extreme_dead_letters"
ADD = f"""
    INSERT INTO {TABLE} SELECT %s, CAST(mod(n, %s) AS text), n, -1, '1', 'people', n, gen_random_uuid(), 1e9,
        'KeyError', CAST(n <= %s AS integer), 0
    FROM generate_series(1, %s) AS n
"""  # noqa: S608 - constants


def count_reads(step):
    """Return the rows and the pages that a step of a plan has read. An index scan does not report skipped rows."""
    rows = sum(step.get(key, 0) for key in ("Actual Rows", "Rows Removed by Filter", "Rows Removed by Join Filter"))
    pages = step["Shared Hit Blocks"] if "Index Name" in step and "Plans" not in step else 0
    return max(rows * step["Actual Loops"], pages) + sum(map(count_reads, step.get("Plans", ())))


class Plans:
    """The statements of the sessions that begin after `record`."""

    def __init__(self, server):
        self._server = server
        self._start = 0

    def record(self):
        for name, value in EXPLAIN.items():
            query(self._server.dsn, f"ALTER DATABASE postgres SET {name} = {value}")
        self._start = len(self._server.read_log())

    def reads(self):
        """Return the most reads of each statement."""
        most = {}
        for text in re.findall(r"plan:\n(\t\{\n.*?\n\t\})\n", self._server.read_log()[self._start :], re.DOTALL):
            plan = json.loads(text)
            sql = " ".join(plan["Query Text"].split())
            most[sql] = max(most.get(sql, 0), count_reads(plan["Plan"]))
        return most

    def until_seen(self, *parts):
        def has_seen_all():
            statements = "\n".join(self.reads())
            return all(part in statements for part in parts)

        wait_until(has_seen_all)

    def above(self, limit):
        return {sql: reads for sql, reads in self.reads().items() if reads > limit}


@pytest.fixture
def plans(postgres, dsn):
    yield Plans(postgres)
    query(dsn, "ALTER DATABASE postgres RESET ALL")


@pytest.fixture
def other_replicas(dsn):
    """Sessions with the marks of stores, and with the locks of many partitions."""
    take = "SELECT pg_advisory_lock(pg_backend_pid() * 1000::bigint + n) FROM generate_series(1, %s) AS n"
    with ExitStack() as stack:
        for _ in range(SESSIONS):
            session = stack.enter_context(psycopg.connect(dsn, autocommit=True))
            session.execute(f"SELECT pg_advisory_lock_shared({OF_STORE}, 600000)")
            session.execute(take, [LOCKS // SESSIONS])
        yield


@each_driver(["own-aio", "asyncpg", "django"])
@pytest.mark.usefixtures("other_replicas")
def test_replicas_read_each_advisory_lock_only_a_few_times(start, shop, driver, plans):
    async def handle_slowly(event, db):
        await driver.execute(db, "SELECT pg_sleep(1.2)")

    plans.record()
    shop.append(1)
    start(handle_slowly, name="single", standby=True, timeout=2).until_at(0)
    start(handle_slowly, name="single", standby=True).until_in(WAITING)
    for _ in range(2):
        start(inserting(driver), name="parts", partitions=16, on_error=DeadLetter())
    plans.until_seen("hashtextextended", "virtualtransaction FROM held", "pg_try_advisory_lock(", "AS marks")
    assert plans.above(READS_PER_ROW * LOCKS) == {}


@pytest.mark.usefixtures("other_replicas")
async def test_a_blocked_setup_reads_each_lock_only_a_few_times(dsn, plans):
    query(dsn, "CREATE TABLE seen ()")
    plans.record()
    store = PostgresCheckpoints(dsn, setup="ALTER TABLE seen ADD COLUMN IF NOT EXISTS note TEXT")
    with psycopg.connect(dsn) as reader:
        reader.execute("SELECT FROM seen")
        async with connecting(store):
            await until(lambda: any("pg_dump" in sql for sql in plans.reads()))
            reader.rollback()
    assert plans.above(READS_PER_ROW * LOCKS) == {}


async def test_moving_idle_partitions_reads_each_checkpoint_only_a_few_times(dsn, plans):
    rows = 2000
    moves = [Move("1", "2", f"row {number}") for number in range(1, 257)]
    query(dsn, "CREATE TABLE trio_extreme_checkpoints (name text PRIMARY KEY, checkpoint text NOT NULL)")
    query(dsn, "ALTER TABLE trio_extreme_checkpoints SET (autovacuum_enabled = off)")
    query(dsn, "VACUUM ANALYZE trio_extreme_checkpoints")
    plans.record()
    async with open_session(PostgresCheckpoints(dsn, timeout=60), "people") as session:
        for _ in range(12):
            assert await session.swap_unlocked(moves) == set()
        add = "INSERT INTO trio_extreme_checkpoints SELECT concat('row ', n), '1' FROM generate_series(1, %s) AS n"
        query(dsn, add, [rows])
        query(dsn, "UPDATE trio_extreme_checkpoints SET checkpoint = 'moved' WHERE name = 'row 1'")
        with psycopg.connect(dsn) as other:
            other.execute("SELECT FROM trio_extreme_checkpoints WHERE name = 'row 2' FOR UPDATE")
            assert await session.swap_unlocked(moves) == {move.name for move in moves[2:]}
    assert query(dsn, "SELECT count(*) FROM trio_extreme_checkpoints WHERE checkpoint = '2'") == [(254,)]
    assert plans.above(READS_PER_ROW * rows) == {}


async def use_every_statement(table):
    """Return the heads, as they were before the requests."""
    first = dead_letters.Row(1, 1, "1", "people", 1, "", 0)
    heads = await table.heads()
    await table.summary()
    await table.key_versions()
    await table.rows(1, 16)
    await table.front(1)
    assert await table.request_retry(None) == []
    assert await table.request_retry(1) == []
    await table.repeat_request(first._replace(checkpoint=0))
    await table.update(first._replace(checkpoint=0))
    await table.remove_head(first._replace(checkpoint=0))
    await table.remove(1, 0)
    return heads


@pytest.mark.parametrize("statistics", ["none", "of an empty table", "of another listener"])
@pytest.mark.parametrize(("keys", "gone"), [(ENTRIES, 0), (2, ENTRIES // 2)])
async def test_dead_letters_are_read_only_a_few_times(dsn, plans, statistics, keys, gone):
    query(dsn, dead_letters.CREATE.format(table=TABLE) + " WITH (autovacuum_enabled = off)")
    if statistics == "of another listener":
        query(dsn, ADD, ["another", 100, 0, 100])
    if statistics != "none":
        query(dsn, f"VACUUM ANALYZE {TABLE}")
    plans.record()
    async with open_session(PostgresCheckpoints(dsn, timeout=60), "people") as old_session:
        old_table = dead_letters.DeadLetterTable(old_session)
        # The driver prepares these statements, and the server keeps their plans.
        for _ in range(12):
            await use_every_statement(old_table)
        query(dsn, ADD, ["people", keys, gone, ENTRIES])
        heads = await use_every_statement(old_table)
    async with open_session(PostgresCheckpoints(dsn, timeout=60), "people") as new_session:
        await use_every_statement(dead_letters.DeadLetterTable(new_session))
    assert sorted(head.checkpoint for head in heads) == list(range(gone + 1, gone + keys + 1))
    assert query(dsn, f"SELECT sum(requests) FROM {TABLE}") == [(2 * (keys + 1),)]  # noqa: S608 - a constant
    assert any("SKIP LOCKED" in sql for sql in plans.reads())
    assert plans.above(READS_PER_ROW * ENTRIES) == {}


@each_driver(["own-aio", "asyncpg", "django"])
def test_a_retry_of_all_dead_letters_needs_no_statistics(start, shop, plans):
    replica = start(on_error=DeadLetter())
    replica.until(lambda: replica.status.dead_letters == 0)
    replica.call("pause")
    shop.query(f"ALTER TABLE {TABLE} SET (autovacuum_enabled = off)")
    shop.query(ADD, ["another", 100, 0, 100])
    shop.query(f"ANALYZE {TABLE}")
    shop.query(ADD, ["people", 3000, 0, 3000])
    plans.record()
    replica.call("retry_dead_letters")
    assert shop.query(f"SELECT sum(requests) FROM {TABLE}") == [(3000,)]  # noqa: S608 - a constant
    plans.until_seen("SKIP LOCKED")
    assert plans.above(READS_PER_ROW * 3000) == {}
