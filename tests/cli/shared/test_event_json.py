"""Lines in the layout of `export` have a faster parser, which must agree with the general one."""

import pytest

from tests.support.command_line import content, recorded
from trio_extreme import InvalidArgument
from trio_extreme.cli.shared.event_json import parse_event, to_exact_line

CONTENTS = [(b'{"a":[1.10],"metadata":2}', b'"}"'), (b"text", b""), (b"\xff", b"null"), (b"1", b"\xff")]
MISTAKES = ["", *'"\\ \t\x00,:{}0-.xé٣', "NaN", "\\u0041", ',"data":0', ',"type":"other"']


def outcome(text):
    try:
        event, members = parse_event(text)
    except InvalidArgument as error:
        return str(error)
    return content(event), members


@pytest.mark.slow
@pytest.mark.parametrize(("data", "metadata"), CONTENTS)
@pytest.mark.parametrize("ending", ["}", ',"position":"C:1/P:1","format":3}'])
def test_a_line_with_any_one_mistake_is_read_as_in_another_layout(data, metadata, ending):
    line = to_exact_line(recorded(data, metadata, is_json=True)).decode().removesuffix("}\n") + ending
    for index in range(len(line) + 1):
        for mistake in MISTAKES:
            text = line[:index] + mistake + line[index + 1 :]
            assert outcome(text) == outcome(" " + text), text


@pytest.mark.parametrize("data", [b"1 2", b"{}x", b"\x0b1", "1\u00a0".encode(), b"[" * 501 + b"]" * 501])
def test_data_that_a_line_cannot_hold_as_json_is_exported_as_text(data):
    assert b'"data_text":' in to_exact_line(recorded(data, is_json=True))
