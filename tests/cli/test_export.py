"""`trio-extreme export`."""

import re
from uuid import UUID

import pytest

from tests.cli.shell import InThread, numbered, run_on_terminal
from tests.support.command_line import exported
from trio_extreme import Connection, NewEvent


def test_a_line_has_all_fields_of_an_event(cli, server):
    event = NewEvent("born", b'{"name": "Pera"}', b"\xff", is_json=True)
    server.append("people", event)
    result = cli("export people")
    line = result.json()
    assert line.pop("created").endswith("Z")
    assert UUID(line.pop("id")) == event.id
    assert line == {
        "stream": "people",
        "number": 0,
        "type": "born",
        "is_json": True,
        "data": {"name": "Pera"},
        "metadata_base64": "/w==",
    }
    assert result.err == "1 event of 1 stream exported\n"


def test_streams_are_exported_in_order_and_once(cli, server):
    server.append("b", *numbered(2))
    server.append("a", *numbered(1))
    result = cli("export b a b")
    assert exported(result) == ["0@b", "1@b", "0@a"]
    assert result.err == "3 events of 2 streams exported\n"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--from 3", "34"),
        ("--from -2", "34"),
        ("--from start --count 2", "01"),
        ("--from -4 --count 3", "123"),
        ("--count 9", "01234"),
    ],
)
def test_from_and_count_select_events(cli, server, options, expected):
    server.append("people", *numbered(5))
    assert "".join(line["data_text"] for line in cli("export people", *options.split()).json_lines()) == expected


def test_a_missing_stream_prevents_the_whole_export(cli, server):
    server.append("people", NewEvent("born"))
    server.append("gone", NewEvent("born"))
    server.delete("gone", hard=False)
    for missing in ("nobody", "gone"):
        cli("export people", missing).assert_fails(1, f"stream {missing!r} does not exist", "trio-extreme report")
    server.delete("gone", hard=True)
    cli("export people gone").assert_fails(1, "was deleted for ever")


def test_a_truncated_stream_keeps_its_numbers(cli, server):
    server.append("people", *numbered(4))
    server.append("$$people", NewEvent.json("$metadata", {"$tb": 2}))
    assert exported(cli("export people")) == ["2@people", "3@people"]


# --- the log


def test_the_log_is_exported_without_hidden_events(admin, server):
    for stream in ("a", "cut", "soft", "hard"):
        server.append(stream, *numbered(3))
    server.append("$$cut", NewEvent.json("$metadata", {"$tb": 1}))
    server.append("a", *numbered(1))
    server.delete("soft", hard=False)
    server.delete("hard", hard=True)
    result = admin("export $all --exclude-system")
    assert exported(result) == ["0@a", "1@a", "2@a", "1@cut", "2@cut", "3@a"]
    # The tombstone counts.
    assert result.err == "6 events of the log exported, 8 deleted or truncated ones skipped\n"
    with_system = exported(admin("export $all"))
    assert [name for name in with_system if "$" not in name] == exported(result)
    assert {"0@$$cut", "0@$$soft"} <= set(with_system)


def test_from_and_count_select_events_of_the_log(admin, server):
    server.append("a", *numbered(5))
    assert exported(admin("export $all --exclude-system --count 2")) == ["0@a", "1@a"]
    assert exported(admin("export $all --from -2")) == ["3@a", "4@a"]
    position = admin("read $all --types odd,even --format", "%p\n").lines[3]
    assert exported(admin("export $all --from", position)) == ["3@a", "4@a"]


def test_events_appended_during_an_export_of_the_log_are_left_out(admin, server, monkeypatch):
    async def head_then_append(conn, head=Connection.head):
        end = await head(conn)
        await conn.append("a", numbered(1))
        return end

    server.append("a", *numbered(2))
    monkeypatch.setattr(Connection, "head", head_then_append)
    result = admin("export $all --exclude-system")
    assert (exported(result), result.err) == (["0@a", "1@a"], "2 events of the log exported\n")


def test_events_appended_during_an_export_of_a_stream_are_left_out(server):
    server.append("people", *numbered(2000))
    with InThread("export people --url", f"{server.url}?page_size=100") as command:
        # The export cannot end yet, because the rest does not fit into the pipe.
        command.wait_for("\n", command.stdout)
        server.append("people", *numbered(1000))
        assert command.finish().values("number") == [(number,) for number in range(2000)]


# --- progress


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("export [b]people", "[b]people "),
        ("export $all", "$all "),
        ("report", "reading the log "),
        ("import", "importing "),
    ],
)
def test_progress_is_shown_if_standard_error_is_a_terminal(admin, server, monkeypatch, command, name):
    server.append("[b]people", *numbered(3))
    monkeypatch.setattr("trio_extreme.cli.export.stdout_is_terminal", lambda: False)
    result = run_on_terminal(command, typed="\x04")
    # The size of the input is unknown here.
    count = "0/?" if command == "import" else "%"
    assert result.code == 0
    assert re.search(f"{re.escape(name)}.*{re.escape(count)}", result.out)
