"""Follows the upgrade step for a transactional store of your own that limits the length of a checkpoint."""

import pytest
import trio

from tests.support.helpers import new_events
from tests.support.listening import running
from tests.support.read_models import TIMEOUT, AlchemyModel
from tests.support.upgrade_steps import code_in_step
from trio_extreme import ALL, CheckpointError, Filter, Listener

pytestmark = [pytest.mark.postgres, pytest.mark.versions("26.1")]


async def test_a_listener_continues_once_the_column_is_a_text(conn, dsn):
    async def handle_all(written):
        streams = Filter.by_stream("people", "customer-", "supplier-")
        listener = Listener(conn, ALL, model.insert, checkpoints=model.store(), name="people", filter=streams)
        with trio.fail_after(TIMEOUT):
            async with running(listener):
                await listener.reached(written)

    model = AlchemyModel(dsn.replace("://", "+psycopg://"))
    await handle_all(await conn.append("people", new_events(2)))
    # This leaves the table as 0.15 had it: with a checkpoint in format 4, which fits into the limit.
    model.query(
        "ALTER TABLE checkpoints ALTER checkpoint TYPE VARCHAR(100) USING split_part(checkpoint, ';format=5', 1)"
    )
    written = await conn.append("people", new_events(2))
    with pytest.RaisesGroup(pytest.RaisesExc(CheckpointError, match="DataError")):
        await handle_all(written)
    assert model.rows() == [0, 1]

    (column_type,) = code_in_step("transactional store limits the length")
    model.query(f"ALTER TABLE checkpoints ALTER checkpoint TYPE {column_type}")
    await handle_all(written)
    assert model.rows() == [0, 1, 2, 3]
    await handle_all(await conn.append("people", new_events(1)))
    assert model.rows() == [0, 1, 2, 3, 4]
