"""`trio-extreme import`."""

import json
from uuid import UUID, uuid4

import pytest

from tests.cli.shell import Subprocess, run
from tests.support.command_line import EMPTY, line
from trio_extreme import NewEvent


def lines(count, first=0):
    return "".join(line(number) for number in range(first, first + count))


def read_data(stream="people"):
    return run("read", stream, "--format", "%d").out


def without_times(exported):
    return [json.loads(text) | {"created": None, "backup": None} for text in exported.splitlines()]


def test_exported_events_are_the_same_on_another_server(cli, server, start_server):
    other = start_server()
    server.append(
        "people",
        NewEvent("born", b'{"sum": 1.10}', b'{"by":1}', is_json=True),
        NewEvent("seen", b"\x00\xff", b"\xfe"),
        NewEvent("said", b"two\nlines", is_json=True),
        NewEvent("$>", b"0@people"),
    )
    server.append("orders", NewEvent("placed"))
    exported = cli("export people orders").out
    result = cli("import --url", other.url, stdin=exported)
    assert (result.code, result.err) == (0, "5 events imported\n")
    assert result.json_lines() == [
        {"stream": "people", "imported": 4, "present": 0, "first": 0, "last": 3},
        {"stream": "orders", "imported": 1, "present": 0, "first": 0, "last": 0},
    ]
    copied = cli("export people orders --url", other.url).out
    assert without_times(copied) == without_times(exported)
    assert "0\n" not in copied


def test_a_repeated_import_appends_only_missing_events(cli):
    assert cli("import", stdin=lines(5)).err == "5 events imported\n"
    again = cli("import", stdin=lines(5))
    assert (again.code, again.err) == (0, "0 events imported, 5 were already there\n")
    assert again.json() == {"stream": "people", "imported": 0, "present": 5, "first": None, "last": None}
    assert cli("import", stdin=lines(6)).err == "1 event imported, 5 were already there\n"
    assert read_data() == "012345"


def test_stream_option_overrides_the_stream(cli):
    cli("import", stdin=lines(2))
    result = cli("import --stream copy", stdin=cli("export people").out)
    assert result.json()["stream"] == "copy"
    assert read_data("copy") == "01"


@pytest.mark.slow
def test_an_interrupted_import_can_be_continued(cli):
    more_than_is_buffered = "\n" * 1_000_000
    with Subprocess("import") as command:
        command.type(lines(300) + more_than_is_buffered)
        # The command reads one batch ahead. So it reads past this batch without events only after it has counted ours.
        command.type(EMPTY.decode() + more_than_is_buffered + line(300)[:-5])
        assert command.interrupt() == (130, "", "300 events imported\n")
    assert cli("import", stdin=lines(400)).err == "100 events imported, 300 were already there\n"
    assert read_data() == "".join(map(str, range(400)))


def test_the_order_of_the_input_is_kept_across_streams(cli, server):
    names = "aabbbacca"
    given = "".join(line(number, stream=name) for number, name in enumerate(names))
    cli("import", stdin=given)
    options = ("--types", "counted", "--url", server.admin_url)
    assert cli("read $all --format %s", *options).out == names
    assert cli("read $all --format %d", *options).out == "012345678"


def test_the_log_can_be_imported_on_another_server(cli, server, start_server):
    other = start_server()
    for stream in ("a", "b", "a"):
        server.append(stream, NewEvent("born"))
    exported = cli("export $all --exclude-system --url", server.admin_url).out
    assert cli("import --url", other.url, stdin=exported).err == "3 events imported\n"
    assert cli("import --url", other.url, stdin=exported).err == "0 events imported, 3 were already there\n"
    copied = cli("export $all --exclude-system --url", other.admin_url).out
    assert without_times(copied) == without_times(exported)


def test_a_soft_deleted_stream_is_revived_on_request_with_new_numbers(cli, server):
    cli("import", stdin=lines(3))
    exported = cli("export people").out
    server.append("people", NewEvent("changed"))
    server.delete("people", hard=False)
    result = cli("import --expected 3", stdin=exported)
    assert result.values("first", "last") == [(4, 6)]
    assert "event 0 is now event 4 of people" in result.err
    assert read_data() == "012"


def test_links_under_another_name_need_their_events_under_the_old_one(cli, server, start_server):
    server.append("people", NewEvent("born", b"1"), NewEvent("$>", b"0@people"))
    exported = cli("export people").out
    assert (cli("import --stream copy", stdin=exported).code, read_data("copy")) == (0, "11")
    result = cli("import --stream copy --url", start_server().url, stdin=exported)
    assert (result.code, "links of stream 'copy' are left out" in result.err) == (1, True)


def test_a_repeated_id_is_imported_once(cli):
    assert cli("import --batch 3", stdin=lines(4) + lines(5)).err == "5 events imported, 4 were already there\n"
    assert read_data() == "01234"


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize("batch", [1, 100])
def test_events_of_two_streams_that_share_an_id_are_both_merged(cli, number, batch):
    shared = {"id": str(uuid4()), "type": "transferred"}
    debit = json.dumps(shared | {"stream": "debits", "number": 0, "data": 1}) + "\n"
    credit = json.dumps(shared | {"stream": "credits", "number": number, "data": 2}) + "\n"
    for _ in range(2):
        assert cli("import --stream ledger --batch", batch, stdin=debit + credit + debit).code == 0
        assert read_data("ledger") == "12"


def test_a_stream_and_its_copy_are_merged_without_duplicates(cli):
    for stream, count in (("people", 2), ("copy", 3)):
        cli("import --stream", stream, stdin=lines(count))
    cli("import --stream merged", stdin=cli("export people copy").out)
    assert read_data("merged") == "012"


@pytest.mark.parametrize("command", ["import", "append s"])
def test_large_events_go_in_appends_that_a_grpc_server_accepts(cli, start_server, command):
    """Together they have just 1 MiB of data, which is too much with their types and ids."""
    target = start_server(version="23.10")
    url = f"esdb://admin:changeit@127.0.0.1:{target.http_port}?tls=false"
    line = {"stream": "s", "type": "Large", "data_text": "x" * 2**18}
    result = cli(
        f"{command} --url", url, stdin="".join(json.dumps(line | {"id": str(uuid4())}) + "\n" for _ in range(4))
    )
    assert result.code == 0
    assert target.call(lambda conn: conn.last_number("s")) == 3


# --- errors


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ("{", "not JSON"),
        ('{"type": "x", "stream": "people"}', 'it has no "id"'),
        (f'{{"type": "x", "id": "{UUID(int=9)}"}}', 'it has no "stream", and there is no --stream'),
        (f'{{"stream": "people", "id": "{UUID(int=9)}"}}', 'it has no "type"'),
        (line(9, stream="$all"), "stream must not be '$all'"),
        (line(9, stream=""), "stream must be a non-empty string, not ''"),
        (line(9, stream=5), "stream must be a non-empty string, not 5"),
        (line(9, id=str(UUID(int=0))), "id must be"),
        (line(9, colour="red"), "unknown key 'colour'"),
    ],
)
def test_a_wrong_line_is_reported_after_earlier_ones_are_imported(cli, wrong, words):
    result = cli("import", stdin=lines(2) + "\n" + wrong.strip() + "\n" + lines(1, 2))
    result.assert_fails(1)
    summary, error, hint = result.err.splitlines()
    assert summary == "2 events imported"
    assert error.startswith("Error: line 4 of the input: ")
    assert words in error
    assert "are skipped" in hint
    assert read_data() == "01"
    assert cli("import", stdin=lines(3)).err == "1 event imported, 2 were already there\n"


@pytest.mark.parametrize(("expected", "code"), [("any", 0), ("exists", 0), ("0", 0), ("1", 5), ("no-stream", 5)])
def test_the_expected_number_also_holds_for_a_repeated_import(cli, server, expected, code):
    server.append("people", NewEvent("x", b"-"))
    for _ in range(2):
        assert cli("import --expected", expected, stdin=lines(2)).code == code
    assert read_data() == ("-" if code else "-01")


def test_a_missing_stream_matches_no_stream_but_not_exists(cli):
    assert cli("import --expected exists", stdin=lines(2)).code == 5
    for _ in range(2):
        assert cli("import --expected no-stream", stdin=lines(2)).code == 0
    assert read_data() == "01"
