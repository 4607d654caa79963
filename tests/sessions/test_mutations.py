"""Whole sessions in which bytes arrive damaged: errors of ours only, in bounded time and memory."""

import gc
import tracemalloc
from itertools import batched
from random import Random

import pytest

from tests.sessions.scenario import run_scenario
from tests.sessions.steps import GRPC, TCP
from tests.sessions.streams import Mutating
from trio_extreme import InvalidArgument, TrioExtremeError
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.slow

#: Bytes. One frame of the session's limit, its message, and room for the interpreter.
MEMORY = 4 * 1024 * 1024
LIMIT = 64 * 1024


async def run_damaged(node, seed, *, of_client=False):
    random = Random(seed)
    # From one damaged chunk in the session to nearly all of them.
    rate = random.choice([0.05, 0.2, 0.5, 0.9])

    async def connect(host, port):
        stream = await node.connect(host, port)
        return Mutating(stream, random, sent=rate) if of_client else Mutating(stream, random, received=rate)

    settings = node.settings.replace(first_attempts=2, max_frame_size=LIMIT)
    try:
        scenario = await run_scenario(f"story-{seed}", settings, connect)
    except BaseException as error:
        error.add_note(f"seed {seed}")
        raise
    assert scenario.error is None or isinstance(scenario.error, TrioExtremeError)
    # Nothing that we sent was wrong.
    assert not isinstance(scenario.error, InvalidArgument)
    return scenario


async def run_many(seeds, *, of_client, version=TCP):
    async with open_node(port=None, version=version) as node:
        scenarios = [await run_damaged(node, seed, of_client=of_client) for seed in seeds]
        # The node served all of them, and still works.
        scenario = await run_scenario("after all", node.settings, node.connect)
        assert scenario.results == scenario.whole
        return scenarios


each_side = pytest.mark.parametrize("of_client", [False, True], ids=["server's bytes", "client's bytes"])


@each_side
async def test_damaged_sessions(*, of_client, autojump_clock):
    # Some sessions succeed, and others fail early or late.
    wanted = {"NoneType", "ConnectFailed", "OutcomeUnknown"}
    scenarios = []
    # Only about two sessions in a hundred end with OutcomeUnknown, and Trio's random scheduling decides which.
    for seeds in batched(range(2000), 100, strict=True):
        scenarios += await run_many(seeds, of_client=of_client)
        if not (missing := wanted - {type(scenario.error).__name__ for scenario in scenarios}):
            break
    assert not missing
    # The exact progress varies, because Trio schedules tasks in random order.
    assert len({len(scenario.results) for scenario in scenarios}) >= 4


@pytest.mark.long
@each_side
async def test_many_damaged_sessions(*, of_client, autojump_clock):
    await run_many(range(100, 5000), of_client=of_client)


@each_side
@pytest.mark.long
async def test_damaged_sessions_over_grpc(*, of_client, autojump_clock):
    await run_many(range(150), of_client=of_client, version=GRPC)


async def test_memory_of_damaged_sessions(autojump_clock):
    """Damaged length fields announce up to 2 GB."""
    async with open_node(port=None) as node:
        await run_damaged(node, 0)
        gc.collect()
        tracemalloc.start()
        try:
            for seed in range(1, 20):
                await run_damaged(node, seed)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < MEMORY
