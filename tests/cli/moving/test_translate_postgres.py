"""`trio-extreme translate --postgres`."""

import pytest
import trio

from tests.cli.shell import numbered
from tests.support.postgres import dsn, postgres, query
from trio_extreme.checkpoints.postgres import PostgresCheckpoints

__all__ = ["dsn", "postgres"]


@pytest.mark.postgres
def test_a_checkpoint_in_postgres_is_translated_once(admin, server, start_server, dsn):
    async def store():
        checkpoints = PostgresCheckpoints(dsn)
        async with checkpoints.hold("totals"):
            await checkpoints.store("totals", "2@people")

    urls = server.admin_url, start_server().admin_url
    server.append("people", *numbered(4))
    admin("copy --cut-over --filter-types even", *urls)
    trio.run(store)
    for _ in range(2):
        assert admin("translate", *urls, "--postgres", dsn, "totals").json()["checkpoint"] == "1@people"
    assert trio.run(PostgresCheckpoints(dsn).load, "totals") == "1@people"


@pytest.mark.postgres
def test_the_partitions_of_a_listener_are_translated_together(admin, server, start_server, dsn):
    def rows(*numbers):
        names = ["totals", "totals:partition:1"]
        return [
            (name, f"format 3, 2 partitions by key stream: {n}@people") for name, n in zip(names, numbers, strict=True)
        ]

    urls = server.admin_url, start_server().admin_url
    server.append("people", *numbered(6))
    admin("copy --cut-over --filter-types even", *urls)
    trio.run(PostgresCheckpoints(dsn).load, "totals")
    for row in rows(2, 4):
        query(dsn, "INSERT INTO trio_extreme_checkpoints VALUES (%s, %s)", row)
    for _ in range(2):
        admin("translate", *urls, "--postgres", dsn, "totals")
        assert query(dsn, "SELECT * FROM trio_extreme_checkpoints WHERE name !~ 'moved' ORDER BY name") == rows(1, 2)
