"""Retries calls until a server answers, and finds the ends of streams."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from typing import ParamSpec, TypeVar

import trio

from trio_extreme.client.connection import Connection
from trio_extreme.client.probing import ask_last_number
from trio_extreme.errors import StreamNotFound
from trio_extreme.model.backoff import backoff
from trio_extreme.model.values import NO_STREAM
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.waits import Wait, describing_waits
from trio_extreme.operations.base import NO_ANSWER

T = TypeVar("T")
P = ParamSpec("P")

logger = logging.getLogger("trio_extreme.copying")

WORKERS = 32
"""Streams that are copied or compared at the same time."""

DELAYS = 0.05, 5.0
"""The first and the longest delay between two attempts, in seconds."""


@contextmanager
def reporting_failures() -> Iterator[Callable[[Exception], None]]:
    """Yield a function for the errors of a loop that retries. From the first one on, the block counts as a wait."""
    subject, wait = object(), None

    def note(error: Exception) -> None:
        nonlocal wait
        wait = Wait(subject, f"a server: {error}")

    with describing_waits(lambda: wait):
        yield note


async def retry(call: Callable[P, Awaitable[T]], *args: P.args, **options: P.kwargs) -> T:
    """Repeat a call until a server answers it. It must be safe to repeat: a read, or a write that expects a number."""
    waits = backoff(*DELAYS)
    with reporting_failures() as note_failure:
        while True:
            try:
                return await call(*args, **options)
            except NO_ANSWER as error:
                logger.info("%s; trying again", error)
                note_failure(error)
            await trio.sleep(next(waits))


async def read_events(read: Callable[P, AsyncIterable[T]], *args: P.args, **options: P.kwargs) -> list[T]:
    """Return all events of a short read, which is repeated like a call."""

    async def collect() -> list[T]:
        return [event async for event in read(*args, **options)]

    return await retry(collect)


async def run_concurrently(work: Callable[[T], Awaitable[object]], items: Collection[T]) -> None:
    """Do the work for all items, `WORKERS` at a time. Raises the first error."""
    remaining = iter(items)
    errors: list[Exception] = []

    async def run() -> None:
        try:
            for item in remaining:
                await work(item)
        except Exception as error:  # noqa: BLE001 - it is raised below, alone even if others fail at the same moment
            errors.append(error)
            nursery.cancel_scope.cancel()
        await trio.lowlevel.checkpoint()

    async with open_plain_nursery() as nursery:
        for _ in range(min(WORKERS, len(items))):
            nursery.start_soon(run)
    if errors:
        raise errors[0]


async def last_number(conn: Connection, stream: str) -> int:
    """Return the number after which a stream continues, also if all its events are hidden. Raises `StreamDeleted`."""
    if (last := await retry(ask_last_number, conn, stream)) is not None:
        return last

    async def read() -> int:
        # 3.9 does not say it in a refusal, but here.
        reader = conn.read_stream(stream, backwards=True, count=1, resolve_links=False, require_master=True)
        try:
            async for _ in reader.pages():
                pass
        except StreamNotFound as error:
            return NO_STREAM if error.last_number is None else error.last_number
        return reader.last_number

    return await retry(read)
