"""An append to several streams, which is written whole or not at all.

For the engine it is an append to one of them, its *primary stream*, because any stream shows whether all were written.
The primary stream is the one whose expected version protects a retry best. That matters after a restart or an
election: a server then recognises a retry only if every stream expects a number or NO_STREAM. If only some do, it
refuses the retry although it was written, and the engine then finds the events in the primary stream.
"""

from collections.abc import Mapping, Sequence
from itertools import dropwhile
from typing import Any, NamedTuple
from uuid import UUID

from trio_extreme.errors import ServerError, StreamDeleted, WrongExpectedVersion
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import NO_STREAM, STREAM_EXISTS, Position, WriteResult
from trio_extreme.operations.base import Feature, Operation
from trio_extreme.operations.resending import rule_for_append

ATOMIC_APPENDS = Feature("atomic appends to several streams", "25.1.0")
CHECKS = Feature("checks on streams that an atomic append does not write to", "26.0.3")


class Properties(NamedTuple):
    """The metadata of an event, and the name of the format of its data."""

    values: dict[str, Any]
    format: str


class Part(NamedTuple):
    """The share of one stream."""

    stream: str
    expected: int
    events: Sequence[NewEvent]
    #: One for each event.
    properties: Sequence[Properties]


class AtomicResult(NamedTuple):
    """The last number of the primary stream, and those of the streams as far as they are known."""

    last: int
    numbers: Mapping[str, int]
    position: Position | None

    def of(self, part: Part) -> WriteResult:
        last = self.numbers[part.stream]
        return WriteResult(last - len(part.events) + 1, last, self.position)


class AtomicRefusal(WrongExpectedVersion):
    """The streams that conflict, as the engine needs them: its own attributes are those of the primary stream.

    Unless it `is_complete`, other streams may conflict too.
    """

    def __init__(self, primary: Part, conflicts: Sequence[WrongExpectedVersion], *, is_complete: bool) -> None:
        actual = next((one.actual for one in conflicts if one.stream == primary.stream), None)
        super().__init__(primary.stream, primary.expected, actual)
        self.args = (", and ".join(map(str, conflicts)),)
        self.conflicts = tuple(conflicts)
        self.is_complete = is_complete


class PartlyRepeated(AtomicRefusal):
    """Some streams have their events already, and the others would accept theirs. 25.1 does not say which."""

    def __init__(self, primary: Part, parts: Sequence[Part]) -> None:
        conflict = WrongExpectedVersion("", None, None)
        names = ", ".join(repr(part.stream) for part in parts)
        conflict.args = (f"some of the streams {names} already have events with these ids, and others do not",)
        super().__init__(primary, [conflict], is_complete=False)


class OneIsDeleted(StreamDeleted):
    """One of these streams is deleted. Its `stream` is empty, because the server may have named a living one."""

    def __init__(self, suspects: Sequence[Part]) -> None:
        super().__init__("")
        self.args = (f"one of the streams {', '.join(repr(part.stream) for part in suspects)} was deleted",)
        self.suspects = {part.stream: part.expected for part in suspects}


class AppendAtomically(Operation[AtomicResult]):
    """Write the events of all parts, if each stream and each of `checks` has its expected version."""

    # Followers never pass it on.
    require_master = None

    def __init__(self, parts: Sequence[Part], checks: Mapping[str, int]) -> None:
        self.parts = parts
        self.checks = checks
        primary = max(parts, key=lambda part: (part.expected >= 0, part.expected == NO_STREAM))
        self.primary = primary
        self.lookup_stream = primary.stream
        self.is_unconditional = primary.expected < NO_STREAM
        self.resend = rule_for_append(primary.expected, is_empty=False)
        # As for an append, a stream and its metadata share one order.
        streams = (primary.stream, *(part.stream for part in parts), *checks)
        self.changed_stream, *self.other_streams = dict.fromkeys(stream.removeprefix("$$") for stream in streams)

    @property
    def event_ids(self) -> Sequence[UUID]:
        return [event.id for part in self.parts for event in part.events]

    @property
    def lookup_ids(self) -> Sequence[UUID]:
        return [event.id for event in self.primary.events]

    def found(self, first: int, last: int) -> AtomicResult:  # noqa: ARG002 - the primary stream knows its count
        numbers = {part.stream: part.expected + len(part.events) for part in self.parts if part.expected >= 0}
        return AtomicResult(last, numbers | {self.primary.stream: last}, None)

    def is_conclusive(self, refusal: ServerError) -> bool:
        """True if one written stream is still at its number, and another stream has passed its own for good."""
        if isinstance(refusal, PartlyRepeated):
            return all(part.expected >= 0 for part in self.parts)
        if not isinstance(refusal, AtomicRefusal) or not refusal.is_complete:
            return False
        conflicting = {conflict.stream for conflict in refusal.conflicts}
        is_unwritten = any(part.expected >= 0 and part.stream not in conflicting for part in self.parts)
        return is_unwritten and any(map(_has_passed, refusal.conflicts))

    def deleted(self, named: str) -> StreamDeleted:
        """Return the error if a server that reports one stream calls this one deleted.

        It names the first stream that it refuses, for whatever reason, if any of them is deleted.
        """
        suspects = list(dropwhile(lambda part: part.stream != named, self.parts)) or self.parts
        if len(suspects) > 1:
            return OneIsDeleted(suspects)
        return StreamDeleted(suspects[0].stream, perhaps_softly=suspects[0].expected == STREAM_EXISTS)


def _has_passed(conflict: WrongExpectedVersion) -> bool:
    return conflict.expected is not None and conflict.actual is not None and 0 <= conflict.expected < conflict.actual
