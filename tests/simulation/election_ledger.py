"""The changes of a day of elections, and the checks against the events that the cluster has stored."""

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import count, pairwise
from math import inf
from uuid import UUID

import trio

from tests.simulation.trace import Trace
from tests.support.no_answer import NO_ANSWER
from trio_extreme import (
    ANY,
    Admin,
    AppendsFailed,
    Connection,
    NewAppend,
    NewEvent,
    OutcomeUnknown,
    TrioExtremeError,
    WriteResult,
    WrongExpectedVersion,
)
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
    #: True if `append_many` has listed it as not written.
    is_left_out: bool = False

    @property
    def events(self) -> list[NewEvent]:
        return [NewEvent(str(serial), id=UUID(int=serial)) for serial in self.serials]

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
        # The parts of each atomic append.
        self._atomic: list[list[Append]] = []
        # The appends of each `append_many`.
        self._loads: list[list[Append]] = []
        # By login, the error of each change of a user's name, or None if it succeeded. The name is the index.
        self._renamings: dict[str, list[TrioExtremeError | None]] = {}

    async def append(self, client: str, conn: Connection, stream: str, *, size: int = 1, expected: int = ANY) -> Append:
        """Append `size` events. An error becomes the outcome."""
        append = self._begin(client, stream, size, expected)
        try:
            self._end(append, await conn.append(stream, append.events, expected=expected))
        except TrioExtremeError as error:
            self._end(append, error)
        return append

    async def append_atomically(self, client: str, conn: Connection, expected: Mapping[str, int]) -> None:
        """Append an event to each of these streams. Each part is recorded as an append of its own."""
        parts = [self._begin(client, stream, 1, number) for stream, number in expected.items()]
        self._atomic.append(parts)
        try:
            outcomes = await conn.append_atomically([NewAppend(one.stream, one.events, one.expected) for one in parts])
        except TrioExtremeError as error:
            outcomes = [error] * len(parts)
        for part, outcome in zip(parts, outcomes, strict=True):
            self._end(part, outcome)

    async def append_many(self, client: str, conn: Connection, streams: Sequence[str]) -> None:
        """Append an event to each of these streams, in one call."""
        parts = [self._begin(client, stream, 1, ANY) for stream in streams]
        self._loads.append(parts)
        try:
            written = dict(enumerate(await conn.append_many([NewAppend(one.stream, one.events) for one in parts])))
        except AppendsFailed as failure:
            written = failure.written
            for index in failure.in_doubt:
                self._end(parts[index], OutcomeUnknown("append_many lists it as in doubt"))
            for index in failure.not_written:
                parts[index].is_left_out = True
                self._end(parts[index], failure.error)
            is_blocked = failure.in_doubt or max(written, default=-1) > failure.not_written[0]
            if not (is_blocked and isinstance(failure.error, NO_ANSWER)):
                self._trace.problem(f"append_many gave up without need: {failure}")
        for index, result in written.items():
            self._end(parts[index], result)

    async def rename(self, admin: Admin, login: str) -> None:
        """Give a user the next full name. Each such change adds an event to the user's stream."""
        errors = self._renamings.setdefault(login, [])
        try:
            await admin.update_user(login, full_name=str(len(errors)), groups=())
        except TrioExtremeError as error:
            errors.append(error)
        else:
            errors.append(None)
        self._trace.note("admin", f"name {len(errors) - 1} of {login}: {errors[-1]!r}")

    def _begin(self, client: str, stream: str, size: int, expected: int) -> Append:
        append = Append(client, stream, [next(self._serials) for _ in range(size)], expected, trio.current_time())
        self.appends.append(append)
        self._trace.note(client, str(append))
        return append

    def _end(self, append: Append, outcome: WriteResult | TrioExtremeError) -> None:
        append.outcome, append.ended = outcome, trio.current_time()
        if isinstance(outcome, WriteResult):
            self.last_numbers[append.stream] = max(outcome.last, self.last_numbers.get(append.stream, -1))
        self._trace.note(append.client, f"{append.serials}: {outcome!r}")

    def problems(self, store: Store, *, ordered: Sequence[str]) -> Iterator[str]:
        """Yield the broken promises. The clients in `ordered` promise the order of calls that overlap, too."""
        yield from self._problems_of_admin(store)
        yield from self._problems_of_loads(store)
        for parts in self._atomic:
            if len({part.serials[0] in stored_serials(store, part.stream) for part in parts}) > 1:
                yield f"{parts[0]} is stored without the other part of its atomic append, or the reverse"
        for stream in dict.fromkeys(append.stream for append in self.appends):
            stored = stored_serials(store, stream)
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

    def _problems_of_loads(self, store: Store) -> Iterator[str]:
        for parts in self._loads:
            positions = {
                int(record.event.event_type): record.position
                for stream in {part.stream for part in parts}
                for record in store.records(stream)
            }
            for earlier, later in pairwise(part for part in parts if part.serials[0] in positions):
                if positions[earlier.serials[0]] > positions[later.serials[0]]:
                    yield f"in one append_many, {later} overtook {list(earlier.serials)}"

    def _problems_of_admin(self, store: Store) -> Iterator[str]:
        for login, errors in self._renamings.items():
            names = Counter(json.loads(record.event.data)["fullName"] for record in store.records(f"$user-{login}"))
            for index, error in enumerate(errors):
                times = names[str(index)]
                if not (times <= 1 if isinstance(error, OutcomeUnknown) else error is None and times == 1):
                    yield f"change {index} of user {login} was made {times} times, and its error is {error!r}"


def stored_serials(store: Store, stream: str) -> list[int]:
    return [int(record.event.event_type) for record in store.records(stream)]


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
    if append.is_left_out or (isinstance(outcome, WrongExpectedVersion) and append.expected != ANY):
        return "was refused, but is stored" if numbers else ""
    return "" if isinstance(outcome, OutcomeUnknown) else "failed"
