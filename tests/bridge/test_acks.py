"""What the consumer of a group acks, retries and parks. Each test begins with the events 0 to 4 in one batch."""

import asyncio
from contextlib import suppress

import pytest
import trio

from tests.bridge.consuming import ALL_FIVE, consume, settings
from tests.support.bridge_apis import (
    AIO,
    BLOCKING,
    PATIENCE,
    cancel,
    in_face,
    opened,
    rest_of_group,
    wait_until,
    write,
)
from trio_extreme import InvalidArgument, NakAction, aio, blocking

__all__ = ["settings"]

pytestmark = pytest.mark.slow


# --- both APIs


@in_face
async def test_only_what_the_user_acks_is_acked(face, settings):
    async with opened(face, settings) as conn, face.block(consume(conn)) as events:
        taken = [await face.next(events) for _ in range(3)]
        await face.do(events.ack(taken[1]))
        await face.do(events.nak(taken[2], action=NakAction.PARK))
        with pytest.raises(InvalidArgument):
            await face.do(events.ack(0))
    assert rest_of_group(settings) == ([0, 3, 4], [2])


@pytest.mark.parametrize(
    ("on_error", "expected"),
    [(None, ([1, 2, 3, 4], [])), (NakAction.PARK, ([2, 3, 4], [1])), (NakAction.STOP, ([1, 2, 3, 4], []))],
)
@in_face
async def test_on_error_spares_the_rest_of_a_batch(face, settings, on_error, expected):
    async with opened(face, settings) as conn:
        with suppress(KeyError):
            async with face.block(consume(conn, on_error=on_error)) as events:
                await face.do(events.ack(await face.next(events)))
                await face.next(events)
                raise KeyError
    assert rest_of_group(settings) == expected


@in_face
async def test_on_error_applies_to_the_events_of_all_workers(face, settings):
    async def work(events):
        _ = await anext(events) if face is AIO else next(events)
        raise KeyError

    async with opened(face, settings) as conn:
        with suppress(KeyError):
            async with face.block(consume(conn, on_error=NakAction.PARK)) as events:
                await face.next(events)
                await face.join(face.start(work(events)))
    assert rest_of_group(settings) == ([2, 3, 4], [0, 1])


@in_face
async def test_a_nak_with_stop_ends_the_loop_at_once_and_keeps_the_event(face, settings):
    async with opened(face, settings) as conn, face.block(consume(conn)) as events:
        await face.do(events.ack(await face.next(events)))
        await face.do(events.nak(await face.next(events), action=NakAction.STOP))
        assert [event async for event in face.each(events)] == []
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])


@in_face
async def test_cancel_hands_out_nothing_more_of_a_batch(face, settings):
    async with opened(face, settings) as conn:
        for subscription in (conn.subscribe("people"), consume(conn)):
            async with face.block(subscription) as events:
                assert [events.cancel() or event.number async for event in face.each(events)] == [0]
    assert rest_of_group(settings) == (ALL_FIVE, [])


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@pytest.mark.parametrize(("face", "is_cancelled"), [(AIO, False), (BLOCKING, False), (BLOCKING, True)])
@in_face
async def test_the_block_ends_when_its_acks_are_written(face, settings, caplog, is_cancelled):
    class Slow(trio.abc.Stream):
        def __init__(self, stream):
            self.receive_some, self.aclose, self._stream = stream.receive_some, stream.aclose, stream

        async def send_all(self, data):
            await trio.sleep(0.01)
            await self._stream.send_all(data)
            written.append(bytes(data))

        receive_some = aclose = wait_send_all_might_not_block = None

    async def connect(host, port):
        return Slow(await trio.open_tcp_stream(host, port))

    async def consume_one(conn):
        with blocking.CancelScope() as scope:
            async with face.block(consume(conn, in_flight=1)) as events:
                event = await face.next(events)
                await face.do(events.nak(event, action=NakAction.PARK, message=f"done with {event.number}"))
                if is_cancelled:
                    scope.cancel()
        assert f"done with {event.number}".encode() in b"".join(written)

    written = []
    conn = face.module.open_connection(settings.replace(close_timeout=PATIENCE), connect=connect)
    async with face.block(conn), face.fail_after(PATIENCE / 2):
        # Two at a time, because both wait for the same writer.
        for task in [face.start(consume_one(conn)) for _ in range(2)]:
            await face.join(task)
    assert "may not have been sent" not in caplog.text


@in_face
async def test_the_block_does_not_wait_long_for_a_silent_server(face, server, settings, caplog):
    async with opened(face, settings.replace(close_timeout=0.05)) as conn:
        async with face.fail_after(PATIENCE), face.block(consume(conn)) as events:
            event = await face.next(events)
            server.call(lambda node: node.faults.pause())
            await face.do(events.ack(event))
        server.call(lambda node: node.faults.resume())
    assert ("may not have been sent within 0.05 s (close_timeout)" in caplog.text) == settings.grpc


# --- asyncio


@in_face
async def test_aio_passes_on_the_event_that_has_woken_a_cancelled_task(settings):
    async with aio.open_connection(settings) as conn, consume(conn, in_flight=10) as events:
        for _ in range(5):
            await anext(events)
        first = asyncio.ensure_future(anext(events))
        await conn.ping()
        second = asyncio.ensure_future(anext(events))
        await conn.ping()
        # This blocks the loop, so the first task is woken and cannot take the event.
        write(settings, 1)
        wait_until(lambda: events.statistics().buffered_events)
        await cancel(first)
        assert (await asyncio.wait_for(second, PATIENCE / 10)).number == 5


@in_face
async def test_aio_can_ack_what_was_taken_with_wait_for(settings):
    async with aio.open_connection(settings) as conn, consume(conn) as events:
        for _ in ALL_FIVE:
            await events.ack(await asyncio.wait_for(anext(events), PATIENCE))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(events), 0.01)
    assert rest_of_group(settings) == ([], [])


# --- blocking code


def test_a_thread_that_is_cancelled_can_still_ack(settings):
    with blocking.open_connection(settings) as conn, consume(conn) as events:
        event = next(events)
        with blocking.CancelScope() as scope:
            scope.cancel()
            events.ack(event)
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])
