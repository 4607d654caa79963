"""Format 3: a backup is restored only if it is whole, and `verify` says so without a server."""

import gzip
import json
import subprocess
import sys
import tracemalloc
from hashlib import sha256
from pathlib import Path
from random import Random
from unittest import mock
from uuid import UUID

import pytest

from tests.cli.shell import InThread, numbered, run
from tests.support.command_line import EMPTY
from tests.support.copying import shown
from tests.support.memory import call_in_new_process
from tests.support.systems import needs_resource, require
from trio_extreme import Acl, Connection, NewEvent, Position
from trio_extreme.cli.moving.backup_format import Sealer


def sealed(count, data="é"):
    """Return a backup of this many events, without a server."""
    sealer = Sealer()
    events = (
        {"stream": f"s-{n}", "number": 0, "id": str(UUID(int=n + 1)), "type": "x", "data": data} for n in range(count)
    )
    lines = "".join(json.dumps(event, ensure_ascii=False) + "\n" for event in events)
    return sealer.add(lines.encode()) + sealer.finish(Position(1, 1), [])


@pytest.fixture
def other(start_server):
    return start_server()


@pytest.fixture
def backup(admin, server):
    server.append("order-1", *numbered(3))
    server.append("фото", NewEvent("😀", '{"a": 1.50, "b": "\u2028}"}'.encode(), b"\xff", is_json=True))
    server.append("order-2", NewEvent("text", b"}\n\r\n"))
    server.append("gone", *numbered(2))
    server.delete("gone", hard=True)
    server.call(lambda conn: conn.update_metadata("order-1", acl=Acl(read="jane"), truncate_before=1))
    return admin("export $all").out.encode()


def restore(server, backup, *options):
    return run("import --restore --url", server.admin_url, *options, stdin=backup)


def head(server):
    return server.call(Connection.head)


# --- what an export says about itself


def test_a_backup_is_as_the_manual_defines_it(backup, server):
    lines = [json.loads(line) for line in backup.splitlines()]
    assert {line["format"] for line in lines} == {3}
    assert all("id" in line for line in lines)
    assert [line for line in lines if "backup" in line] == lines[-1:]
    summary = {"complete": True, "head": str(head(server)), "lines": len(lines)}
    assert lines[-1]["backup"] == summary | {"sha256": sha256(backup[:-79]).hexdigest()}


def test_a_backup_of_many_pages_is_whole(admin, server):
    server.append("s", *numbered(25))
    result = admin("export $all --from start --url", f"{server.admin_url}&page_size=4")
    assert run("verify", stdin=result.out).json()["lines"] == len(result.lines)


def test_a_backup_over_grpc_is_whole(start_server):
    server = start_server(version="26.1")
    server.append("s", *numbered(2))
    url = f"esdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false"
    assert run("group create $all g --url", url).code == 0
    assert run("verify", stdin=run("export $all --url", url).out).code == 0


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--exclude-system", "with --exclude-system, so it lacks rights"),
        ("--count 1000", "with --count, so it lacks the rest"),
        ("--from -9", "with --from, so it lacks the rest"),
        ("--from -9 --count 9", "with --from and --count,"),
    ],
)
@pytest.mark.usefixtures("backup")
def test_a_part_of_the_log_says_so(admin, other, options, words):
    part, before = admin(f"export $all {options}").out, head(other)
    run("verify", stdin=part).assert_fails(1, "is incomplete", words)
    restore(other, part).assert_fails(1, "is incomplete", words, "--partial")
    assert head(other) == before
    result = restore(other, part, "--partial")
    assert (result.json(), words in result.err) == ({"events": 4}, True)


def test_a_part_without_events_has_no_line(admin):
    assert admin("export $all --exclude-system").json_lines() == []


@pytest.mark.slow
def test_an_interrupted_export_is_not_whole(server):
    server.append("s", *numbered(2000))
    with InThread("export $all --url", f"{server.admin_url}&page_size=100") as command:
        # The export cannot end yet, because the rest does not fit into the pipe.
        command.wait_for("\n", command.stdout)
        result = command.interrupt()
    run("verify", stdin=result.out).assert_fails(1, "is cut off")


def test_a_server_without_events_has_a_backup_of_one_line(admin, other, monkeypatch):
    async def start_of_log(_conn):
        return Position(0, 0, inclusive=True)

    with monkeypatch.context() as patch:
        patch.setattr(Connection, "head", start_of_log)
        assert admin("export $all").out.encode() == EMPTY
    assert run("verify", stdin=EMPTY).json() == {"lines": 1, "newest": None}
    result = restore(other, EMPTY)
    assert (result.json(), "warning" in result.err) == ({"events": 0}, False)
    assert admin("import", stdin=EMPTY).err == "0 events imported\n"
    assert admin("append s --type x", stdin=EMPTY).err == "0 events appended to s\n"


# --- whole backups

SAVED = {
    "as it is": lambda data: data,
    "gzip": gzip.compress,
    "CRLF": lambda data: data.replace(b"\n", b"\r\n"),
    "CR": lambda data: data.replace(b"\n", b"\r"),
    "byte order mark": lambda data: data.decode().encode("utf-8-sig"),
    "PowerShell": lambda data: data.decode().replace("\n", "\r\n").encode("utf-16"),
    "no last line end": bytes.rstrip,
    "empty lines": lambda data: data.replace(b"\n", b"\n\n"),
}


@pytest.mark.slow
@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_a_backup_is_whole_however_it_is_saved(backup, server, other, tmp_path, save):
    file = tmp_path / "backup"
    file.write_bytes(save(backup))
    assert run("verify", file).json()["lines"] == backup.count(b"\n")
    result = restore(other, b"", file)
    assert (result.code, "warning" in result.err) == (0, False)
    assert other.call(shown) == server.call(shown)


@pytest.mark.slow
def test_a_backup_with_deeply_nested_data_is_restored(admin, server, other):
    # Around the depth at which Python's parser gives up, which depends on the stack of its caller.
    nested = [b"[" * depth + b"]" * depth for depth in range(800, 1010)]
    server.append("s", *(NewEvent("x", data, data, is_json=True) for data in nested))
    assert restore(other, admin("export $all").out).json() == {"events": len(nested)}


def test_verify_needs_no_server_and_no_password(monkeypatch, closed_port):
    monkeypatch.setenv("TRIO_EXTREME_URL", f"eventstore://admin@127.0.0.1:{closed_port}")
    assert run("verify -", stdin=sealed(2)).err == "the backup is complete: 2 lines\n"


def test_append_and_plain_import_accept_lines_with_a_checksum(cli):
    assert cli("append s", stdin=sealed(2)).err == "2 events appended to s\n"
    assert cli("import", stdin=sealed(2)).err == "2 events imported\n"


def test_plain_import_accepts_a_part_of_a_backup_only_on_request(cli):
    part = sealed(3).splitlines()[0]
    result = cli("import", stdin=part)
    assert (result.code, "is cut off" in result.err) == (1, True)
    assert cli("import --partial", stdin=part).values("stream", "present") == [("s-0", 1)]


# --- damaged backups

LINES = sealed(4).splitlines(keepends=True)
OLD_LINES = [line.replace(b',"format":3', b"") for line in LINES[:3]]
DAMAGED = {
    "empty": (b"", "is empty", 0),
    "cut at a line end": (b"".join(LINES[:2]), "is cut off: it has 2 lines", 2),
    "cut in a line": (b"".join(LINES)[:-5], "is cut off after 3 whole lines", 3),
    "cut in a character": (LINES[0] + LINES[1][: LINES[1].index(b"\xa9")], "is cut off after 1 whole line", 1),
    "cut gzip": (gzip.compress(b"".join(LINES), 0)[:-20], "gzip file that is cut off", 3),
    "without its beginning": (b"".join(LINES[1:]), "has 3 lines up to its last one, which counts 4", 3),
    "without its middle": (LINES[0] + LINES[3], "lines are missing", 2),
    "with another line": (sealed(6).splitlines(keepends=True)[4] + b"".join(LINES), "repeated or added", 5),
    "swapped": (b"".join([LINES[1], LINES[0], *LINES[2:]]), "does not match its checksum", 4),
    "edited": (sealed(4).replace(b"s-1", b"s-9"), "does not match its checksum", 4),
    "edited at its end": (sealed(4).replace(b"s-3", b"s-9"), "does not match its checksum", 4),
    "edited after its checksum": (sealed(4)[:-2] + b',"metadata":1}', "does not match its checksum", 4),
    "without a summary": (LINES[0][:-2] + b',"backup":true}', "does not match its checksum", 1),
    "joined": (sealed(2) + sealed(2).replace(b"s-", b"t-"), "goes on after its last line", 4),
    "after an empty one": (EMPTY + sealed(2), "goes on after its last line", 2),
    "after an old format": (OLD_LINES[0] + b"".join(LINES[1:]), "mixes formats from line 2 on", 4),
    "before an old format": (LINES[0] + OLD_LINES[1], "mixes formats from line 2 on", 2),
}


@pytest.mark.slow
@pytest.mark.parametrize(("text", "words", "events"), DAMAGED.values(), ids=DAMAGED)
def test_a_damaged_backup_is_restored_only_on_purpose(server, text, words, events):
    before = head(server)
    run("verify", stdin=text).assert_fails(1, words)
    restore(server, text).assert_fails(1, words, "--partial")
    assert head(server) == before
    result = restore(server, text, "--partial")
    assert result.json() == {"events": events}
    assert words in result.err


def test_a_wrong_line_in_the_middle_is_never_taken_for_the_end(server):
    text = LINES[0] + LINES[1][:30] + b"\n" + LINES[2]
    restore(server, text, "--partial").assert_fails(1, "line 2 of the input: not JSON", "removing that line")


def test_an_old_format_is_restored_with_a_warning_and_not_verified(server):
    result = restore(server, b"".join(OLD_LINES))
    assert result.json() == {"events": 3}
    assert "warning: it is unknown whether the backup is complete" in result.err
    run("verify", stdin=b"".join(OLD_LINES)).assert_fails(1, "it is unknown whether the backup is complete")


@pytest.mark.parametrize("command", ["verify", "import", "import --restore --partial", "append s"])
def test_a_later_format_is_refused(admin, command):
    admin(command, stdin=sealed(2).replace(b'"format":3', b'"format":4')).assert_fails(1, "format 4", "newer")


def test_merge_needs_restore(cli):
    cli("import --merge").assert_fails(2, "--merge needs --restore")


def damage(backup, random):
    """Return a backup after one to three accidents, which may undo each other."""
    for _ in range(random.choice([1, 1, 2, 3])):
        lines = backup.splitlines(keepends=True) or [b""]
        # The last line is special, so it is chosen more often.
        one, two = (random.choice([random.randrange(len(lines)), random.randrange(len(lines)), -1]) for _ in range(2))
        match random.choice(["cut", "cut near the end", "drop", "repeat", "swap"]):
            case "cut":
                lines = [backup[: random.randint(0, len(backup))]]
            case "cut near the end":
                lines = [backup[: -random.randint(1, 3)]]
            case "drop":
                del lines[one]
            case "repeat":
                lines.insert(two, lines[one])
            case "swap":
                lines[one], lines[two] = lines[two], lines[one]
        backup = b"".join(lines)
    return backup


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_backup_is_refused_or_restores_the_same_as_the_whole_one(backup, server, start_server, seed):
    random, target, codes = Random(seed), start_server(), set()
    for _ in range(80):
        text, before = damage(backup, random), head(target)
        code = restore(target, text).code
        codes.add(code)
        assert run("verify", stdin=text).code == code, text
        if code == 0:
            assert target.call(shown) == server.call(shown), text
            target.stop()
            target = start_server()
        else:
            assert head(target) == before, text
    assert codes == {0, 1}


@pytest.mark.slow
def test_a_backup_that_is_cut_at_any_byte_is_not_whole():
    whole = sealed(2)
    passed = [size for size in range(len(whole) + 1) if run("verify", stdin=whole[:size]).code == 0]
    assert passed == [len(whole) - 1, len(whole)]


# --- memory and disk


def peaks_of_verifying(folder, *counts):
    """Return the peak memory for a backup of each number of lines."""

    def peak(count):
        file = Path(folder, "backup.jsonl")
        file.write_bytes(sealed(count))
        tracemalloc.start()
        try:
            assert run("verify", file).json()["lines"] == count
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    # So that the short backup fills the buffers too.
    with mock.patch("trio_extreme.cli.shared.input.CHUNK", 16 * 1024):
        # The first run imports the command.
        peak(1)
        return [peak(count) for count in counts]


@pytest.mark.slow
def test_verifying_ten_times_the_lines_takes_no_more_memory(tmp_path):
    # The short run comes first: a leaking list that grows is counted whole, with what earlier runs put into it.
    few, many = call_in_new_process(peaks_of_verifying, str(tmp_path), 1000, 10_000)
    # Less than four bytes for each further line.
    assert many < few + 32_000


def run_limited(resource, most, *arguments, stdin):
    require(needs_resource)
    limit = f"import resource; resource.setrlimit(resource.{resource}, ({most}, {most}))"
    command = [sys.executable, "-B", "-c", f"{limit}; from trio_extreme.cli import main; main()", *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, check=False)


@pytest.mark.slow
def test_a_full_temporary_folder_is_named(server, monkeypatch):
    monkeypatch.delenv("SQLITE_TMPDIR", raising=False)
    before, arguments = head(server), ("import", "--restore", "--url", server.admin_url)
    ran = run_limited("RLIMIT_FSIZE", 500_000, *arguments, stdin=sealed(400, "x" * 10_000))
    assert (ran.returncode, head(server)) == (1, before)
    assert b"the temporary file for the backup cannot be written" in ran.stderr
    assert b"with TMPDIR set" in ran.stderr


@pytest.mark.slow
@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("element", [b"[],", b"[[{}]],", b"[],\n"])
def test_an_event_of_many_small_values_is_refused_without_parsing_it(element):
    line = b'{"type":"E","data":[' + element * (21_000_000 // len(element.strip())) + b"[]]}\n"
    ran = run_limited("RLIMIT_DATA", 300_000_000, "append", "s", stdin=line)
    assert b"line 1 of the input begins an event of more than 16,767,216 bytes" in ran.stderr


@pytest.mark.parametrize("data", ["{" * 900, '"{' * 400, "\\" * 501, [{"a": "{"}] * 90], ids=range(4))
def test_a_long_event_is_appended_as_soon_as_it_ends(server, monkeypatch, data):
    monkeypatch.setattr("trio_extreme.cli.shared.input.CHUNK", 100)
    monkeypatch.setattr("trio_extreme.cli.shared.input._LARGEST_STEP", 1)
    with InThread("append s --url", server.url) as command:
        command.type(json.dumps({"type": "x", "data": data}))
        command.wait_for('"events":1', command.stdout)
        command.stdin.close()
        assert command.finish().code == 0


def test_a_lack_of_memory_is_no_bug(cli, monkeypatch):
    def fail(*_):
        raise MemoryError

    monkeypatch.setattr("trio_extreme.cli.append.parse_event", fail)
    cli("append s", stdin="{}").assert_fails(1, "Error: there is not enough memory")
