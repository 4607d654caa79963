"""Metadata and default rights: the requests, each result of the answers, and whether a write may be sent twice."""

import pytest

from trio_extreme.errors import (
    AccessDenied,
    InvalidArgument,
    ProtocolError,
    ServerError,
    StreamDeleted,
)
from trio_extreme.model.metadata import StreamMetadata
from trio_extreme.model.values import ANY
from trio_extreme.operations.metadata import ReadDefaultAcl, ReadMetadata, SetMetadata
from trio_extreme.wire import schema

Result = schema.ReadEventCompleted.ReadEventResult
READ = ReadMetadata("s", require_master=True)
READ_ACL = ReadDefaultAcl(require_master=False)


def read(data=b"", result=Result.Success, *, number=0, content=1, type="$metadata"):
    event = schema.EventRecord(event_type=type, data=data, event_number=number, data_content_type=content)
    inner = schema.ResolvedIndexedEvent(event=event) if type else None
    return schema.ReadEventCompleted(result=result, event=inner, error="why").SerializeToString()


@pytest.mark.parametrize(
    ("operation", "result", "error", "text"),
    [
        (READ, Result.StreamDeleted, StreamDeleted, "stream 's' was deleted"),
        (READ, Result.AccessDenied, AccessDenied, r"may not read the metadata of stream 's' \(the right \$mr\)"),
        (READ, Result.Error, ServerError, "answered with an error: why"),
        (READ, 77, ProtocolError, "result 77"),
        (READ_ACL, Result.AccessDenied, AccessDenied, r"may not read stream '\$settings' \(the right \$r; by default"),
    ],
)
def test_a_refused_read(operation, result, error, text):
    with pytest.raises(error, match=text):
        operation.read(read(result=result, type=""))


def test_metadata_that_cannot_be_written():
    with pytest.raises(
        InvalidArgument, match=r"^custom: the document has 20,000,008 bytes of JSON; the servers' limit"
    ):
        SetMetadata("s", StreamMetadata(custom={"a": "x" * 20_000_000}), ANY, require_master=True)
    with pytest.raises(InvalidArgument, match=r"StreamMetadata\(\)"):
        SetMetadata("s", StreamMetadata.parse(b"no"), ANY, require_master=True)
