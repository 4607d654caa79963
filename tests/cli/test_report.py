"""`trio-extreme report`."""

import pytest

from tests.cli.shell import run, run_on_terminal
from trio_extreme import NewEvent
from trio_extreme.cli.report import _format_size


def append(server, stream, count, size=0):
    server.append(stream, *[NewEvent("x", b"d" * size, b"m") for _ in range(count)])


def names(*options):
    return " ".join(row["stream"] for row in run("report", *options).json_lines())


def test_an_empty_log_has_no_streams(admin, server):
    assert admin("report") == (0, "", "0 streams, 0 events, 0 B\n")


def test_each_stream_gets_a_line(admin, server):
    append(server, "people", 3, size=9)
    append(server, "orders", 1)
    orders, people = admin("report").json_lines()
    written = admin("read people --from 2 --format %c").out
    assert people == {"stream": "people", "events": 3, "bytes": 30, "last": 2, "written": written, "deleted": None}
    assert (orders["stream"], orders["events"], orders["bytes"], orders["last"]) == ("orders", 1, 1, 0)


def test_all_pages_are_counted(admin, server):
    for count in (700, 700, 1):
        append(server, "people", count)
        append(server, f"p{count}", 1)
    rows = {row["stream"]: (row["events"], row["last"]) for row in admin("report").json_lines()}
    assert rows == {"people": (1401, 1400), "p700": (2, 1), "p1": (1, 0)}


def test_sort_and_top_select_streams(admin, server):
    append(server, "few", 1, size=1000)
    append(server, "many", 5)
    append(server, "also", 5)
    append(server, "last", 2)
    assert names() == "also few last many"
    assert names("--sort", "events") == "also many last few"
    assert names("--sort", "size") == "few also many last"
    assert names("--sort", "written") == "last also many few"
    result = admin("report --sort size --top 1")
    assert result.json()["stream"] == "few"
    # The summary counts all streams.
    assert result.err == "4 streams, 13 events, 1.0 kB\n"


def test_system_streams_need_an_option(admin, server):
    append(server, "people", 1)
    append(server, "$mine", 1)
    server.append("$$people", NewEvent.json("$metadata", {"$maxCount": 5}))
    assert names() == "people"
    assert names("--include-system") == "$$people $mine people"


def test_deleted_events_count_until_a_scavenge(admin, server):
    for stream in ("soft", "hard", "back", "whole", "odd"):
        append(server, stream, 2)
    for stream in ("soft", "hard", "back"):
        server.delete(stream, hard=stream == "hard")
    server.delete("never", hard=True)
    append(server, "back", 1)
    server.append("$$whole", NewEvent.json("$metadata", {"$tb": 1}))
    server.append("$$odd", NewEvent("$metadata", b"no JSON"))
    server.append("$$odd", NewEvent("$metadata", b"[]"))
    rows = {row["stream"]: (row["events"], row["last"], row["deleted"]) for row in admin("report").json_lines()}
    assert rows == {
        "soft": (2, 1, "soft"),
        "hard": (2, 1, "hard"),
        "back": (3, 2, None),
        "whole": (2, 1, None),
        "odd": (2, 1, None),
        "never": (0, None, "hard"),
    }


def test_the_report_is_a_table_on_a_terminal(admin, server, monkeypatch):
    append(server, "people\x1b[2J", 1234, size=1000)
    server.append("$$people\x1b[2J", NewEvent.json("$metadata", {"$tb": 2**63 - 1}))
    monkeypatch.setenv("TERM", "dumb")
    table = run_on_terminal("report").out
    (row,) = (line.split() for line in table.splitlines() if "people" in line)
    assert row[:4] == [r"people\x1b[2J", "1,234", "1.2", "MB"]
    assert row[-1] == "soft"
    assert table.splitlines()[-1] == "1 stream, 1,234 events, 1.2 MB"


@pytest.mark.parametrize(
    ("size", "words"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (10**9, "1.0 GB"), (5 * 10**15, "5,000.0 TB")],
)
def test_sizes_have_decimal_units(size, words):
    assert _format_size(size) == words


@pytest.mark.parametrize("width", [20, 40, 60])
def test_a_narrow_terminal_shows_the_names(admin, server, width, monkeypatch):
    append(server, "people", 1)
    monkeypatch.setenv("COLUMNS", str(width))
    table = run_on_terminal("report").out
    assert "people" in table
    assert ("last write" in table) is (width == 60)
