"""Stream metadata and default rights, which are stored as the last event of a stream (docs/protocol.md, 3.12)."""

from __future__ import annotations

from abc import abstractmethod
from typing import TypeVar

from trio_extreme.errors import InvalidArgument, StreamDeleted
from trio_extreme.model.events import JSON_CONTENT, MAX_EVENT_SIZE, NewEvent, Record
from trio_extreme.model.metadata import METADATA_TYPE, SETTINGS, DefaultAcl, StreamMetadata, metastream
from trio_extreme.model.values import NO_STREAM, WriteResult
from trio_extreme.operations.base import Operation, right_denied, server_error, unknown_result
from trio_extreme.operations.reading import LAST
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.writing import Append
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, parse

D = TypeVar("D")

_Result = schema.ReadEventCompleted.ReadEventResult


class _ReadDocument(Operation[D]):
    """Read the last event of the stream `holder` as a document about `stream`."""

    command = Command.READ_EVENT
    answer = Command.READ_EVENT_COMPLETED

    def __init__(self, stream: str, holder: str, *, require_master: bool) -> None:
        self._stream = stream
        self._holder = holder
        self.request = schema.ReadEvent(
            event_stream_id=holder, event_number=LAST, resolve_link_tos=False, require_master=require_master
        )

    @abstractmethod
    def document(self, record: Record | None) -> D:
        """Return the document in an event, or an empty one if there is no event."""

    def read(self, payload: bytes) -> D:
        """Return the document. A success without an event means that there is none."""
        done = parse(schema.ReadEventCompleted, payload)
        if done.result == _Result.Success:
            return self.document(done.event.event if done.event.event.event_type else None)
        if done.result in (_Result.NotFound, _Result.NoStream):
            return self.document(None)
        if done.result == _Result.StreamDeleted:
            raise StreamDeleted(self._stream)
        if done.result == _Result.AccessDenied:
            raise right_denied(self._holder, "$r")
        if done.result == _Result.Error:
            raise server_error(done.error)
        raise unknown_result("a read was answered", done.result)


class ReadMetadata(_ReadDocument[StreamMetadata]):
    """Read the metadata of a stream."""

    def __init__(self, stream: str, *, require_master: bool) -> None:
        super().__init__(stream, metastream(stream), require_master=require_master)

    def document(self, record: Record | None) -> StreamMetadata:
        """Return the metadata."""
        if record is None:
            return StreamMetadata()
        is_json = record.data_content_type == JSON_CONTENT
        return StreamMetadata.parse(record.data, is_json=is_json, version=record.event_number)


class ReadDefaultAcl(_ReadDocument[DefaultAcl]):
    """Read the default rights."""

    def __init__(self, *, require_master: bool) -> None:
        super().__init__(SETTINGS, SETTINGS, require_master=require_master)

    def document(self, record: Record | None) -> DefaultAcl:
        """Return the default rights."""
        return DefaultAcl() if record is None else DefaultAcl.parse(record.data, version=record.event_number)


class SetMetadata(Append):
    """Replace the metadata of a stream."""

    def __init__(self, stream: str, metadata: StreamMetadata, expected: int, *, require_master: bool) -> None:
        event = _encode_document(METADATA_TYPE, metadata)
        super().__init__(metastream(stream), [event], expected, require_master=require_master)
        self._owner = stream
        # A metastream cannot be soft-deleted, so NO_STREAM protects as well as a number. Without either, looking for
        # the event proves nothing, because only the last event of a metastream can be read.
        self.resend = Resend.SAME_IDS if expected >= NO_STREAM else Resend.NEVER

    def read(self, payload: bytes) -> WriteResult:
        """Return the number and position of the event."""
        try:
            return super().read(payload)
        except StreamDeleted:
            raise StreamDeleted(self._owner) from None


class SetDefaultAcl(Append):
    """Replace the default rights."""

    def __init__(self, acl: DefaultAcl, expected: int, *, require_master: bool) -> None:
        super().__init__(SETTINGS, [_encode_document(SETTINGS, acl)], expected, require_master=require_master)


def _encode_document(type: str, document: StreamMetadata | DefaultAcl) -> NewEvent:
    data = document.to_json()
    if len(data) + 2 * len(type) > MAX_EVENT_SIZE:
        msg = f"custom: the document has {len(data):,} bytes of JSON; the servers' limit is about {MAX_EVENT_SIZE:,}"
        raise InvalidArgument(msg)
    return NewEvent(type, data, is_json=True)
