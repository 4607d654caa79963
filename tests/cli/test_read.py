"""`trio-extreme read`, and the formats of events."""

import base64
import json
from datetime import datetime
from uuid import UUID

import pytest

from tests.cli.shell import numbered, run, run_on_terminal
from trio_extreme import NewEvent, Position


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", "0123456789"),
        ("--from start", "0123456789"),
        ("--from 7", "789"),
        ("--from 100", ""),
        ("--from -3", "789"),
        ("--from -100", "0123456789"),
        ("--from -0", "0123456789"),
        ("--backwards", "9876543210"),
        ("--backwards --from end", "9876543210"),
        ("--backwards --from 2", "210"),
        ("--backwards --from start", "0"),
        ("--count 3", "012"),
        ("--backwards --count 3", "987"),
        ("--from -5 --count 2", "56"),
        ("--types odd", "13579"),
        ("--types odd --count 2", "13"),
        ("--types e*,odd --count 3", "012"),
        ("--types none", ""),
        ("--types , --count 1", "0"),
    ],
)
def test_options_select_events(cli, server, options, expected):
    server.append("people", *numbered(10))
    assert cli("read people --format %d", *options.split()) == (0, expected, "")


def test_all_pages_are_read(cli, server):
    server.append("people", *numbered(2000))
    assert cli("read people --format", "%n\n").lines == [str(number) for number in range(2000)]
    assert len(cli("read people --types odd --count 777").lines) == 777


# --- the log


def read_log(cli, server, *options):
    result = cli("read $all --types odd,even --format %d --url", server.admin_url, *options)
    assert (result.code, result.err) == (0, "")
    return result.out


def test_options_select_events_of_the_log(cli, server):
    assert read_log(cli, server) == ""
    assert read_log(cli, server, "--from", "-3") == ""
    server.append("a", *numbered(3))
    server.append("b", *numbered(2))
    assert read_log(cli, server) == "01201"
    assert read_log(cli, server, "--backwards") == "10210"
    assert read_log(cli, server, "--from", "-3") == "201"
    assert read_log(cli, server, "--count", "4") == "0120"


def test_from_accepts_a_printed_position(cli, server):
    server.append("a", *numbered(3))
    lines = cli("read $all --types odd,even --url", server.admin_url).lines
    position = json.loads(lines[1])["position"]
    assert str(Position.parse(position)) == position
    assert read_log(cli, server, "--from", position) == "12"
    assert read_log(cli, server, "--from", position, "--backwards") == "0"


# --- how events are shown


def line_of(server, event):
    server.append("people", event)
    return run("read people").json()


def test_a_line_has_all_fields_of_an_event(cli, server):
    event = NewEvent.json("PersonCreated", {"name": "Pera Perić"}, {"by": "me"})
    line = line_of(server, event)
    assert datetime.fromisoformat(line.pop("created")).tzinfo
    assert UUID(line.pop("id")) == event.id
    assert line == {
        "stream": "people",
        "number": 0,
        "type": "PersonCreated",
        "position": None,
        "link": None,
        "data": {"name": "Pera Perić"},
        "metadata": {"by": "me"},
    }


def test_a_line_names_the_link(cli, server):
    server.append("people", NewEvent("born"))
    server.append("links", NewEvent("$>", b"0@people"))
    assert cli("read links").values("stream", "link") == [("people", {"stream": "links", "number": 0})]


@pytest.mark.parametrize(
    "data",
    [
        b'{\r\n  "a": 1.10,\n  "b": 12345678901234567890.123, "a": 1e999}',
        b'"\\ud800 \xe2\x80\xa8 \\n"',
        b"-0.0",
        b"1" * 5000,
        b"null",
    ],
)
def test_json_keeps_its_spelling(cli, server, data):
    server.append("people", NewEvent("x", data, is_json=True))
    (line,) = cli("read people").out.split("\n")[:-1]
    stored = data.replace(b"\n", b" ").replace(b"\r", b" ").decode()
    assert f'"data":{stored},"metadata":null}}' in line


@pytest.mark.parametrize(
    ("data", "is_json"),
    [
        (b"", True),
        (b"", False),
        (b"{", True),
        (b"NaN", True),
        (b"[" * 100_000, True),
        (b'\xef\xbb\xbf{"a": 1}', True),
        (b'{"a": 1}', False),
        ("žluť\n\0\x1b[2J\u2028".encode(), False),
    ],
)
def test_other_text_is_printed_as_data_text(cli, server, data, is_json):
    line = line_of(server, NewEvent("x", data, is_json=is_json))
    assert line["data_text"] == data.decode()
    assert "data" not in line


def test_bytes_are_printed_as_base64(cli, server):
    everything = bytes(range(256))
    line = line_of(server, NewEvent("x", everything, everything, is_json=True))
    assert base64.b64decode(line["data_base64"]) == everything
    assert base64.b64decode(line["metadata_base64"]) == everything


def test_raw_is_the_data_and_a_line_end(cli, server):
    server.append("people", NewEvent("x", b'{"a":\t1}', is_json=True), NewEvent("y"))
    assert cli("read people --raw").out == '{"a":\t1}\n\n'


def test_format_fills_in_fields_and_escapes(cli, server):
    event = NewEvent("born", b"data", b"metadata")
    server.append("people", event)
    template = "%s|%n|%t|%d|%m|%i|%p|100%%|ž|\\\\\\t\\n\\r\\0"
    out = cli("read people --format", template).out
    assert out == f"people|0|born|data|metadata|{event.id}||100%|ž|\\\t\n\r\0"
    assert datetime.fromisoformat(cli("read people --format %c").out).tzinfo
    position = cli("read $all --types born --format %p --url", server.admin_url).out
    assert str(Position.parse(position)) == position


def test_a_terminal_gets_one_line_without_control_characters(server, monkeypatch):
    server.append("people", NewEvent("born", b"\x1b[2J\nsecond line \xff" + b"x" * 500))
    monkeypatch.setenv("TERM", "dumb")
    (line,) = run_on_terminal("read people").out.splitlines()
    assert "people/0" in line
    assert "born" in line
    assert r"\x1b[2J\x0asecond line �xxx" in line
    assert len(line) < 130


def test_no_color_turns_colours_off(server, monkeypatch):
    server.append("people", NewEvent("born"))
    assert "\x1b[36m" in run_on_terminal("read people").out
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b[3" not in run_on_terminal("read people").out


def test_json_option_prints_json_on_a_terminal(server):
    server.append("people", NewEvent("born"))
    assert run_on_terminal("read people --json").json()["type"] == "born"
