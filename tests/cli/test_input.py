"""Input in the encodings and layouts that Windows programs save, and names with control characters."""

import codecs
import json
import os
import subprocess

import pytest

from tests.support.systems import needs_sh
from trio_extreme.cli.shared.output import print_command, quote

ID = "0f9b6a51-7d34-4a1c-9a3e-1f3b1f3a000{}"
EVENTS = [
    {"stream": "people", "id": ID.format(1), "type": "born", "data": {"name": "Zoë", "sum": 12.5}},
    {"stream": "people", "id": ID.format(2), "type": "said", "data_text": 'two\nlines, "{[" and \\ too'},
]
LINES = "".join(json.dumps(event, ensure_ascii=False) + "\n" for event in EVENTS)
PRETTY = json.dumps(EVENTS, ensure_ascii=False, indent=2)


@pytest.mark.parametrize(
    "text",
    [
        LINES.encode("utf-8-sig"),
        LINES.encode("utf-16"),
        LINES.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + LINES.encode("utf-16-be"),
        LINES.replace("\n", "\r\n").encode(),
        LINES.replace("\n", "\r").encode(),
        LINES.replace("}\n", "},\n").encode(),
        LINES.replace("\n", "\n\ufeff").encode(),
        json.dumps(EVENTS).encode(),
        PRETTY.encode(),
        PRETTY[1:-1].encode(),
        PRETTY.replace("\n", "\r\n").encode("utf-16"),
    ],
    ids=[
        *("byte-order mark", "UTF-16", "UTF-16 without mark", "big-endian", "CRLF", "CR", "commas", "joined files"),
        *("array", "pretty-printed array", "pretty-printed objects", "PowerShell"),
    ],
)
def test_events_are_the_same_however_they_are_saved(cli, tmp_path, text):
    file = tmp_path / "events.json"
    file.write_bytes(text)
    result = cli("import", str(file))
    assert (result.code, result.err) == (0, "2 events imported\n")
    born, said = cli("read people").json_lines()
    assert (born["data"], said["data_text"]) == (EVENTS[0]["data"], EVENTS[1]["data_text"])
    assert cli("import -", stdin=text).err == "0 events imported, 2 were already there\n"
    assert cli("append copy", stdin=text).err == "2 events appended to copy\n"


@pytest.mark.parametrize(
    ("text", "imported", "words"),
    [
        (LINES.encode("cp1252"), 0, "line 1 of the input is not UTF-8"),
        (PRETTY[:-1].encode(), 2, "the input is cut off: the JSON array that begins in line 1 has no end"),
        (PRETTY[:-9].encode(), 1, "line 15 of the input: not JSON"),
        (LINES.encode() + b'{"type": "x\n{}', 2, "line 3 of the input: not JSON"),
        (LINES.encode() + b"[[]]", 2, "line 3 of the input: not a JSON object"),
        (b'["born"]', 0, "line 1 of the input: not a JSON object"),
    ],
)
def test_unreadable_input_is_refused_with_the_cause(cli, text, imported, words):
    result = cli("import", stdin=text)
    assert result.code == 1
    assert result.err.startswith(f"{imported} event{'' if imported == 1 else 's'} imported\n")
    assert words in result.err


def test_meta_set_accepts_the_output_of_meta_get(cli):
    cli("meta set people --max-count 5 --read jane --custom", 'owner="Zoë"')
    printed = cli("meta get people").out
    for text in (printed.encode(), printed.encode("utf-16"), json.dumps(json.loads(printed), indent=2).encode()):
        result = cli("meta set others --replace", stdin=text)
        assert result.json()["after"] == {"$maxCount": 5, "$acl": {"$r": "jane"}, "owner": "Zoë"}
    two = cli("meta set people --max-count 6").out
    cli("meta set people --replace", stdin=two).assert_fails(1, 'use the value of "before" or "after"')
    assert cli("meta set people --replace", stdin=b'{"owner": "Zo\xeb"}').code == 1


@pytest.mark.parametrize("own", [{"before": 1, "after": 2}, {"$maxCount": 5, "version": 2, "metadata": {"a": 1}}])
def test_custom_keys_are_not_mistaken_for_the_output_of_meta(cli, own):
    assert cli("meta set people --replace", stdin=json.dumps(own)).json()["after"] == own


EVIL = "\x1b]0;PWNED\x07\x1b[31mred\x9b2J\nforged"


def test_control_characters_do_not_reach_the_terminal(cli, server):
    admin = ("--url", server.admin_url)
    line = {"stream": EVIL, "id": ID.format(1), "type": EVIL, "number": EVIL, "data": 1}
    for result in (
        cli("read", EVIL),
        cli("append", EVIL, EVIL, "1"),
        cli("append", EVIL, "x", "--expected", "7"),
        cli("append", EVIL, stdin=json.dumps({"type": "x", EVIL: 1})),
        cli("import", stdin=json.dumps(line) * 2),
        cli("watch", EVIL, "--from", "start", "--exit-at-end"),
        cli("group create", EVIL, EVIL, *admin),
        cli("group create", EVIL, EVIL, *admin),
        cli("delete", EVIL, "--yes"),
    ):
        assert result.err
        assert not {"\x1b", "\x07", "\x9b"} & set(result.err)
        assert "\nforged" not in result.err


@pytest.mark.parametrize("shell", ["/bin/sh", "/bin/bash"])
@needs_sh
def test_a_suggested_command_works_with_any_name(shell):
    names = [EVIL, "it's \\ $HOME", "plain", "", "O'; echo x #\t", '-n\n%s \\n `id` "!\n\n', "\n", "\x011", "é\udcff"]
    names += [f"a{char}b" for char in "\u061c\u200f\u2028\u202e\u2067"]
    for write in (lambda name: f"printf %s {quote(name)}", print_command):
        script = "; printf '\\0'; ".join(map(write, names))
        assert script.isprintable()
        assert subprocess.check_output([shell, "-c", script]).split(b"\0") == list(map(os.fsencode, names))


def test_a_name_cannot_turn_the_direction_of_a_message(cli):
    assert "a\\u202eb" in cli("append", "a\u202eb", "T", "{}").err + cli("delete", "a\u202eb", "--yes").err
