"""Changes the metadata of a stream or the default ACL: reads the stored document, and writes on top of that version.

`Connection` calls this. A plain write would replace the whole document, including what protects the stream.

Rule 1: a change holds the turn of its stream from its first read to its last write, so it keeps the call order.
Rule 2: a write expects the version that was read. After a conflict the change waits, and starts again.
Rule 3: no write checks a read that ends the call. If an election may be going on, the leader confirms that read.
Rule 4: a change hands the document that it has written to the next change of the same user, which writes on top of it
without a read. Only a read shows a hard delete, so that holds for the calls that had begun when the last read ended.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, cast

import trio

from trio_extreme.engine.engine import Engine
from trio_extreme.engine.requests import Ask
from trio_extreme.errors import AccessDenied, InvalidArgument, MetadataUnreadable, WrongExpectedVersion
from trio_extreme.model.backoff import backoff
from trio_extreme.model.metadata import (
    SETTINGS,
    Acl,
    DefaultAcl,
    StreamMetadata,
    check_default_acl,
    is_complete,
    refuse_omissions,
    with_protection_of,
)
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS, Credentials, WriteResult
from trio_extreme.operations.base import Operation
from trio_extreme.operations.metadata import ReadDefaultAcl, ReadMetadata, SetDefaultAcl, SetMetadata
from trio_extreme.operations.writing import Append

_FIRST_DELAY = 0.01
_LONGEST_DELAY = 0.5


async def set_metadata(
    engine: Engine,
    stream: str,
    metadata: StreamMetadata,
    expected: int,
    *,
    require_master: bool | None,
    credentials: Credentials | None,
) -> WriteResult:
    """Do the work of `Connection.set_metadata`, whose arguments were checked."""
    if expected == NO_STREAM or is_complete(metadata):
        write = SetMetadata(stream, metadata, expected, require_master=require_master)
        return await engine.requests.call(write, credentials)
    # This raises for metadata that cannot be written, before anything is sent.
    metadata.to_json()
    change = _Change(engine, stream, partial(ReadMetadata, stream), partial(SetMetadata, stream), require_master)
    try:
        return await change.replace(metadata, expected, credentials)
    except AccessDenied as error:
        if error.right == "$mr":
            error.add_note("set_metadata reads the stored ACL and truncate_before to keep them: grant read_metadata")
        raise


async def set_default_acl(
    engine: Engine, acl: DefaultAcl, expected: int, *, require_master: bool | None, credentials: Credentials | None
) -> WriteResult:
    """Do the work of `Connection.set_default_acl`, whose arguments were checked."""
    acl.to_json()
    # If it was read, its `user_streams` may be what is stored already.
    if NO_STREAM in (acl.version, expected):
        check_default_acl(acl)
    if expected == NO_STREAM or is_complete(acl):
        return await engine.requests.call(SetDefaultAcl(acl, expected, require_master=require_master), credentials)
    change = _Change(engine, SETTINGS, ReadDefaultAcl, SetDefaultAcl, require_master)
    return await change.replace(acl, expected, credentials)


async def update_metadata(
    engine: Engine,
    stream: str,
    changes: Mapping[str, Any],
    *,
    require_master: bool | None,
    credentials: Credentials | None,
) -> StreamMetadata:
    """Do the work of `Connection.update_metadata`."""
    # This refuses impossible values before anything is sent.
    StreamMetadata().changed(changes)

    def revise(stored: StreamMetadata) -> StreamMetadata | None:
        if stored.problem is not None:
            raise MetadataUnreadable(stream, stored.version, stored.problem)
        wanted = stored.changed(changes)
        if isinstance(changes["acl"], Acl):
            refuse_omissions("acl", wanted.acl, stored.acl)
        # True equals 1 in Python, and not in JSON.
        return None if wanted.to_json() == stored.to_json() else wanted

    change = _Change(engine, stream, partial(ReadMetadata, stream), partial(SetMetadata, stream), require_master)
    metadata, written = await change.apply(revise, credentials)
    return metadata if written is None else metadata.replace(version=written.last)


class _Written[D](NamedTuple):
    """What an earlier change has stored, and when the read was answered on which that change rests."""

    document: D
    read_at: float


class _Change[D: (StreamMetadata, DefaultAcl)]:
    """One call. `read` and `write` make the operations for the document of the stream `owner`."""

    def __init__(
        self,
        engine: Engine,
        owner: str,
        read: Callable[..., Operation[D]],
        write: Callable[..., Operation[WriteResult]],
        require_master: bool | None,  # noqa: FBT001 - passed on from the caller
    ) -> None:
        self._requests = engine.requests
        self._current = engine.current
        self._owner = owner
        self._read: Callable[[], Operation[D]] = partial(read, require_master=require_master)
        self._holder = self._read().stream
        self._write = partial(write, require_master=require_master)
        self._require_master = require_master
        self._deadline = engine.requests.deadline()
        self._began = self._read_at = trio.current_time()

    async def replace(self, document: D, expected: int, credentials: Credentials | None) -> WriteResult:
        """Write a document, with the stored ACLs and `truncate_before` that it does not mention."""

        def revise(stored: D) -> D:
            if expected not in (ANY, stored.version, STREAM_EXISTS if stored.version != NO_STREAM else ANY):
                raise WrongExpectedVersion(self._holder, expected, stored.version)
            if isinstance(document, DefaultAcl) and document.user_streams != cast("Any", stored).user_streams:
                check_default_acl(document)
            return with_protection_of(stored, document)

        _, written = await self.apply(revise, credentials, expected)
        assert written is not None
        return written

    async def apply(
        self, revise: Callable[[D], D | None], credentials: Credentials | None, expected: int = ANY
    ) -> tuple[D, WriteResult | None]:
        """Write what `revise` makes of the stored document, and return both. If that is None, write nothing."""
        self._requests.check_writable()
        delays = backoff(_FIRST_DELAY, _LONGEST_DELAY)
        with self._requests.holding_turn(self._owner, credentials, self._deadline) as ask:
            while True:
                stored, wanted = await self._read_and_revise(ask, revise, expected)
                if wanted is None:
                    return stored, None
                try:
                    written = await ask(self._write(wanted, stored.version))
                except WrongExpectedVersion:
                    # Random, so that the clients that have lost do not meet again.
                    delay = next(delays) * self._current.rng.uniform(0.5, 1)
                    if trio.current_time() + delay + _FIRST_DELAY >= self._deadline:
                        raise
                else:
                    # Parsed, so that it equals the result of a read.
                    result = _Written(type(wanted).parse(wanted.to_json(), version=written.last), self._read_at)
                    self._requests.answer_next(self._owner, self._read(), credentials, result)
                    return wanted, written
                await self._pause(delay)

    async def _read_and_revise(self, ask: Ask, revise: Callable[[D], D | None], expected: int) -> tuple[D, D | None]:
        first: D | _Written[D] = await ask(self._read())
        if isinstance(first, _Written):
            if self._began <= first.read_at and _leads_to_write(revise, first.document):
                self._read_at = first.read_at
                return first.document, revise(first.document)
            first = await ask(self._read())
        self._read_at = trio.current_time()
        stored = await self._read_at_least(ask, first, expected)
        if self._requests.may_elect and self._require_master is not False and not _leads_to_write(revise, stored):
            stored = await self._requests.ask_leader_through(ask, self._read(), self._owner)
        return stored, revise(stored)

    async def _read_at_least(self, ask: Ask, stored: D, expected: int) -> D:
        """Read again if `stored` is older than expected. Raises `WrongExpectedVersion` if the leader's is too."""
        lowest = 0 if expected == STREAM_EXISTS else expected
        if stored.version < lowest:
            # The node may lag, or may have stopped leading. Only a write shows that, and this one has no events.
            await ask(Append(self._holder, [], expected, require_master=self._require_master))
            delays = backoff(_FIRST_DELAY, _LONGEST_DELAY)
            while (stored := await ask(self._read())).version < lowest:
                await self._pause(next(delays))
        return stored  # noqa: ASYNC910 - the caller has waited for `stored`

    async def _pause(self, seconds: float) -> None:
        with self._requests.until_ended():
            await trio.sleep(seconds)


def _leads_to_write[D: (StreamMetadata, DefaultAcl)](revise: Callable[[D], D | None], stored: D) -> bool:
    try:
        return revise(stored) is not None
    except InvalidArgument, MetadataUnreadable, WrongExpectedVersion:
        return False
