"""Each public block is disturbed in each way, at each step of the scheduler.

Afterwards no task, socket or request remains, the right exception has arrived without a group around it, and no
unhandled event was acked or checkpointed. tests/checkpoints/test_sweep.py disturbs the blocks that use
PostgreSQL, and tests/bridge/test_sweep.py sends Ctrl-C to the asyncio and blocking APIs.
"""

import pytest

from tests.sessions import blocks
from tests.sessions.steps import GRPC, TCP
from tests.sessions.sweep import Disturbance, sweep

pytestmark = pytest.mark.slow

ON_A_CONNECTION = [
    blocks.transaction,
    blocks.copier,
    blocks.read_stream,
    blocks.read_all,
    blocks.subscribe,
    blocks.subscribe_all,
    blocks.subscribe_live,
    blocks.subscribe_all_live,
    blocks.subscribe_persistent,
    blocks.listener,
    blocks.concurrent_listener,
    blocks.listener_with_file,
    blocks.listener_with_sqlite,
    blocks.group_listener,
    blocks.fanout_listener,
    blocks.running_group_listener,
    blocks.catch_up,
]
WITH_OWN_LINK = [blocks.connection, blocks.admin]
WITHOUT_LINK = [
    blocks.store_transaction,
    blocks.patch,
    blocks.node,
    blocks.cluster,
    blocks.event_store,
    blocks.scratch_db,
]


def applies(program, version, disturbance):
    # gRPC has no transactions, and the other two programs use no server.
    if version == GRPC and program in (blocks.transaction, blocks.store_transaction, blocks.scratch_db):
        return False
    # The copier only makes calls that other programs cover, and over gRPC each sweep of it would take many minutes.
    if version == GRPC and program is blocks.copier:
        return False
    if disturbance is Disturbance.CLOSE:
        return program in ON_A_CONNECTION
    return disturbance is not Disturbance.CUT or program not in WITHOUT_LINK


CASES = [
    pytest.param(program, version, disturbance, id=f"{program.__name__}-{version}-{disturbance.value}")
    for program in [*ON_A_CONNECTION, *WITH_OWN_LINK, *WITHOUT_LINK]
    for disturbance in Disturbance
    for version in (TCP, GRPC)
    if applies(program, version, disturbance)
]
NAMES = ("program", "version", "disturbance")


@pytest.mark.parametrize(NAMES, CASES[::7])
def test_a_sample_of_the_steps(program, version, disturbance):
    # A copy has hundreds of steps, nearly all in ordinary reads and appends.
    sweep(program, version, disturbance, stride=323 if program is blocks.copier else 17)


@pytest.mark.parametrize("program", [blocks.node, blocks.listener_with_file, blocks.listener_with_sqlite])
def test_ctrl_c_at_any_step_leaves_no_file_locked(program):
    sweep(program, TCP, Disturbance.CTRL_C)


def test_closing_during_the_search_for_shared_ids_raises_no_exception_group():
    sweep(blocks.group_listener, TCP, Disturbance.CLOSE)


@pytest.mark.long
@pytest.mark.parametrize(NAMES, CASES)
def test_every_step(program, version, disturbance):
    sweep(program, version, disturbance)


@pytest.mark.long
@pytest.mark.parametrize(
    ("program", "version"),
    [
        *((program, version) for program in WITH_OWN_LINK for version in (TCP, GRPC)),
        *((program, TCP) for program in (blocks.node, blocks.listener_with_file, blocks.listener_with_sqlite)),
    ],
)
def test_every_step_with_real_sockets_and_threads(program, version):
    sweep(program, version, Disturbance.CTRL_C_REPEATEDLY, is_real_time=True)
