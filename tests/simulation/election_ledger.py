"""The appends of a day of elections, and the checks against the events that the cluster has stored."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count, pairwise
from math import inf
from uuid import UUID

import trio

from tests.simulation.trace import Trace
from trio_extreme import ANY, Connection, NewEvent, OutcomeUnknown, TrioExtremeError, WriteResult, WrongExpectedVersion
from trio_extreme.embedded.storage.store import Store


@dataclass(eq=False)
class Append:
    """One call. Each event has its serial number as its id and as its type."""

    client: str
    stream: str
    serials: Sequence[int]
    expected: int
    began: float
    ended: float = inf
    outcome: WriteResult | TrioExtremeError | None = None

    def __str__(self) -> str:
        return f"append {list(self.serials)} of {self.client} to {self.stream!r}, expecting {self.expected}"


class ElectionLedger:
    """Makes appends, and remembers them in the order of the calls."""

    def __init__(self, trace: Trace) -> None:
        self.appends: list[Append] = []
        #: By stream, the highest event number that was acknowledged.
        self.last_numbers: dict[str, int] = {}
        self._trace = trace
        self._serials = count(1)

    async def append(self, client: str, conn: Connection, stream: str, *, size: int = 1, expected: int = ANY) -> Append:
        """Append `size` events. An error becomes the outcome."""
        serials = [next(self._serials) for _ in range(size)]
        append = Append(client, stream, serials, expected, trio.current_time())
        self.appends.append(append)
        self._trace.note(client, str(append))
        events = [NewEvent(str(serial), id=UUID(int=serial)) for serial in serials]
        try:
            append.outcome = result = await conn.append(stream, events, expected=expected)
            self.last_numbers[stream] = max(result.last, self.last_numbers.get(stream, -1))
        except TrioExtremeError as error:
            append.outcome = error
        append.ended = trio.current_time()
        self._trace.note(client, f"{serials}: {append.outcome!r}")
        return append

    def problems(self, store: Store, *, ordered: Sequence[str]) -> Iterator[str]:
        """Yield the broken promises. The clients in `ordered` promise the order of calls that overlap, too."""
        for stream in dict.fromkeys(append.stream for append in self.appends):
            stored = [int(record.event.event_type) for record in store.records(stream)]
            yield from (f"event {serial} is stored {n} times" for serial, n in Counter(stored).items() if n > 1)
            numbers = {serial: number for number, serial in enumerate(stored)}
            appends = [append for append in self.appends if append.stream == stream]
            for append in appends:
                if problem := _check(append, [numbers[serial] for serial in append.serials if serial in numbers]):
                    yield f"{append} {problem}: {append.outcome!r}"
            for client in ordered:
                written = [one for one in appends if one.client == client and isinstance(one.outcome, WriteResult)]
                for earlier, later in pairwise(written):
                    if earlier.outcome.first > later.outcome.first:
                        yield f"{later} overtook {list(earlier.serials)}"


def _check(append: Append, numbers: list[int]) -> str:
    """Return what is wrong with an append whose events are stored under these numbers, or ""."""
    outcome = append.outcome
    if numbers and numbers != list(range(numbers[0], numbers[0] + len(append.serials))):
        return f"is torn, at {numbers}"
    if numbers and append.expected != ANY and numbers[0] != append.expected + 1:
        return f"is stored at {numbers} against its expectation"
    if isinstance(outcome, WriteResult):
        is_right = numbers == list(range(outcome.first, outcome.last + 1))
        return "" if is_right else f"is stored at {numbers or 'no number'}"
    if isinstance(outcome, WrongExpectedVersion) and append.expected != ANY:
        return "was refused, but is stored" if numbers else ""
    return "" if isinstance(outcome, OutcomeUnknown) else "failed"
