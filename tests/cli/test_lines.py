"""Events as JSON lines: printing and parsing keep every byte."""

import json

import pytest
from hypothesis import given, strategies as st

from tests.support.command_line import content, recorded
from trio_extreme.cli.shared.event_json import parse_event, to_exact_line

JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=6,
)
JSON_BYTES = st.builds(
    lambda value, indent, plain: json.dumps(value, indent=indent, ensure_ascii=plain).encode("utf-8", "surrogatepass"),
    JSON_VALUES,
    st.sampled_from([None, 0, 2, "\t"]),
    st.booleans(),
)
SPACES = st.sampled_from([b"", b" ", b"\n", b"\r\n", b"\t", b"\xef\xbb\xbf"])
CONTENTS = st.binary(max_size=40) | st.builds(lambda *parts: b"".join(parts), SPACES, JSON_BYTES, SPACES)


@given(data=CONTENTS, metadata=CONTENTS, is_json=st.booleans(), type=st.text(min_size=1, max_size=9))
def test_an_exact_line_is_parsed_to_the_same_event(data, metadata, *, is_json, type):
    event = recorded(data, metadata, is_json=is_json, type=type)
    line = to_exact_line(event)
    assert line.endswith(b"\n")
    assert line.count(b"\n") == 1
    parsed = parse_event(line.decode())
    assert content(parsed.event) == content(event)
    assert (parsed.members["stream"], parsed.members["number"]) == ("people", 7)
    assert parsed.members["created"] == "1970-01-01T00:00:00.000000Z"


@pytest.mark.parametrize(
    "data",
    [
        b'{"a": 1.10, "b":1e999, "a":2}',
        b'"\\ud800"',
        b"9" * 10_000,
        b"null",
        b'{"data":{"type":"x"},"}":"\\""}',
        '"\u2028\u0085"'.encode(),
    ],
    ids=["numbers", "surrogate", "digits", "null", "nested", "line ends of others"],
)
def test_json_data_is_embedded_unchanged(data):
    line = to_exact_line(recorded(data, is_json=True))
    assert b'"data":' + data + b"," in line
    assert parse_event(line.decode()).event.data == data


@pytest.mark.parametrize("data", [b'{\n"a": 1}', b" 1", b"[1]\r", b"\xef\xbb\xbf1", b"[" * 100_000, b"NaN", b""])
def test_json_that_a_line_would_change_is_embedded_as_text(data):
    line = to_exact_line(recorded(data, is_json=True))
    assert b'"data_text":' in line
    assert b'"is_json":true' in line
    event = parse_event(line.decode()).event
    assert (event.data, event.is_json) == (data, True)


def test_null_as_metadata_differs_from_no_metadata():
    assert b'"metadata_text":"null"' in to_exact_line(recorded(b"", b"null", is_json=True))
    assert b'"metadata":null' in to_exact_line(recorded(b"", is_json=True))


def test_the_last_of_duplicate_keys_wins():
    event = parse_event('{ "type" : "x" , "data" : [1 ] , "type":"y","data": {"type": 2}  }').event
    assert (event.type, event.data) == ("y", b'{"type": 2}')
