"""Writers of all kinds, which record the result of every event."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from enum import Enum, auto
from random import Random

import trio

from tests.soak.ledger import Ledger, codes_of, make_id
from trio_extreme import (
    ANY,
    NO_STREAM,
    STREAM_EXISTS,
    Connection,
    ConnectionLost,
    NewEvent,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    WrongExpectedVersion,
)

PAUSE = 0.1
"""Seconds between two appends of a writer at most."""
BATCHES = (1, 1, 1, 2, 5, 20)
SIZES = (0, 20, 200, 200, 2_000, 20_000)
"""Bytes of data in an event; the largest are as rare as batches of twenty."""

NOT_WRITTEN = (ConnectionLost, NotReady, OperationTimedOut)
"""These errors mean that the events were not written."""


class Result(Enum):
    """The result of an append."""

    WRITTEN = auto()
    WRONG_VERSION = auto()
    NOT_WRITTEN = auto()
    UNKNOWN = auto()


class Writer(ABC):
    """Appends to one stream, with event ids that no other writer has and that a checker can read."""

    def __init__(self, conn: Connection, ledger: Ledger, stream: str, number: int, random: Random) -> None:
        self.stream = stream
        self._conn = conn
        self._ledger = ledger
        self._number = number
        self._random = random
        self._sequence = 0

    async def run(self, enough: trio.Event) -> None:
        """Append until the event is set. A later call continues."""
        while not enough.is_set():
            await self.write()
            await trio.sleep(self._random.uniform(0, PAUSE))

    @abstractmethod
    async def write(self) -> None:
        """Append once, in this writer's way."""

    def new_events(self) -> list[NewEvent]:
        count = self._random.choice(BATCHES)
        size = self._random.choice(SIZES) if count < max(BATCHES) else 200
        data = self._random.randbytes(size)
        first = self._sequence
        self._sequence += count
        return [
            NewEvent("happened", data, id=make_id(self._number, sequence)) for sequence in range(first, first + count)
        ]

    async def append(self, events: Sequence[NewEvent], expected: int) -> Result:
        """Append, and record the result."""
        codes = codes_of(events)
        try:
            result = await self._conn.append(self.stream, events, expected=expected)
        except OutcomeUnknown as error:
            self._ledger.doubtful(codes)
            self._check([event_id.int for event_id in error.event_ids] == codes, f"ids of others in {error!r}")
            return Result.UNKNOWN
        except trio.Cancelled:
            self._ledger.doubtful(codes)
            raise
        except (WrongExpectedVersion, *NOT_WRITTEN) as error:
            self._ledger.refused(codes)
            return Result.WRONG_VERSION if isinstance(error, WrongExpectedVersion) else Result.NOT_WRITTEN
        self._ledger.acknowledged(self.stream, result.first, codes)
        self._check(result.last - result.first + 1 == len(codes), f"{len(codes)} events, and {result}")
        return Result.WRITTEN

    def _check(self, condition: bool, text: str) -> None:
        if not condition:
            self._ledger.report_strange(f"writer {self._number} of {self.stream}: {text}")


class AnyVersionWriter(Writer):
    """Appends to a shared stream with ANY, or with STREAM_EXISTS once it has written to it."""

    _exists = False

    async def write(self) -> None:
        expected = self._random.choice((ANY, STREAM_EXISTS)) if self._exists else ANY
        if await self.append(self.new_events(), expected) is Result.WRITTEN:
            self._exists = True


class CancellingWriter(Writer):
    """Cancels some of its appends before they are answered."""

    async def write(self) -> None:
        with trio.move_on_after(self._random.choice((0, 0.001, 0.01, 10))):
            await self.append(self.new_events(), ANY)


class SoleWriter(Writer):
    """The only writer of its stream, with expected versions.

    After an unknown outcome it appends the same events again, so no version is ever wrong.
    """

    _version: int = NO_STREAM

    async def write(self) -> None:
        events = self.new_events()
        result = await self.append(events, self._version)
        unsure = result is Result.UNKNOWN
        while unsure and result in (Result.UNKNOWN, Result.NOT_WRITTEN):
            result = await self.append(events, self._version)
        self._check(result is not Result.WRONG_VERSION, f"version {self._version} is said to be wrong")
        if result is Result.WRITTEN:
            self._version += len(events)


class CompetingWriter(Writer):
    """One of several on a stream, with version numbers: some are wrong by the time they arrive."""

    async def write(self) -> None:
        try:
            last = await self._conn.last_number(self.stream)
        except NOT_WRITTEN:
            return
        await self.append(self.new_events(), NO_STREAM if last is None else last)


class StreamCreator(Writer):
    """Creates one stream after another with NO_STREAM."""

    def __init__(self, conn: Connection, ledger: Ledger, streams: Sequence[str], number: int, random: Random) -> None:
        super().__init__(conn, ledger, streams[0], number, random)
        self._left = list(streams)

    async def write(self) -> None:
        if self._left:
            self.stream = self._left.pop()
            await self.append(self.new_events(), NO_STREAM)
        await trio.sleep(1)
