"""`trio-extreme append`."""

import json
from unittest.mock import ANY

import pytest

from tests.cli.shell import InThread, run_on_terminal

ID = "6a1f3b52-32a5-4f0c-8d6b-4bb0cf6a7a11"


def test_each_input_line_becomes_an_event(cli):
    lines = [
        {"type": "PersonCreated", "data": {"name": "Pera Perić"}, "metadata": {"by": 1}, "id": ID},
        {"type": "PersonRenamed", "data_text": "plain"},
        {"type": "PersonSeen", "data_base64": "AP8="},
        {"type": "PersonLeft"},
    ]
    result = cli("append people", stdin="\n\n".join(map(json.dumps, lines)) + "\n")
    assert (result.code, result.err) == (0, "4 events appended to people\n")
    (answer,) = result.json_lines()
    position = answer.pop("position")
    assert answer == {"stream": "people", "events": 4, "first": 0, "last": 3}
    assert position.startswith("C:")

    created, renamed, seen, left = cli("read people").json_lines()
    assert created["id"] == ID
    assert created["data"] == {"name": "Pera Perić"}
    assert created["metadata"] == {"by": 1}
    assert (renamed["data_text"], renamed["metadata"]) == ("plain", None)
    assert seen["data_base64"] == "AP8="
    assert left["data_text"] == ""


def test_an_event_can_be_given_as_arguments(cli):
    for words in (["born", '{"name": "Pera"}'], ["left", "--expected", "0"], ['{"type": "came", "data": [1]}']):
        assert cli("append people", *words).err == "1 event appended to people\n"
    assert cli("read people --format", "%t %d\\n").lines == ['born {"name": "Pera"}', "left ", "came [1]"]
    # Windows PowerShell 5 removes double quotes.
    cli("append people born '{name: Pera}'").assert_fails(2, "DATA must be JSON, not '{name: Pera}'")
    cli("append people {born").assert_fails(2, "not JSON")


def test_the_output_of_read_can_be_appended(cli):
    lines = '{"type": "a", "data": [1, "ž"], "metadata_text": "x"}\n{"type": "b", "data_base64": "/w=="}'
    cli("append people", stdin=lines)
    original = cli("read people")
    assert cli("append copies", stdin=original.out).code == 0
    expected = [event | {"stream": "copies", "created": ANY} for event in original.json_lines()]
    assert cli("read copies").json_lines() == expected


def test_the_same_ids_are_written_once(cli):
    line = json.dumps({"type": "born", "id": ID})
    cli("append people --expected no-stream", stdin=line)
    again = cli("append people --expected no-stream", stdin=line)
    assert again.json()["first"] == 0
    assert len(cli("read people").lines) == 1


def test_type_option_is_the_default_type(cli):
    cli("append people --type seen", stdin='{"data": 1}\n{"type": "heard", "data": 2}\n')
    cli("append people --type given", '{"data": 3}')
    assert cli("read people --format '%t '").out == "seen heard given "


def test_each_batch_expects_the_end_of_the_previous_one(cli):
    result = cli("append people --expected no-stream --batch 2", stdin='{"type": "x"}\n' * 5)
    assert result.values("first", "last") == [(0, 1), (2, 3), (4, 4)]
    assert cli("append people --expected 4 --batch 1", stdin='{"type": "x"}\n' * 3).code == 0
    assert cli("append people --expected exists --batch 1", stdin='{"type": "x"}\n' * 2).code == 0
    assert cli("append people --batch 1", stdin='{"type": "x"}\n' * 2).code == 0
    assert len(cli("read people").lines) == 12


@pytest.mark.parametrize("expected", ["no-stream", "7"])
def test_a_wrong_expected_number_exits_with_5(cli, expected):
    cli("append people", stdin='{"type": "x"}')
    result = cli("append people --expected", expected, stdin='{"type": "x"}')
    result.assert_fails(5, "Try: trio-extreme read people --backwards --count 1, which")


def test_empty_input_appends_nothing(cli):
    assert cli("append people", stdin=" \n\n") == (0, "", "0 events appended to people\n")


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("{", "not JSON: "),
        ('{"type": "x", "data": NaN}', "NaN is not JSON"),
        ("[" * 100_000, "not JSON: "),
        ("5", "not a JSON object"),
        ('{"type": "x", "dta": 1}', "unknown key 'dta'"),
        ("{}", 'it has no "type", and there is no --type'),
        ('{"type": ""}', "type"),
        ('{"type": "x", "id": "5"}', "id must be a UUID, not '5'"),
        ('{"type": "x", "id": 5}', "id must be a UUID, not 5"),
        ('{"type": "x", "data": 1, "data_text": ""}', "both data and data_text"),
        ('{"type": "x", "data_text": 1}', "data_text must be a string"),
        ('{"type": "x", "data_text": "\\ud800"}', "surrogate"),
        ('{"type": "x", "is_json": 1}', "is_json must be true or false, not 1"),
        ('{"type": "x", "metadata_base64": "/"}', "metadata_base64 is not base64"),
    ],
)
def test_a_file_with_a_wrong_line_is_not_appended_until_it_is_corrected(cli, line, words):
    result = cli("append people", stdin='{"type": "x"}\n\n' + line + '\n{"type": "y"}\n')
    result.assert_fails(1, "Error: line 3 of the input: ", words, "nothing was appended")
    assert cli("append people", stdin='{"type": "x"}\n{"type": "y"}\n').code == 0
    assert cli("read people --format %t").out == "xy"


def test_a_wrong_line_of_a_pipe_is_reported_after_earlier_ones_are_appended(cli):
    with InThread("append people") as command:
        command.type('{"type": "x"}\n\n{}\n{"type": "y"}\n')
        result = command.finish()
    assert (result.code, len(result.lines)) == (1, 1)
    assert result.err.startswith("1 event appended to people\nError: line 3 of the input: ")
    assert "from line 3 on" in result.err
    assert cli("read people --format %t").out == "x"


def test_an_endless_line_is_refused(cli, monkeypatch):
    monkeypatch.setattr("trio_extreme.cli.shared.input.MAX_SIZE", 500_000)
    result = cli("append people", stdin='{"type": "x"}\n"' + "x" * 1_000_000)
    assert (result.code, result.lines) == (1, [])
    assert "line 2 of the input begins an event of more than 500,000 characters" in result.err


def test_a_line_longer_than_one_read_is_appended(cli):
    text = "ž" * 500_000
    assert cli("append people", stdin=json.dumps({"type": "x", "data_text": text})).code == 0
    assert cli("read people --raw").out == text + "\n"


def test_lines_are_appended_as_they_come(server):
    with InThread("append people") as command:
        # The second event is completed by a piece that is shorter than its beginning.
        for number, piece in enumerate(['{"type": "x"}\n{"type": "x"', "}\n", '{"type": "x"}\n']):
            command.type(piece)
            command.wait_for(f'"last":{number}', command.stdout)
        command.stdin.close()
        assert command.finish().code == 0


def test_closed_output_is_reported(cli, broken_pipe):
    result = cli("append people", stdin='{"type": "x"}', stdout=broken_pipe)
    result.assert_fails(1, "1 event appended to people\nError: standard output was closed")


def test_a_terminal_shows_what_to_type(server):
    result = run_on_terminal("append people", typed='{"type": "x"}\n\x04')
    assert result.code == 0
    assert result.out.endswith("Ctrl-D ends\r\n1 event appended to people\r\n")
