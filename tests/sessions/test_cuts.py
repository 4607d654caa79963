"""Whole sessions with the network cut, in any frame, either way.

One cut changes no result. A lasting cut gives the same results or a documented error, and never a hang.
"""

from random import Random
from types import NoneType

import pytest

from tests.sessions.scenario import BROKEN_NETWORK, check_against_store, run_scenario
from tests.sessions.streams import (
    HEAD,
    LAST_BYTE,
    ByteByByte,
    CutPoint,
    CutReceiving,
    CutSending,
    Recorder,
    frame_count,
)
from trio_extreme import ConnectFailed, OutcomeUnknown
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.slow

OFFSETS = [HEAD, *(pytest.param(offset, marks=pytest.mark.long) for offset in (0, 1, 4, LAST_BYTE))]

each_fault = pytest.mark.parametrize(
    ("direction", "then"),
    [
        ("received", "close"),
        ("received", "reset"),
        ("received", "silence"),
        ("sent", "close"),
        ("sent", "silence"),
    ],
)


async def record(node):
    """A session in which nothing goes wrong."""
    streams = []

    async def connect(host, port):
        streams.append(Recorder(await node.connect(host, port)))
        return streams[-1]

    scenario = await run_scenario("recorded", node.settings, connect)
    assert scenario.error is None
    assert scenario.results == scenario.whole
    [stream] = streams
    return stream


class Network:
    """Connections to a node of which the first is cut at a point, or each."""

    def __init__(self, node, direction, point, then, *, once):
        self._node = node
        self._direction = direction
        self._point = point
        self._then = then
        self._once = once
        self._used = False

    async def connect(self, host, port):
        inner = await self._node.connect(host, port)
        if self._used and self._once:
            return inner
        self._used = True
        if self._direction == "received":
            return CutReceiving(inner, self._point, self._then)
        return CutSending(inner, self._point, self._then)


async def run_over(node, stream, network, settings):
    """Run a session over this network, and check its results against the store."""
    scenario = await run_scenario(stream, settings, network.connect)
    if scenario.error is not None:
        assert isinstance(scenario.error, BROKEN_NETWORK)
        assert scenario.results == scenario.whole[: len(scenario.results)]
    await check_against_store(scenario, node)
    return scenario


async def run_with_cuts(direction, then, points, *, once):
    async with open_node(port=None) as node:
        settings = node.settings if once else node.settings.replace(first_attempts=1, max_attempts=1)
        scenarios = []
        for number, point in enumerate(points):
            network = Network(node, direction, point, then, once=once)
            try:
                scenarios.append(await run_over(node, f"story-{number}", network, settings))
                # The program does not notice a single cut.
                assert scenarios[-1].is_complete or not once
            except BaseException as error:
                error.add_note(f"{direction} cut at {point}, then {then}")
                raise
        return scenarios


@each_fault
@pytest.mark.parametrize("offset", OFFSETS)
async def test_a_cut_in_any_frame_is_recovered_from(direction, then, offset, autojump_clock):
    """The session continues over the next connection."""
    frames = await recorded_frames(direction)
    points = [CutPoint(offset, frame) for frame in range(frames)]
    scenarios = await run_with_cuts(direction, then, points, once=True)
    assert all(scenario.error is None for scenario in scenarios)
    # Most cuts cost nothing at all.
    assert len([scenario for scenario in scenarios if scenario.results == scenario.whole]) > frames / 2


@each_fault
@pytest.mark.parametrize("offset", OFFSETS)
async def test_a_lasting_cut_raises_a_documented_error(direction, then, offset, autojump_clock):
    """No connection follows: the same results or a documented error."""
    points = [CutPoint(offset, frame) for frame in range(await recorded_frames(direction))]
    scenarios = await run_with_cuts(direction, then, points, once=False)
    ends = [type(scenario.error) for scenario in scenarios]
    # The first two frames are the handshake.
    assert ends[0] is ends[1] is ConnectFailed
    assert ends[2] is not NoneType
    assert OutcomeUnknown in ends


async def recorded_frames(direction):
    async with open_node(port=None) as node:
        frames = frame_count(getattr(await record(node), direction))
    assert frames >= 10
    return frames


@each_fault
@pytest.mark.parametrize("once", [True, False])
async def test_cuts_at_random_offsets(direction, then, once, autojump_clock):
    size = await recorded_size(direction)
    random = Random(f"{direction}{then}")
    await run_with_cuts(direction, then, [CutPoint(random.randrange(size)) for _ in range(8)], once=once)


@pytest.mark.long
@each_fault
@pytest.mark.parametrize("once", [True, False])
async def test_cuts_at_every_offset(direction, then, once, autojump_clock):
    points = [CutPoint(offset) for offset in range(await recorded_size(direction))]
    await run_with_cuts(direction, then, points, once=once)


async def recorded_size(direction):
    async with open_node(port=None) as node:
        return len(getattr(await record(node), direction))


async def test_single_bytes_both_ways(autojump_clock):
    async with open_node(port=None) as node:

        async def connect(host, port):
            return ByteByByte(await node.connect(host, port))

        scenario = await run_scenario("bytes", node.settings, connect)
        assert scenario.error is None
        assert scenario.results == scenario.whole
        await check_against_store(scenario, node)
