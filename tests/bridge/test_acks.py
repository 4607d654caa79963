"""What the consumer of a group acks, retries and parks. Each test begins with the events 0 to 4 in one batch."""

import asyncio
import signal
from contextlib import aclosing, suppress

import pytest
import trio

from tests.bridge.consuming import ALL_FIVE, consume, ctrl_c, interrupt, settings
from tests.bridge.using import (
    AIO,
    BLOCKING,
    PATIENCE,
    cancel,
    in_face,
    in_thread,
    opened,
    rest_of_group,
    until,
    wait_until,
    write,
)
from trio_extreme import InvalidArgument, NakAction, aio, blocking

__all__ = ["ctrl_c", "settings"]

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
    [(None, ([1, 2, 3, 4], [])), (NakAction.PARK, ([2, 3, 4], [1])), (NakAction.SKIP, ([2, 3, 4], []))],
)
@in_face
async def test_on_error_spares_the_rest_of_a_batch(face, settings, on_error, expected):
    async with opened(face, settings) as conn:
        with suppress(KeyError):
            async with face.block(consume(conn, auto_ack=True, on_error=on_error)) as events:
                await face.next(events)
                await face.next(events)
                raise KeyError
    assert rest_of_group(settings) == expected


@pytest.mark.parametrize("on_error", [NakAction.PARK, NakAction.SKIP])
@in_face
async def test_on_error_spares_events_that_may_be_innocent(face, settings, on_error):
    async with opened(face, settings) as conn:
        with suppress(KeyError):
            async with face.block(consume(conn, on_error=on_error)) as events:
                await face.next(events)
                await face.next(events)
                raise KeyError
    assert rest_of_group(settings) == (ALL_FIVE, [])


@in_face
async def test_on_error_takes_only_the_event_of_the_worker_that_failed(face, settings):
    async def work(events):
        _ = await anext(events) if face is AIO else next(events)
        raise KeyError

    async with opened(face, settings) as conn:
        with suppress(KeyError):
            async with face.block(consume(conn, on_error=NakAction.PARK)) as events:
                await face.next(events)
                await face.join(face.start(work(events)))
    assert rest_of_group(settings) == ([0, 2, 3, 4], [1])


@in_face
async def test_auto_ack_refuses_a_second_worker(face, settings):
    async with opened(face, settings) as conn, face.block(consume(conn, auto_ack=True)) as events:
        await face.next(events)
        with pytest.raises(trio.BusyResourceError):
            await face.join(face.start(face.next(events)))
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])


@in_face
async def test_auto_ack_acks_a_list_even_if_the_user_empties_it(face, settings):
    async with opened(face, settings) as conn, face.block(consume(conn, auto_ack=True)) as events:
        batch = await face.next(events.batches())
        count = len(batch)
        batch.clear()
    assert rest_of_group(settings) == (ALL_FIVE[count:], [])


@in_face
async def test_cancel_hands_out_nothing_more_of_a_batch(face, settings):
    async with opened(face, settings) as conn:
        for subscription in (conn.subscribe("people"), consume(conn, auto_ack=True)):
            async with face.block(subscription) as events:
                assert [events.cancel() or event.number async for event in face.each(events)] == [0]
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])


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
async def test_aio_acks_after_break_and_after_a_timeout_in_the_body(settings):
    async with aio.open_connection(settings) as conn, consume(conn, auto_ack=True) as events:
        async for event in events:
            if event.number == 2:
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    await interrupt(timeout)
    assert rest_of_group(settings) == ([3, 4], [])


@pytest.mark.parametrize(("goes_on", "rest"), [(False, ALL_FIVE), (True, [0, 2, 3, 4])])
@in_face
async def test_aio_retries_after_a_timeout_around_the_loop(settings, goes_on, rest):
    async with aio.open_connection(settings) as conn, consume(conn, auto_ack=True) as events:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                async for _ in events:
                    await interrupt(timeout)
        if goes_on:
            async for _ in events:
                break
    assert rest_of_group(settings) == (rest, [])


@in_face
async def test_aio_does_not_trust_the_loop_of_a_generator(settings):
    async def numbers(events):  # noqa: ASYNC900 - it holds nothing
        async for event in events:
            yield event.number

    async with (
        aio.open_connection(settings) as conn,
        consume(conn, auto_ack=True) as events,
        aclosing(numbers(events)) as items,
    ):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                async for _ in items:
                    await interrupt(timeout)
        assert [await anext(items), await anext(items)] == [1, 2]
    assert rest_of_group(settings) == ([0, 3, 4], [])


@in_face
async def test_aio_acks_what_was_taken_with_wait_for(settings):
    async with aio.open_connection(settings) as conn, consume(conn, auto_ack=True) as events:
        assert [(await asyncio.wait_for(anext(events), PATIENCE)).number for _ in range(5)] == ALL_FIVE
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(events), 0.01)
    assert rest_of_group(settings) == ([], [])


@in_face
async def test_aio_retries_the_event_of_a_task_that_was_cancelled_or_failed(settings):
    taken = []

    async def work(seconds):
        taken.append(await anext(events))
        await asyncio.sleep(seconds)

    async with aio.open_connection(settings) as conn, consume(conn, auto_ack=True) as events:
        await asyncio.create_task(work(0))
        with pytest.raises(TypeError):
            await asyncio.create_task(work("never"))
        task = asyncio.create_task(work(PATIENCE))
        await until(AIO, lambda: len(taken) == 3)
        await cancel(task)
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])


@in_face
async def test_aio_skips_nothing_for_the_error_of_another_task(settings):
    async def fail():
        raise KeyError

    async with aio.open_connection(settings) as conn:
        with pytest.raises(ExceptionGroup):  # noqa: PT012 - the block is the test
            async with consume(conn, auto_ack=True, on_error=NakAction.SKIP) as events, asyncio.TaskGroup() as tasks:
                async for _ in events:
                    tasks.create_task(fail())
                    await asyncio.sleep(PATIENCE)
    assert rest_of_group(settings) == (ALL_FIVE, [])


# --- blocking code


def test_blocking_acks_after_break_and_after_ctrl_c_in_the_body(settings, ctrl_c):
    with blocking.open_connection(settings) as conn, consume(conn, auto_ack=True) as events:
        for event in events:
            if event.number == 2:
                break
            with suppress(KeyboardInterrupt):
                ctrl_c()
    assert rest_of_group(settings) == ([3, 4], [])


@pytest.mark.parametrize(("goes_on", "rest"), [(False, ALL_FIVE), (True, [0, 2, 3, 4])])
@pytest.mark.parametrize("by_scope", [False, True])
def test_blocking_retries_after_an_interruption_around_the_loop(settings, ctrl_c, by_scope, goes_on, rest):
    with blocking.open_connection(settings) as conn, consume(conn, auto_ack=True) as events:
        with suppress(KeyboardInterrupt), blocking.CancelScope() as scope:
            for _ in events:
                scope.cancel() if by_scope else ctrl_c()
                conn.ping()
        if goes_on:
            for _ in events:
                break
    assert rest_of_group(settings) == (rest, [])


def test_blocking_does_not_trust_the_loop_of_a_generator(settings, ctrl_c):
    with blocking.open_connection(settings) as conn, consume(conn, auto_ack=True) as events:
        items = (event.number for event in events)
        with suppress(KeyboardInterrupt):
            for _ in items:
                ctrl_c()
        assert [next(items), next(items)] == [1, 2]
    assert rest_of_group(settings) == ([0, 3, 4], [])


def test_blocking_acks_the_event_that_was_finished_in_a_cancelled_scope(settings):
    with (
        blocking.open_connection(settings) as conn,
        blocking.CancelScope() as scope,
        consume(conn, auto_ack=True) as events,
    ):
        for _ in events:
            scope.cancel()
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])


def test_a_thread_that_is_cancelled_can_still_ack(settings):
    with blocking.open_connection(settings) as conn, consume(conn) as events:
        event = next(events)
        with blocking.CancelScope() as scope:
            scope.cancel()
            events.ack(event)
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])


def test_blocking_acks_if_the_programs_own_handler_lets_the_work_continue(settings, ctrl_c):
    with blocking.open_connection(settings) as conn:
        events = consume(conn, auto_ack=True)
        signal.signal(signal.SIGINT, lambda *_: events.cancel())
        with events:
            for _ in events:
                ctrl_c()
                break
        signal.signal(signal.SIGINT, signal.default_int_handler)
    assert rest_of_group(settings) == ([1, 2, 3, 4], [])


def test_blocking_auto_ack_works_outside_the_main_thread(settings):
    def work(conn):
        with consume(conn, auto_ack=True) as events:
            return [next(events).number for _ in range(3)]

    with blocking.open_connection(settings) as conn:
        assert in_thread(work, conn).result(PATIENCE) == [0, 1, 2]
    assert rest_of_group(settings) == ([3, 4], [])
