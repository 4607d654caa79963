"""A session that reads the store's tables in one schema after another, for the tools that show versions.

A service can have a hundred versions, and a login for each would take seconds.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from trio_extreme.checkpoints.driver_store import DriverStore
from trio_extreme.checkpoints.drivers.checkpoint_facts import CheckpointFacts
from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.sql.postgres.tables import prepare_tables, table_in
from trio_extreme.checkpoints.sql.store import OBSERVER


def _no_setup(_table: object) -> None:
    """Do nothing, because an observer creates no tables."""


class SurveySession(PostgresSession):
    """An observer that has no table of checkpoints until `turn_to` is called."""

    async def turn_to(self, schema: str) -> None:
        """Use the tables of this schema. Raises `CheckpointError` if they are gone, or the role may not use it."""
        self._schema = schema
        self._table = await self.run_own(prepare_tables, self.connection, OBSERVER, schema, _no_setup, self._memory)
        self.table = table_in(schema)

    def _prepare_in(self, schema: str | None) -> None:  # noqa: ARG002 - `turn_to` chooses it
        # A locked table must not hide the other schemas.
        self.connection.execute("SET lock_timeout = 200")
        # The query of a table that has a policy then fails, instead of running the code of its owner.
        self.connection.execute("SET row_security = off")


@asynccontextmanager
async def open_survey(store: DriverStore[Any]) -> AsyncIterator[SurveySession]:
    """Connect to the database of a store that has no version."""
    connection = await store._database.connect()
    try:
        session = SurveySession(OBSERVER, store, connection, CheckpointFacts(), is_concurrent=False)
        async with session.prepared(None):
            yield session
    finally:
        await connection.close()  # noqa: ASYNC102 - it is shielded
