"""The buffer between the reader and the consumer of a subscription, bounded in events and in bytes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Protocol

import trio

from trio_extreme.errors import TrioExtremeError
from trio_extreme.wire.framing import FrameBatch

MAX_TAKE = 4096


class Inbox(Protocol):
    """Takes the frames that the server pushes to a subscription. The reader calls these methods, so they never wait."""

    @property
    def ended(self) -> bool:
        """True if it accepts no more frames."""
        ...

    def opened(self, batch: FrameBatch, /, *, again: bool) -> None:
        """The server has confirmed the subscription; `again` after an interruption."""

    def put(self, batch: FrameBatch, /) -> None:
        """Frames have arrived, all of one command."""

    def interrupted(self) -> None:
        """The subscription has ended, and will be opened again."""

    def end(self, error: TrioExtremeError) -> None:
        """The subscription has ended for good."""


class Mailbox:
    """A memory channel of frame batches. The reader puts, and never waits; the consumer takes.

    Above a bound nothing more is accepted, and `on_overflow` is called once. The consumer gets everything that arrived
    before the end, and only then the error.
    """

    def __init__(self, max_events: int, max_bytes: int, on_overflow: Callable[[], None]) -> None:
        self._max_events = max_events
        self._max_bytes = max_bytes
        self._on_overflow = on_overflow
        self._send, self._receive = trio.open_memory_channel["FrameBatch"](inf)
        self._error: TrioExtremeError | None = None
        self._ends_in_mark = False
        self.events = 0
        self.bytes = 0

    def put(self, batch: FrameBatch) -> None:
        """Keep a batch for the consumer, unless the mailbox has ended."""
        if self._error is not None:
            return
        bodies = batch[3]
        size = sum(map(len, bodies))
        if self.events + len(bodies) > self._max_events or self.bytes + size > self._max_bytes:
            self._on_overflow()
            return
        self.events += len(bodies)
        self.bytes += size
        self._ends_in_mark = False
        self._send.send_nowait(batch)

    def opened(self, batch: FrameBatch, *, again: bool) -> None:
        """Keep a confirmation after an interruption, as the mark of a possible gap. Of several in a row, keep one."""
        if again and not self._ends_in_mark:
            self.put(batch)
            self._ends_in_mark = True

    def interrupted(self) -> None:
        """Nothing to do: the consumer still gets the events that arrived before the interruption."""

    @property
    def ended(self) -> bool:
        return self._error is not None

    def end(self, error: TrioExtremeError) -> None:
        """Accept nothing more, and raise `error` in `take` once the mailbox is empty. The first error stays."""
        if self._error is None:
            self._error = error
            self._send.close()

    async def take(self) -> list[FrameBatch]:
        """Wait for frames, and return about `MAX_TAKE` of them at most. Raises the error of `end`.

        Cancelling loses nothing. It takes everything at once. A consumer that took one batch at each turn would never
        catch up with the reader, which adds one at each turn.
        """
        try:
            batches = [await self._receive.receive()]
        except trio.EndOfChannel:
            assert self._error is not None
            raise self._error.with_traceback(None) from self._error.__cause__
        bodies = list(batches[0][3])
        with suppress(trio.WouldBlock, trio.EndOfChannel):
            while len(bodies) < MAX_TAKE:
                batches.append(self._receive.receive_nowait())
                bodies += batches[-1][3]
        self.events -= len(bodies)
        self.bytes -= sum(map(len, bodies))
        self._ends_in_mark = False
        return batches
