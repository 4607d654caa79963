"""Checks and carries out an atomic append, and reads from its streams what the server's answer leaves open."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from trio_extreme.client import validation
from trio_extreme.client.properties import to_properties
from trio_extreme.engine.append_lookup import MAX_EVENTS, AppendLookup
from trio_extreme.engine.page_sizes import PageSizer
from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import (
    AppendConflict,
    InvalidArgument,
    OutcomeUnknown,
    ServerError,
    StreamDeleted,
    StreamNotFound,
    TrioExtremeError,
    WrongExpectedVersion,
    refuse,
)
from trio_extreme.model.appends import NewAppend, read_appends, read_events
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import ANY, STREAM_EXISTS, Credentials, WriteResult, check_expected
from trio_extreme.operations.atomic import AppendAtomically, AtomicRefusal, OneIsDeleted, Part, PartlyRepeated
from trio_extreme.operations.reading import LAST, ReadStream


class AtomicAppend:
    """One call of `Connection.append_atomically`."""

    def __init__(self, requests: RequestManager, operation: AppendAtomically, credentials: Credentials | None) -> None:
        self._requests = requests
        self._operation = operation
        self._credentials = credentials
        self._began = requests.now()
        self._deadline = requests.deadline()

    async def run(self) -> list[WriteResult]:
        try:
            result = await self._requests.call(self._operation, self._credentials)
        except PartlyRepeated as refusal:
            raise AppendConflict(await self._find_repeated() or refusal.conflicts) from None  # noqa: ASYNC120 - as below
        except AtomicRefusal as refusal:
            raise AppendConflict(refusal.conflicts) from None
        except OneIsDeleted as refusal:
            raise await self._find_deleted(refusal) from None  # noqa: ASYNC120 - a cancelled caller wants no outcome
        numbers = dict(result.numbers)
        for part in self._operation.parts:
            if part.stream not in numbers:
                numbers[part.stream] = await self._find_last_number(part)
        return [result._replace(numbers=numbers).of(part) for part in self._operation.parts]

    async def _find_deleted(self, refusal: OneIsDeleted) -> StreamDeleted:
        """Return the error that names the deleted stream, or the refusal if the user cannot read that stream."""
        missing = None
        for stream, expected in refusal.suspects.items():
            read = ReadStream(stream, LAST, 1, backwards=True, resolve_links=False, require_master=None)
            with suppress(ServerError):
                try:
                    await self._requests.call(read, self._credentials, deadline=self._deadline)
                except StreamDeleted as error:
                    return error  # noqa: ASYNC910 - the failed call was a checkpoint
                except StreamNotFound:
                    if expected == STREAM_EXISTS:
                        missing = missing or StreamDeleted(stream, perhaps_softly=True)
        return missing or refusal  # noqa: ASYNC910 - there are several suspects

    async def _find_repeated(self) -> list[WrongExpectedVersion]:
        """Return the conflicts of the streams that show their events already, as later servers report them."""
        conflicts = []
        for part in self._operation.parts:
            ids = [event.id_bytes for event in part.events]
            # The earlier append may be of any age.
            lookup = AppendLookup(part.stream, [ids], oldest=0.0, floor=max(part.expected + 1, 0))
            with suppress(TrioExtremeError):
                await self._search(lookup)
            if lookup.numbers_of(ids):
                conflicts.append(WrongExpectedVersion(part.stream, part.expected, lookup.last_number))
        return conflicts  # noqa: ASYNC910 - there are several parts

    async def _search(self, lookup: AppendLookup) -> None:  # noqa: ASYNC910 - a new lookup is not done
        sizer = PageSizer(MAX_EVENTS)
        while not lookup.done:
            page = await self._requests.call(lookup.operation(sizer.count), self._credentials, deadline=self._deadline)
            lookup.take(page)
            sizer.learn(len(page.events), page.size)

    async def _find_last_number(self, part: Part) -> int:
        """Search a stream for its events, after an append without an answer has turned out to be written."""
        ids = [event.id_bytes for event in part.events]
        lookup = AppendLookup(part.stream, [ids], self._began)
        problem: TrioExtremeError | None = None
        try:
            await self._search(lookup)
        except TrioExtremeError as error:
            problem = error
        if numbers := lookup.numbers_of(ids):
            return numbers[1]  # noqa: ASYNC910 - a page was read
        msg = f"the append was written, but no answer came, and stream {part.stream!r} does not show its event numbers"
        raise OutcomeUnknown(f"{msg}; do not retry the append", self._operation.event_ids) from problem


def plan_atomic_append(appends: Iterable[NewAppend], checks: Mapping[str, int] | None, limit: int) -> AppendAtomically:
    """Check the arguments, and return the operation. Raises `InvalidArgument`, and `FrameTooLarge` past the limit."""
    parts = [_check_part(*append, limit) for append in read_appends(appends, limit)]
    if not parts:
        raise InvalidArgument("appends must not be empty: servers check streams only together with an append")
    if checks is not None and not isinstance(checks, Mapping):
        refuse("checks", "a dict from the names of streams to their expected versions", checks)
    checked = {validation.check_stream(stream): check_expected(one) for stream, one in (checks or {}).items()}
    check_names([*(part.stream for part in parts), *checked])
    ids = [event.id_bytes for part in parts for event in part.events]
    if len(set(ids)) < len(ids):
        raise InvalidArgument(
            "events: two have the same id, so a server would reject a retry; give each event a unique id"
        )
    return AppendAtomically(parts, {stream: expected for stream, expected in checked.items() if expected != ANY})


def _check_part(stream: str, events: NewEvent | Iterable[NewEvent], expected: int, limit: int) -> Part:
    stream = validation.check_stream(stream)
    batch = read_events(events, limit)
    if not batch:
        raise InvalidArgument(f"events: stream {stream!r} has none; to check it without writing, put it into `checks`")
    return Part(stream, check_expected(expected), batch, [to_properties(stream, one) for one in batch])


def check_names(streams: Sequence[str]) -> None:
    """Refuse names that a server takes for one stream. It would write the events of both to the first."""
    seen: dict[str, str] = {}
    for stream in streams:
        if not stream.strip():
            refuse("stream", "more than white space in an atomic append", stream)
        key = "".join(map(_capital, stream))
        if seen.get(key) == stream:
            raise InvalidArgument(
                f"stream {stream!r} is given twice; put all its events into one NewAppend, and omit it from `checks`"
            )
        if key in seen:
            msg = f"streams {seen[key]!r} and {stream!r} differ only in case, which servers confuse in an atomic append"
            raise InvalidArgument(f"{msg}; append to them separately")
        seen[key] = stream


def _capital(letter: str) -> str:
    """Return the upper case of a letter as .NET does, where no letter becomes two: "ß" stays, and "ᾳ" becomes "ᾼ"."""
    return next(form for form in (letter.upper(), letter.title(), letter) if len(form) == 1)
