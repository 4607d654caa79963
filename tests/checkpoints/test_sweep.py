"""The sweep of tests/sessions/test_sweep.py, for the blocks that use PostgreSQL. No connection or lock may remain."""

from functools import partial

import pytest

from tests.sessions import blocks
from tests.sessions.steps import TCP
from tests.sessions.sweep import Disturbance, eventually, sweep
from tests.support.leaks import sockets_to
from tests.support.postgres import query
from tests.support.systems import needs_proc
from trio_extreme import Listener, PostgresCheckpoints, ReadModelVersion, run_listeners

pytestmark = [pytest.mark.postgres, pytest.mark.slow, needs_proc]


async def listener(trial, store, **options):
    """Another replica takes over, and each event is applied exactly once."""
    await blocks.listen(trial, store, **options)
    assert set(await blocks.rows_of(store)) <= set(trial.handled)
    successor = Listener(trial.conn, blocks.STREAM, blocks.insert, checkpoints=store, **options)
    async with run_listeners(successor):
        await successor.catch_up()
    assert await blocks.rows_of(store) == blocks.NUMBERS


PROGRAMS = {
    "transaction": blocks.store_transaction,
    "scratch_db": blocks.scratch_db,
    "standby": partial(listener, standby=True),
    "partitions": partial(listener, partitions=2),
    "patch": blocks.patch,
}


def sweep_in(postgres, name, disturbance):
    async def program(trial):
        query(postgres.dsn, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        query(postgres.dsn, "DROP SCHEMA IF EXISTS people_v1 CASCADE")
        version = ReadModelVersion("people", "1") if name == "standby" else None
        await PROGRAMS[name](trial, PostgresCheckpoints(postgres.dsn, setup=blocks.SETUP, version=version))
        # A login that was given up is closed by its thread.
        await eventually(lambda: not sockets_to(postgres.port))

    sweep(program, TCP, disturbance, is_real_time=True)


@pytest.mark.usefixtures("dsn")
def test_a_second_ctrl_c_does_not_interrupt_the_rollback(postgres):
    sweep_in(postgres, "transaction", Disturbance.CTRL_C_REPEATEDLY)


@pytest.mark.long
@pytest.mark.usefixtures("dsn")
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.parametrize("disturbance", [Disturbance.CANCEL, Disturbance.CTRL_C_REPEATEDLY])
def test_every_step(postgres, name, disturbance):
    sweep_in(postgres, name, disturbance)
