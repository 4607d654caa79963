"""PostgreSQL reads only the beginning of each queue, also without statistics."""

import pytest
import trio

from tests.support.bridge_apis import wait_until
from tests.support.helpers import problem_of
from tests.support.loans import HOUR, due

pytestmark = [pytest.mark.postgres, pytest.mark.parametrize("database", ["postgres"], indirect=True)]

ROWS = 60_000
ADD = f"""
    INSERT INTO trio_extreme_deadlines (listener, stream_hash, stream, event_number, state, due, is_old, failures)
    SELECT 'loans', md5(CAST(n AS text)), '"loan-x' || n || '"', -1, '{{}}', {{}}, 0, 0
    FROM generate_series(1, {ROWS}) AS n
"""  # noqa: S608 - constants
READS = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'trio_extreme_deadlines'"
SESSIONS = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"


def count_reads(library):
    # A session publishes its counts when it ends.
    wait_until(lambda: library.query(SESSIONS) == [(1,)])
    return library.query(READS)[0][0]


@pytest.mark.parametrize(("state", "time"), [("waiting", "4e9 + n"), ("waiting", "n"), ("unread", "-n"), ("held", "n")])
async def test_a_long_queue_is_not_read(library, state, time):
    looks, enough = [], trio.Event()

    def count_looks(state):
        looks.append(state)
        if len(looks) == 200:
            enough.set()
        return due(state)

    async with library.running(due=count_looks) as running:
        await library.plan(1, HOUR)
        await running.settle()
        library.query("ALTER TABLE trio_extreme_deadlines SET (autovacuum_enabled = false)")
        # The statements are prepared while the table is small.
        await trio.sleep(15)
        library.query(ADD.format(state, time))
        library.time += HOUR
        with trio.move_on_after(6):
            await enough.wait()
        assert state != "held" or "over 1,000 held" in problem_of(running)
    assert count_reads(library) < ROWS / 4


async def test_the_plans_for_an_empty_table_are_not_kept(library):
    async with library.running() as running:
        await running.settle()
        library.query("ALTER TABLE trio_extreme_deadlines SET (autovacuum_enabled = false)")
        library.query("ANALYZE trio_extreme_deadlines")
        await trio.sleep(15)
        library.query(ADD.format("waiting", "4e9 + n"))
        await library.plan(1, HOUR)
        await running.settle()
        await trio.sleep(15)
    # A few statements still had the old plan.
    assert count_reads(library) < 15 * ROWS


async def test_a_sweep_reads_only_its_page(library):
    await library.run_once()
    library.query("ALTER TABLE trio_extreme_deadlines SET (autovacuum_enabled = false)")
    library.query(ADD.format("idle", "0"))
    async with library.running(due=lambda _: None):
        await trio.sleep(2.5)
    assert 200 <= count_reads(library) < ROWS / 4
