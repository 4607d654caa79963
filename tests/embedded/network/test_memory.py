import pytest
import trio
from hypothesis import given, strategies as st
from trio.testing import check_two_way_stream, wait_all_tasks_blocked

from trio_extreme.embedded.network.memory import memory_connection


async def test_memory_streams_keep_trios_contract():
    async def make():
        return memory_connection()

    async def make_clogged():
        left, right = memory_connection(10)
        for stream in (left, right):
            await stream.send_all(bytes(10))
        return left, right

    await check_two_way_stream(make, make_clogged)


async def test_closing_wakes_up_the_reader_and_writer_of_the_other_end():
    left, right = memory_connection(1)
    await right.send_all(b"x")

    async def read():
        assert await right.receive_some() == b""

    async def write():
        with pytest.raises(trio.BrokenResourceError):
            await right.send_all(b"y")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        nursery.start_soon(write)
        await wait_all_tasks_blocked()
        await left.aclose()


@given(st.lists(st.binary(max_size=30)), st.integers(1, 12), st.integers(1, 20))
def test_bytes_arrive_as_they_were_sent(chunks, capacity, max_bytes):
    received = bytearray()

    async def send(stream):
        for chunk in chunks:
            await stream.send_all(chunk)
        await stream.aclose()

    async def main():
        left, right = memory_connection(capacity)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, left)
            while chunk := await right.receive_some(max_bytes):
                received.extend(chunk)

    trio.run(main)
    assert received == b"".join(chunks)
