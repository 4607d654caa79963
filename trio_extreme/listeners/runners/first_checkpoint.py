"""Finds the checkpoint that a listener stores at its first start or in a rebuild, before it has handled an event.

A gap after a stored checkpoint stops a listener. So this checkpoint must lie after the events that are already gone,
for whichever replica or later process reads it.
"""

from contextlib import suppress
from functools import partial
from typing import Any

import trio

from trio_extreme.checkpoints.texts import BEFORE_FIRST
from trio_extreme.errors import AccessDenied, BadRequest, NotMaster, StreamNotFound, TemporaryError, Unsupported
from trio_extreme.listeners.failures.retry_logging import Outage
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.values import ALL, END, Position
from trio_extreme.operations.reading import LAST, RECREATION_TIMEOUT, ProbeStream, ReadStream, SearchStream
from trio_extreme.reading.event_refs import origin_of

STORING_END = "the active replica to store the checkpoint for start=END"


def needs_server(source: Source) -> bool:
    """Return whether `find_first_checkpoint` asks the server."""
    return source.start is END or source.needs_all


async def find_first_checkpoint(source: Source, who: str) -> int | Position:
    """Return the checkpoint that `start` asks for. `who` waits for a server that is offline."""
    if source.needs_all:
        find = _find_end if source.start is END else _find_beginning
        return await Outage(who, "the server").retry(partial(find, source))
    await trio.lowlevel.checkpoint_if_cancelled()
    return await source.find_end(who) if source.start is END else source.rebuilt


async def find_rebuilt_checkpoint(source: Source) -> int | Position:
    """Return the checkpoint of a rebuild. One that accepts hidden events does so for all replicas."""
    await trio.lowlevel.checkpoint_if_cancelled()
    if source.stream != ALL and not source.needs_all and source.has_server:
        # Such a rebuild also works without the server.
        with suppress(TemporaryError):
            return await _find_beginning(source)
    return source.rebuilt


async def _find_end(source: Source) -> int:
    last = await _find_last_number(source)
    if last is None:
        source.loose_start = BEFORE_FIRST
    return BEFORE_FIRST if last is None else last


async def _find_beginning(source: Source) -> int:
    """Return the number before the first event from `start` on that the stream still has, or will get."""
    before: Any = source.rebuilt
    deleted = before
    while True:
        with suppress(StreamNotFound):
            first, last = await source.next_in_stream(before)
            break
        number = await _find_last_number(source)
        if number is None:
            source.loose_start = before
        if number is None or number <= deleted:
            return int(deleted)
        deleted = number
        # Those events may have just created or recreated the stream.
        await trio.sleep(RECREATION_TIMEOUT)
    if first is None:
        return int(max(before, last))
    # After a projection's hidden link, a checkpoint would look like one from before a reset.
    checkpoint: int = before if origin_of(first, source.stream) else first.checkpoint - 1
    # On a capped stream, the next append hides that event, perhaps before the subscription has read it.
    source.loose_start = checkpoint
    return checkpoint


async def _find_last_number(source: Source) -> int | None:
    """Return the stream's last number, even after a soft delete. None if it is deleted, and this user cannot tell."""
    last = await _ask(source, ProbeStream)
    if last is None and not source.engine.settings.read_only:
        # Over gRPC, only the rejection of an append has the number.
        with suppress(AccessDenied, BadRequest, NotMaster, Unsupported):
            return await _ask(source, SearchStream)
    return last


async def _ask(source: Source, kind: type[ReadStream]) -> int | None:
    read = kind(source.stream, LAST, 1, backwards=True, resolve_links=False, require_master=False)
    try:
        page = await source.engine.requests.call(read, source.credentials)
    except StreamNotFound as error:
        return error.last_number  # noqa: ASYNC910 - the call has waited
    return page.last_number
