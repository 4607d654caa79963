"""Whole sessions with the network cut, in any frame, either way.

Cut once, it is as if it had not been. Cut for ever, there are the same results or a documented error, and no hang.
"""

from random import Random
from types import NoneType

import pytest

from tests.sessions.story import BROKEN_NETWORK, check_against_store, tell_story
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

    story = await tell_story("recorded", node.settings, connect)
    assert story.error is None
    assert story.told == story.whole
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


async def tell_over(node, stream, network, settings):
    """Run a session over this network, and check its results against the store."""
    story = await tell_story(stream, settings, network.connect)
    if story.error is not None:
        assert isinstance(story.error, BROKEN_NETWORK)
        assert story.told == story.whole[: len(story.told)]
    await check_against_store(story, node)
    return story


async def tell_with_cuts(direction, then, points, *, once):
    async with open_node(port=None) as node:
        settings = node.settings if once else node.settings.replace(first_attempts=1, max_attempts=1)
        stories = []
        for number, point in enumerate(points):
            network = Network(node, direction, point, then, once=once)
            try:
                stories.append(await tell_over(node, f"story-{number}", network, settings))
                # The program does not notice a single cut.
                assert stories[-1].is_complete or not once
            except BaseException as error:
                error.add_note(f"{direction} cut at {point}, then {then}")
                raise
        return stories


@each_fault
@pytest.mark.parametrize("offset", OFFSETS)
async def test_cut_in_each_frame(direction, then, offset, autojump_clock):
    """The session continues over the next connection."""
    frames = await recorded_frames(direction)
    points = [CutPoint(offset, frame) for frame in range(frames)]
    stories = await tell_with_cuts(direction, then, points, once=True)
    assert all(story.error is None for story in stories)
    # Most cuts cost nothing at all.
    assert len([story for story in stories if story.told == story.whole]) > frames / 2


@each_fault
@pytest.mark.parametrize("offset", OFFSETS)
async def test_cut_for_ever_in_each_frame(direction, then, offset, autojump_clock):
    """No connection follows: the same results or a documented error."""
    points = [CutPoint(offset, frame) for frame in range(await recorded_frames(direction))]
    stories = await tell_with_cuts(direction, then, points, once=False)
    ends = [type(story.error) for story in stories]
    # Identifying and the first ping; then every frame of the session but the last words matters.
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
async def test_cut_anywhere(direction, then, once, autojump_clock):
    size = await recorded_size(direction)
    random = Random(f"{direction}{then}")
    await tell_with_cuts(direction, then, [CutPoint(random.randrange(size)) for _ in range(8)], once=once)


@pytest.mark.long
@each_fault
@pytest.mark.parametrize("once", [True, False])
async def test_cut_everywhere(direction, then, once, autojump_clock):
    points = [CutPoint(offset) for offset in range(await recorded_size(direction))]
    await tell_with_cuts(direction, then, points, once=once)


async def recorded_size(direction):
    async with open_node(port=None) as node:
        return len(getattr(await record(node), direction))


async def test_single_bytes_both_ways(autojump_clock):
    async with open_node(port=None) as node:

        async def connect(host, port):
            return ByteByByte(await node.connect(host, port))

        story = await tell_story("bytes", node.settings, connect)
        assert story.error is None
        assert story.told == story.whole
        await check_against_store(story, node)
