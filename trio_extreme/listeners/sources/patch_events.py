"""Passes the events of a patch to its handler: all that still exist, or else it raises. `Runner` calls it.

A follower that lags reports its own end as the end of the events, and so does a secondary index.

Rule 1: a patch that has come to its last checkpoint is complete, and needs the server no more.
Rule 2: an earlier end counts only on a server that had reached that checkpoint before the read began. A check after the
read would pass for a follower that has caught up in between.
Rule 3: after any other end, the patch continues from its last event, so the handler gets no event twice.
Rule 4: each server must have the log of the checkpoint, or the handler would get events that the listener never had.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, cast

import trio

from trio_extreme.checkpoints.event_refs import Known
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.failures.retry_logging import Outage
from trio_extreme.listeners.handlers import STOP
from trio_extreme.listeners.sources.source import Source, checkpoint_before
from trio_extreme.listeners.waiting.stalls import describe
from trio_extreme.model.events import Event
from trio_extreme.model.notices import CaughtUp, Checkpoint, Notice, StreamMissing
from trio_extreme.model.values import START, Position
from trio_extreme.operations.reading import RECREATION_TIMEOUT

_FOLLOWER_TIMEOUT = 5.0
"""Seconds in which a follower or an index has to reach the checkpoint, which a replica may have got from the leader."""

_POLL_INTERVAL = 0.1


class PatchEvents:
    """The events of one patch, from `first` up to the furthest checkpoint that is `stored`.

    `handle` gets single events, or with `batch` lists of up to that many.
    """

    def __init__(
        self,
        source: Source,
        who: str,
        handle: Callable[[Any], Awaitable[object]],
        first: int | Position,
        stored: Known,
        *,
        batch: int | None = None,
    ) -> None:
        #: Describes the patch's current wait in log messages.
        self.awaited = "the server to send the first events of its patch"
        self._source = source
        self._who = who
        self._handle = handle
        self._batch = batch
        self._first = START if first == 0 else first
        self._last: Any = max(stored.checkpoints)
        self._event_ref = stored.event_ref
        # The checkpoint up to which the patch has come.
        self._done: int | Position | None = None
        self._is_complete = False

    async def replay(self) -> None:
        """Handle the events. Raises `CheckpointError` if the server stays behind the checkpoint, or has another log."""
        source = self._source
        deadline = trio.current_time() + _FOLLOWER_TIMEOUT
        while True:
            server = source.server
            done = self._done
            if await self._has_server_reached():
                await self._read()
                if self._is_complete or (await self._has_index_reached() and source.server == server):
                    return
            if source.server != server or self._done != done:
                deadline = trio.current_time() + _FOLLOWER_TIMEOUT
            elif trio.current_time() >= deadline:
                raise CheckpointError(
                    f"{self._who} is at {self._last}, but the server has not come so far, so the patch would miss "
                    "events: connect to the server that the listener uses, or to the leader of its cluster"
                )
            await trio.sleep(_POLL_INTERVAL)

    async def _has_server_reached(self) -> bool:
        if self._last == self._source.rebuilt:
            # The listener has handled nothing, and its `start` may lie in the future.
            return True
        return await Outage(self._who, "the server").retry(partial(self._source.has_reached, self._last))

    async def _has_index_reached(self) -> bool:
        if not self._source.may_use_index:
            return True
        frontier = await self._source.find_next(self._done or checkpoint_before(self._first))
        return frontier.covers(self._last)

    async def _read(self) -> None:
        if not await self._read_to_end():
            # The events may have just recreated the stream.
            await trio.sleep(RECREATION_TIMEOUT)
            await self._read_to_end()

    async def _read_to_end(self) -> bool:
        """Handle the events that the server has. Return False if the stream was missing from the start."""
        after = self._done
        async with self._source.subscribe(after=after, start=self._first if after is None else START) as events:
            events._use_check(self._source.new_check(self._who, Known((), self._event_ref)))
            while not self._is_complete:
                items = await events.next_list_with_notices() if self._batch else [await events.next_with_notices()]
                if isinstance(items[0], StreamMissing):
                    return self._done != after
                if isinstance(items[0], CaughtUp):
                    break
                if isinstance(items[0], Checkpoint):
                    self._advance(items[0].position)
                elif not isinstance(items[0], Notice):
                    await self._take(cast("Sequence[Event]", items))
        return True

    async def _take(self, events: Sequence[Event]) -> None:
        self._advance(events[-1].checkpoint)
        wanted = [event for event in events if event.checkpoint <= self._last]
        size = self._batch or 1
        for start in range(0, len(wanted), size):
            part = wanted[start : start + size]
            given = part if self._batch else part[0]
            self.awaited = f"the handler of its patch, at {describe(given)}"
            if await self._handle(given) is STOP:
                self._is_complete = True
                return
            self.awaited = f"the server to send the events of its patch after {part[-1]!r}"

    def _advance(self, checkpoint: int | Position) -> None:
        self._done = checkpoint
        self._is_complete = checkpoint >= self._last
