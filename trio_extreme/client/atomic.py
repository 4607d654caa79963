"""Carries out an atomic append, and reads from its streams what the server's answer leaves open."""

from __future__ import annotations

from contextlib import suppress

from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import (
    AppendConflict,
    OutcomeUnknown,
    ServerError,
    StreamDeleted,
    StreamNotFound,
    TrioExtremeError,
)
from trio_extreme.model.values import STREAM_EXISTS, Credentials, WriteResult
from trio_extreme.operations.append_lookup import MAX_EVENTS, AppendLookup
from trio_extreme.operations.atomic import AppendAtomically, AtomicRefusal, OneIsDeleted, Part
from trio_extreme.operations.reading import LAST, PageSizer, ReadStream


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

    async def _find_last_number(self, part: Part) -> int:
        """Search a stream for its events, after an append without an answer has turned out to be written."""
        ids = [event.id_bytes for event in part.events]
        lookup, sizer = AppendLookup(part.stream, [ids], self._began), PageSizer(MAX_EVENTS)
        problem: TrioExtremeError | None = None
        try:
            while not lookup.done:
                read = lookup.operation(sizer.count)
                page = await self._requests.call(read, self._credentials, deadline=self._deadline)
                lookup.take(page)
                sizer.learn(len(page.events), page.size)
        except TrioExtremeError as error:
            problem = error
        if numbers := lookup.numbers_of(ids):
            return numbers[1]  # noqa: ASYNC910 - a page was read
        msg = f"the append was written, but no answer came, and stream {part.stream!r} does not show its event numbers"
        raise OutcomeUnknown(f"{msg}; do not repeat it", self._operation.event_ids) from problem
