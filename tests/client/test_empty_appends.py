"""Appends without events to deleted streams, which 26.1 answers differently from other servers."""

import pytest

from tests.support.grpc_nodes import open_over_grpc
from tests.support.helpers import new_events
from trio_extreme import ANY, NO_STREAM, STREAM_EXISTS, StreamDeleted, StreamNotFound, WrongExpectedVersion
from trio_extreme.embedded.storage.store import Written

pytestmark = pytest.mark.usefixtures("autojump_clock")


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_a_hard_deleted_stream_raises(version):
    async with open_over_grpc(version) as (node, conn):
        await conn.append("s", new_events(2))
        await conn.delete_stream("s", expected=1, hard=True)
        for expected in (ANY, NO_STREAM, STREAM_EXISTS, 1):
            is_accepted = isinstance(node.store.append("s", expected, []), Written)
            assert is_accepted is (version == "26.1" and expected in (ANY, NO_STREAM))
            with pytest.raises(StreamDeleted) as caught:
                await conn.append("s", [], expected=expected)
            assert caught.value.stream == "s"


async def test_no_stream_brings_a_soft_deleted_stream_back_on_26_1():
    async with open_over_grpc("26.1") as (_, conn):
        await conn.append("s", new_events(2))
        await conn.delete_stream("s", expected=1)
        assert (await conn.append("s", [], expected=NO_STREAM)).last == 1
        assert [event async for event in conn.read_stream("s")] == []
        with pytest.raises(WrongExpectedVersion):
            await conn.append("s", [], expected=NO_STREAM)


async def test_no_stream_is_wrong_for_a_soft_deleted_stream_on_23_10():
    async with open_over_grpc("23.10") as (_, conn):
        await conn.append("s", new_events(2))
        await conn.delete_stream("s", expected=1)
        with pytest.raises(WrongExpectedVersion):
            await conn.append("s", [], expected=NO_STREAM)
        with pytest.raises(StreamNotFound):
            await anext(conn.read_stream("s"))
