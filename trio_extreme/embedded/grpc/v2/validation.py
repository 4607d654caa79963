"""Checks the requests of protocol v2 as servers do. Each function raises `CallFailed` for an invalid one."""

from collections.abc import Iterator
from typing import Any
from uuid import UUID

from trio_extreme.embedded.grpc.errors import handler_failed
from trio_extreme.embedded.grpc.v2.errors import bad_request
from trio_extreme.embedded.storage.metadata import META
from trio_extreme.embedded.storage.store import SOFT_DELETED, TOMBSTONED
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS

type _Problems = Iterator[tuple[str, str]]
"""The field and a sentence for each problem."""

_CAPITALS = {
    # Greek letters with an iota below, whose upper case in Python is two letters.
    **{small: small + 8 for first in (0x1F80, 0x1F90, 0x1FA0) for small in range(first, first + 8)},
    **{small: small + 9 for small in (0x1FB3, 0x1FC3, 0x1FF3)},
}


def fold_case(stream: str) -> str:
    """Return the same text for names that differ only in case. As in .NET, no letter becomes two."""
    return "".join(upper if len(upper := letter.upper()) == 1 else letter for letter in stream.translate(_CAPITALS))


def check_session_request(request: Any) -> None:
    _refuse("AppendRequest", _problems_of_session_request(request))


def check_records_request(request: Any) -> None:
    _refuse("AppendRecordsRequest", _problems_of_records_request(request))
    for record in request.records:
        _refuse("AppendRequest", _problems_of_stream(record, "Stream.Stream"))
        _refuse("AppendRequest", _problems_of_record(record))


def _refuse(request: str, problems: _Problems) -> None:
    if found := list(problems):
        raise bad_request(request, found)


def _problems_of_session_request(request: Any) -> _Problems:
    yield from _problems_of_stream(request, "Stream.Stream")
    if request.expected_revision < 0 and request.expected_revision not in (NO_STREAM, ANY, STREAM_EXISTS):
        constants = "NoStream (-1), Any (-2) or Exists (-4)"
        yield "ExpectedRevision", f"Expected revision must be positive or one of the allowed constants: {constants}."
    if not request.records:
        yield "Records", "Stream append request must contain at least one record"
    for index, record in enumerate(request.records):
        for field, sentence in _problems_of_record(record):
            yield f"Records[{index}].{field}", sentence


def _problems_of_records_request(request: Any) -> _Problems:
    if not request.records:
        yield "Records", "Append records request must contain at least one record."
    streams = []
    for index, check in enumerate(request.checks):
        if not check.HasField("stream_state"):
            yield f"Checks[{index}].TypeCase", "Each consistency check must specify a type."
            continue
        state = check.stream_state
        field = f"Checks[{index}].StreamState"
        streams.append(fold_case(state.stream))
        yield from _problems_of_stream(state, f"{field}.Stream")
        if state.expected_state < NO_STREAM and state.expected_state not in (STREAM_EXISTS, SOFT_DELETED, TOMBSTONED):
            sentence = (
                "Expected state must be positive or one of the allowed constants: "
                "NoStream (-1), Exists (-4), Deleted (-5), or Tombstoned (-6). Any (-2) is not allowed."
            )
            yield f"{field}.ExpectedState", sentence
    if len(set(streams)) < len(streams):
        yield "Checks", "Each stream can only appear once in consistency checks."


def _problems_of_stream(message: Any, field: str) -> _Problems:
    if not message.HasField("stream"):
        raise handler_failed()
    if not message.stream.strip():
        yield field, "Stream must not be empty."
    elif message.stream == META:
        yield field, "Stream must not be '$$'."


def _problems_of_record(record: Any) -> _Problems:
    if not record.HasField("schema"):
        raise handler_failed()
    schema = record.schema
    if record.HasField("record_id") and not _is_id(record.record_id):
        yield "RecordId.Record ID", "Record ID must be a valid and non-empty UUID."
    if not schema.format:
        yield "Schema.Format.Schema format", "Schema format must not be Unspecified."
    if not schema.name.strip():
        yield "Schema.Name", "Schema name must not be empty"
    if not schema.name or not all(letter.isalnum() or letter in "_-.:$" for letter in schema.name):
        allowed = "unicode letters, digits, underscores, dashes, periods, colons, and dollar signs"
        yield "Schema.Name", f"Schema name can only contain {allowed}. Attempted Value: {schema.name}"
    if schema.HasField("id") and not _is_id(schema.id):
        yield "Schema.Id.Schema ID", "Schema ID must be a valid and non-empty UUID"
    for index, name in enumerate(sorted(record.properties)):
        if not name.strip():
            yield f"Properties[{index}].Key", "Property keys must not be empty."


def _is_id(text: str) -> bool:
    try:
        return UUID(text).int != 0
    except ValueError:
        return False
