"""Metadata travels unchanged in an atomic append, or is refused by name."""

import pytest

from trio_extreme import InvalidArgument, NewEvent
from trio_extreme.client.properties import to_properties


@pytest.mark.parametrize(
    ("metadata", "problem"),
    [
        (b"\xff", "not a JSON object"),
        (b"[1]", "not a JSON object"),
        (b"null", "not a JSON object"),
        (b"[" * 100_000, "not a JSON object"),
        ('{"a": 1}'.encode("utf-16"), "not a JSON object"),
        (b'{" ": 1}', "blank key"),
        (b'{"": 1}', "blank key"),
        (b'{"a": {"": 1}}', "empty key in 'a'"),
        (b'{"a": [1, [{"b": {"": null}}]]}', "empty key in 'a'"),
        (b'{"a": {"b": 1, "b": 2}}', "key 'b' twice"),
        (b'{"a": [9007199254740993]}', r"beyond 2\*\*53 in 'a'"),
        (b'{"a": -9007199254740993}', r"beyond 2\*\*53 in 'a'"),
        (b'{"a": 0.10000000000000000001}', "number in 'a'"),
        (b'{"a": 1e400}', "number in 'a'"),
        (b'{"a": NaN}', "number in 'a'"),
        (b'{"a": -Infinity}', "number in 'a'"),
        (b'{"a": "\\ud800"}', "surrogate pair in 'a'"),
        (b'{"a": {"\\ud800": 1}}', "surrogate pair in 'a'"),
        (b'{"a":' * 31 + b"1" + b"}" * 31, "30 levels deep in 'a'"),
        (b'{"$schema.name": "Other"}', r"'\$schema.name'"),
        (b'{"$schema.format": "Json"}', r"'\$schema.format'"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_metadata_that_would_change_is_refused(metadata, problem):
    with pytest.raises(InvalidArgument, match=f"metadata of event 'Placed' of stream 'order-1' .*{problem}"):
        to_properties("order-1", NewEvent("Placed", b"", metadata))


def test_an_error_shows_no_value():
    with pytest.raises(InvalidArgument) as caught:
        to_properties("s", NewEvent("Placed", b"", b'{"card": 12345678901234567890}'))
    assert "1234" not in str(caught.value)


@pytest.mark.parametrize("type_", ["Order placed", "order/placed", "Outer+Inner", "$>", "x²"])
def test_a_type_that_servers_refuse_is_named(type_):
    with pytest.raises(InvalidArgument, match=r"^type: .*letters, digits"):
        to_properties("s", NewEvent(type_))


@pytest.mark.parametrize(("name", "is_json"), [("Json", True), ("Bytes", False), ("Avro", False)])
def test_metadata_that_was_read_from_such_an_event_can_be_sent_again(name, is_json):
    metadata = b'{"a": 1, "$schema.name": "Placed", "$schema.format": "%s"}' % name.encode()
    assert to_properties("s", NewEvent("Placed", b"{}", metadata, is_json=is_json)) == ({"a": 1}, name)
