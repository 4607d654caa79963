import json
from uuid import UUID

import pytest
from opentelemetry.trace import SpanContext, TraceFlags

from trio_extreme import NewEvent
from trio_extreme.model.events import MAX_EVENT_SIZE
from trio_extreme.telemetry.propagation import context_of, with_context
from trio_extreme.testing import recorded

CONTEXT = SpanContext(0xABC, 0xDEF, is_remote=False, trace_flags=TraceFlags(1))
FIELDS = {"$traceId": "00000000000000000000000000000abc", "$spanId": "0000000000000def"}


def event(metadata, data=b"data"):
    return NewEvent("PersonCreated", data, metadata, id=UUID(int=7), is_json=True)


@pytest.mark.parametrize(("before", "kept"), [(b"", b"{"), (b"{}", b"{"), (b' {"a": 1.0} ', b'{"a": 1.0,')])
def test_the_context_is_added_without_changing_other_metadata(before, kept):
    given = event(before)
    carried = with_context(given, CONTEXT)
    assert carried.metadata == kept + b'"$traceId":"00000000000000000000000000000abc","$spanId":"0000000000000def"}'
    assert (carried.type, carried.data, carried.id, carried.is_json) == (given.type, given.data, given.id, True)
    found = context_of(recorded("PersonCreated", metadata=carried.metadata))
    assert (found.trace_id, found.span_id, found.is_remote, found.trace_flags.sampled) == (0xABC, 0xDEF, True, True)


@pytest.mark.parametrize(
    "metadata",
    [b"\x00\xff", b"[1]", b"{", b"{1}", "{}".encode("utf-16"), json.dumps(FIELDS).encode(), b"{" + b'"a":[' * 100_000],
    ids=["binary", "list", "torn", "no JSON", "UTF-16", "named", "deep"],
)
def test_unsuitable_metadata_is_unchanged(metadata):
    given = event(metadata)
    assert with_context(given, CONTEXT) is given


def test_an_event_at_the_size_limit_is_unchanged():
    given = event(b"{}", bytes(MAX_EVENT_SIZE - 2 * len("PersonCreated") - 10))
    assert with_context(given, CONTEXT) is given


def test_an_invalid_context_is_not_added():
    given = event(b"{}")
    assert with_context(given, SpanContext(0, 0, is_remote=False)) is given


@pytest.mark.parametrize(
    "metadata",
    [
        {},
        {"$traceId": "abc"},
        {**FIELDS, "$spanId": 7},
        {**FIELDS, "$spanId": "no number"},
        {**FIELDS, "$spanId": "0"},
        {**FIELDS, "$traceId": "f" * 33},
        [FIELDS],
        b'{"$traceId"',
    ],
    ids=["empty", "half", "number", "text", "zero", "too long", "list", "torn"],
)
def test_missing_or_invalid_fields_give_no_context(metadata):
    assert context_of(recorded("PersonCreated", metadata=metadata)) is None
