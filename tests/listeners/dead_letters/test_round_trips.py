"""The round trips to PostgreSQL with which a listener stores a dead letter, and with which it drains one."""

from collections import Counter
from functools import partial
from itertools import pairwise

import psycopg
import pytest
import trio
from psycopg.adapt import Dumper

from tests.support.bank import SETUP, TABLE, Bank, entries_of
from tests.support.listening import running
from tests.support.postgres import query
from tests.support.postgres_relay import relaying
from tests.support.read_models import until
from trio_extreme import PostgresCheckpoints
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.postgres

KEYS = range(20)


@pytest.fixture
async def node():
    """A node on the real clock, because a mock clock does not wait for PostgreSQL."""
    async with open_node(port=None) as opened:
        yield opened


def usual_step(counts):
    """Return the most common difference, because polls and heartbeats come between some events."""
    ((step, _),) = Counter(later - earlier for earlier, later in pairwise(counts)).most_common(1)
    return step


async def test_an_entry_is_stored_in_two_round_trips_and_drained_in_three(conn, dsn):
    async def fail(event, db):
        stored.append(relay.round_trips)
        raise KeyError

    async def book(event, db):
        drained.append(relay.round_trips)
        db.defer("INSERT INTO booked VALUES (0, %s, %s)", [event.stream, event.number])

    stored, drained = [], []
    with relaying(dsn) as relay:
        bank = Bank(conn, partial(PostgresCheckpoints, relay.dsn, setup=SETUP), partial(query, dsn))
        await bank.write(KEYS, rounds=1)
        async with running(listener := bank.listener(fail)):
            await bank.catch_up(listener)
        async with running(listener := bank.listener(book)):
            await bank.until_whole(listener)
    assert (usual_step(stored), usual_step(drained)) == (2, 3)


async def test_a_handlers_dumpers_do_not_apply_to_an_entry(conn, dsn):
    class Shouting(Dumper):
        oid = psycopg.adapters.types["text"].oid

        def dump(self, obj):
            return obj.upper().encode()

    async def fail(event, db):
        if event.number:
            raise KeyError
        await db.run(lambda connection: connection.adapters.register_dumper(str, Shouting))

    bank = Bank(conn, partial(PostgresCheckpoints, dsn, setup=SETUP), partial(query, dsn))
    await bank.write("a", rounds=2)
    async with running(listener := bank.listener(fail)):
        await bank.catch_up(listener)
    assert await entries_of(listener) == [("account-a", 1, "KeyError")]


async def test_an_entry_that_is_restored_during_the_retry_of_its_key_is_retried_too(conn, dsn):
    async def book(event, db):
        if event.number == 0:
            query(dsn, f"INSERT INTO {TABLE} SELECT * FROM backup")  # noqa: S608 - constants
            # With partitions, another task polls the table meanwhile.
            await until(lambda: listener.status.dead_letters == 2)
            await trio.sleep(0.2)
        await bank.book(event, db)

    bank = Bank(conn, partial(PostgresCheckpoints, dsn, setup=SETUP), partial(query, dsn))
    bank.bad = {("account-a", 0)}
    await bank.write("a", rounds=2)
    async with running(listener := bank.listener(partitions=2)):
        await bank.catch_up(listener)
    query(dsn, f"CREATE TABLE backup AS SELECT * FROM {TABLE} WHERE event_number = 1")  # noqa: S608 - constants
    query(dsn, f"DELETE FROM {TABLE} WHERE event_number = 1")  # noqa: S608 - constants
    bank.bad.clear()
    async with running(listener := bank.listener(book, partitions=2)):
        await bank.until_whole(listener, seconds=15)
