"""The bare loop behind the library's interface: callers are tasks, and events are objects from `async for`.

These loops still check nothing and survive nothing. They show how much of the distance to `benchmarks.bare` is the cost
of the interface.
"""

import os
import time
from collections import deque
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import trio
from trio.lowlevel import checkpoint_if_cancelled

from benchmarks import bare
from benchmarks.peer import GROUP, STREAM
from trio_extreme.wire import schema

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Self


class _Request:
    __slots__ = ("answer", "answered")

    def __init__(self) -> None:
        self.answered = trio.Event()
        self.answer = b""


async def append_pipelined(port: int, appends: int, tasks: int = bare.WINDOW) -> float:
    """Return the seconds for appends by tasks that share a reader and a writer."""
    waiting: deque[_Request] = deque()
    outbox, queued = trio.open_memory_channel[bytes](inf)

    async def write() -> None:
        async for frame in queued:
            batch = [frame]
            with suppress(trio.WouldBlock):
                while True:
                    batch.append(queued.receive_nowait())
            await stream.send_all(b"".join(batch))

    async def read() -> None:
        while True:
            for _, payload in await frames.receive():
                request = waiting.popleft()
                request.answer = payload
                request.answered.set()

    async def append() -> None:
        for number in range(appends // tasks):
            request = _Request()
            waiting.append(request)
            send(bare.encode_append(number))
            await request.answered.wait()
            bare.check_written(request.answer)

    async with bare.connected(port) as (stream, frames), trio.open_nursery() as service:
        # A single caller writes to the socket itself, as it does in the library.
        send = partial(os.write, stream.socket.fileno()) if tasks == 1 else outbox.send_nowait
        service.start_soon(write)
        service.start_soon(read)
        began = time.perf_counter()
        async with trio.open_nursery() as callers:
            for _ in range(tasks):
                callers.start_soon(append)
        took = time.perf_counter() - began
        service.cancel_scope.cancel()
    return took


async def append_in_turn(port: int, appends: int) -> float:
    """Return the seconds for appends by one task, which a reader wakes."""
    return await append_pipelined(port, appends, tasks=1)


class _Event:
    __slots__ = ("data", "id", "number", "type")

    def __init__(self, payload: bytes) -> None:
        record = schema.PersistentSubscriptionStreamEventAppeared.FromString(payload).event.event
        self.id = record.event_id
        self.type = record.event_type
        self.number = record.event_number
        self.data = record.data


class _Consumer:
    def __init__(self, stream: trio.SocketStream, frames: bare.Frames) -> None:
        self._stream = stream
        self._frames = frames
        self._events: Iterator[_Event] = iter(())
        self._acks: list[bytes] = []

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> _Event:
        await checkpoint_if_cancelled()
        while True:
            for event in self._events:
                return event
            if self._acks:
                ack = schema.PersistentSubscriptionAckEvents(
                    subscription_id=f"{STREAM}::{GROUP}", processed_event_ids=self._acks
                )
                self._acks = []
                await self._stream.send_all(bare.encode(bare.ACK, 1, ack))
            frames = await self._frames.receive()
            self._events = map(_Event, [payload for command, payload in frames if command == bare.DELIVERED])

    async def ack(self, event: _Event) -> None:
        self._acks.append(event.id)


async def acked(port: int, events: int) -> float:
    """Return the seconds to iterate over the events of a group, and to await an ack for each."""
    async with bare.connected(port) as (stream, frames):
        began = time.perf_counter()
        request = schema.ConnectToPersistentSubscription(
            subscription_id=GROUP, event_stream_id=STREAM, allowed_in_flight_messages=bare.IN_FLIGHT
        )
        await stream.send_all(bare.encode(bare.CONNECT, 1, request))
        consumer = _Consumer(stream, frames)
        numbers = size = 0
        async for event in consumer:
            number = event.number
            numbers += number
            size += len(event.data)
            await consumer.ack(event)
            if number == events - 1:
                break
        took = time.perf_counter() - began
    bare.check_all(events, numbers, size)
    return took
