"""Stream metadata and default rights, which are stored as the last event of a stream (docs/protocol.md, 3.12)."""

from __future__ import annotations

from typing import TypeVar

from trio_extreme.errors import EventNotFound, InvalidArgument, StreamDeleted, StreamNotFound
from trio_extreme.model.events import MAX_EVENT_SIZE, Event, NewEvent
from trio_extreme.model.metadata import METADATA_TYPE, SETTINGS, DefaultAcl, StreamMetadata, metastream
from trio_extreme.model.values import NO_STREAM, WriteResult
from trio_extreme.operations.base import Operation
from trio_extreme.operations.reading import LAST, ReadEvent
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.writing import Append
from trio_extreme.wire.commands import Command

D = TypeVar("D")


class _ReadDocument(Operation[D]):
    """Read the last event of the stream `holder` as a document about `stream`."""

    command = Command.READ_EVENT
    answer = Command.READ_EVENT_COMPLETED
    can_be_forwarded = True

    def __init__(self, stream: str, holder: str, *, require_master: bool | None) -> None:
        self._stream = stream
        self._read = ReadEvent(holder, LAST, resolve_links=False, require_master=require_master is not False)
        self.request = self._read.request
        self.require_master = require_master

    def _last_event(self, payload: bytes) -> Event | None:
        try:
            return self._read.read(payload)
        except (EventNotFound, StreamNotFound):
            return None
        except StreamDeleted:
            raise StreamDeleted(self._stream) from None


class ReadMetadata(_ReadDocument[StreamMetadata]):
    """Read the metadata of a stream."""

    def __init__(self, stream: str, *, require_master: bool | None) -> None:
        super().__init__(stream, metastream(stream), require_master=require_master)

    def read(self, payload: bytes) -> StreamMetadata:
        event = self._last_event(payload)
        if event is None:
            return StreamMetadata()
        return StreamMetadata.parse(event.data, is_json=event.is_json, version=event.number)


class ReadDefaultAcl(_ReadDocument[DefaultAcl]):
    """Read the default rights."""

    def __init__(self, *, require_master: bool | None) -> None:
        super().__init__(SETTINGS, SETTINGS, require_master=require_master)

    def read(self, payload: bytes) -> DefaultAcl:
        event = self._last_event(payload)
        return DefaultAcl() if event is None else DefaultAcl.parse(event.data, version=event.number)


class SetMetadata(Append):
    """Replace the metadata of a stream."""

    def __init__(self, stream: str, metadata: StreamMetadata, expected: int, *, require_master: bool | None) -> None:
        event = _encode_document(METADATA_TYPE, metadata)
        super().__init__(metastream(stream), [event], expected, require_master=require_master)
        self._owner = stream
        # A metastream cannot be soft-deleted, so NO_STREAM protects as well as a number. Without either, looking for
        # the event proves nothing, because only the last event of a metastream can be read.
        self.resend = Resend.SAME_IDS if expected >= NO_STREAM else Resend.NEVER

    def read(self, payload: bytes) -> WriteResult:
        try:
            return super().read(payload)
        except StreamDeleted:
            raise StreamDeleted(self._owner) from None


class SetDefaultAcl(Append):
    """Replace the default rights."""

    def __init__(self, acl: DefaultAcl, expected: int, *, require_master: bool | None) -> None:
        super().__init__(SETTINGS, [_encode_document(SETTINGS, acl)], expected, require_master=require_master)


def _encode_document(type: str, document: StreamMetadata | DefaultAcl) -> NewEvent:
    data = document.to_json()
    if len(data) + 2 * len(type) > MAX_EVENT_SIZE:
        msg = f"custom: the document has {len(data):,} bytes of JSON; the servers' limit is about {MAX_EVENT_SIZE:,}"
        raise InvalidArgument(msg)
    return NewEvent(type, data, is_json=True)
