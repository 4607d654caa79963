"""Input that is large, packed, in another tool's format, or wrong in a line of its own."""

import bz2
import gzip
import json
import lzma
import random
import subprocess
import sys
import time

import pytest

from tests.cli.shell import InThread
from tests.support.systems import needs_resource
from trio_extreme import InvalidArgument, Settings, StreamMetadata

ID = "6a1f3b52-32a5-4f0c-8d6b-4bb0cf6a7a11"
SPACES = " " * 100_000
QUICK = 3
"""Seconds of processor time. Quadratic work on `SPACES` takes more than ten."""


def lines_of(*sizes):
    return "".join(json.dumps({"type": "Scanned", "data_text": "x" * size}) + "\n" for size in sizes)


@pytest.fixture
def grpc_url(start_server):
    return f"esdb://127.0.0.1:{start_server(version='23.10', insecure=True).http_port}?tls=false"


def test_batches_fit_the_limit_of_a_grpc_server(cli, grpc_url):
    result = cli("append scans --url", grpc_url, stdin=lines_of(200_000, 900_000, 200_000))
    assert (result.code, result.err) == (0, "3 events appended to scans\n")
    assert [len(line) for line in cli("read scans --raw --url", grpc_url).lines] == [200_000, 900_000, 200_000]


def test_the_advice_after_a_refused_event_doubles_nothing(cli, grpc_url):
    result = cli("append scans --expected no-stream --url", grpc_url, stdin=lines_of(1, 2, 1_100_000, 3))
    assert result.code == 1
    assert result.err.endswith("the first 2 events of the input, which would be appended twice, and use --expected 1\n")
    assert cli("append scans --expected 1 --url", grpc_url, stdin=lines_of(3)).code == 0
    assert cli("read scans --raw --url", grpc_url).lines == ["x", "xx", "xxx"]


@pytest.mark.parametrize("text", ['[{"type": "a"}, {"typo": "b"}]', '[{"type": "a"},'], ids=["one line", "cut off"])
def test_the_advice_after_wrong_input_doubles_nothing(cli, text):
    with InThread("append people") as command:
        command.type(text)
        command.stdin.close()
        assert "leave out the first event of the input" in command.finish().err


def test_no_event_is_to_be_left_out_if_none_was_appended(cli):
    assert "leave out" not in cli("append people", stdin="{}").err


@pytest.mark.parametrize("command", ["append orders", "import --stream orders"])
@pytest.mark.parametrize("keys", ["eventId eventType data metadata", "EventId EventType Data MetaData"])
def test_the_format_of_the_http_interface_is_accepted(cli, command, keys):
    event = dict(zip(keys.split(), [ID, "Paid", {"sum": 1.5}, {"by": "anna"}], strict=True))
    assert cli(command, stdin=json.dumps([event])).code == 0
    assert cli("read orders").values("id", "type", "data", "metadata") == [tuple(event.values())]


def test_strings_of_the_http_interface_lose_their_quotes(cli):
    events = [{"eventType": "Paid", "data": data, "metadata": "m"} for data in ("cash", '{"sum": 1}', "5")]
    cli("append orders", stdin=json.dumps(events))
    assert cli("read orders --format '%d %m\\n'").lines == ["cash m", '{"sum": 1} m', "5 m"]
    assert cli("export orders").values("is_json") == [(False,), (True,), (False,)]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('{"title": "Event stream", "author": {"name": "EventStore"}, "entries": []}', "it is an Atom feed"),
        ('<?xml version="1.0"?>\n<feed xmlns="http://www.w3.org/2005/Atom"/>', "XML, such as an Atom feed"),
        ('{"eventType": "a", "type": "b"}', "another key with the same meaning"),
        ('{"eventType": "a", "body": 1}', "unknown key 'body'"),
        (bz2.compress(b"{}"), "after unpacking it"),
        (lzma.compress(b"{}"), "after unpacking it"),
        (b"PK\x03\x04\x14\x00\x00\x00\x08\x00\xa1\x8c", "after unpacking it"),
        (gzip.compress(b" ", mtime=0)[:-4], "a gzip file that is cut off"),
        (gzip.compress(b" ", mtime=0)[:-8] + bytes(8), "a damaged gzip file"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_another_format_is_refused_by_its_name(cli, text, words):
    cli("append orders", stdin=text).assert_fails(1, words)


def test_a_gzipped_export_is_unpacked(cli, tmp_path):
    # Larger than one read, packed and unpacked.
    noise = random.Random(0).randbytes(300_000).hex()
    cli("append scans", stdin=json.dumps({"type": "Scanned", "data": noise}) + lines_of(1))
    export = cli("export scans").out.encode()
    file = tmp_path / "scans.jsonl.gz"
    file.write_bytes(gzip.compress(export[:100], 1) + gzip.compress(export[100:], 1) + bytes(10))
    assert cli("import --stream copy", file).code == 0
    assert cli("read copy --raw").lines == [f'"{noise}"', "x"]


def test_a_small_gzip_file_does_not_pass_the_limit_of_metadata(cli):
    cli("meta set people --replace", stdin=gzip.compress(b" " * 17_000_000, 1)).assert_fails(1, "more than")


PRETTY = '[\n{\n"type": "a",\n"data": {\n"x": 1,\n"y": [\nLINE 7\n],\n"z": 3\n}\n}\n]\n'


@pytest.mark.parametrize("wrong", ["2,", ",2", "2,,3", "2 3", "2\n3", "two", '"two', '{"a": 1,\n}', "'2'"])
def test_the_line_of_a_mistake_is_named(cli, wrong):
    text = PRETTY.replace("LINE 7", wrong)
    cli("append people", stdin=text).assert_fails(1, "line 7 of the input: not JSON", "nothing was appended")
    cli("meta set people --replace", stdin=text).assert_fails(1, " in line 7 ")


def test_a_long_run_of_spaces_takes_no_time(cli):
    began = time.process_time()
    assert cli("append people", stdin=f'{{"type": "a",{SPACES}"data":\n"{SPACES}"}}').code == 0
    assert cli("read people --raw").out == f'"{SPACES}"\n'
    assert time.process_time() - began < QUICK


def test_spaces_in_a_connection_string_or_in_metadata_take_no_time():
    began = time.process_time()
    url = f"ConnectTo=tcp://host:1113;TargetHost{SPACES}={SPACES}name{SPACES};UseSslConnection=true"
    assert Settings.from_url(url).tls_server_name == "name"
    with pytest.raises(InvalidArgument, match="does not fit"):
        Settings.from_url(f"ConnectTo=tcp://host:1113;GossipPort=1{SPACES}2")
    with pytest.raises(InvalidArgument, match="key=value"):
        Settings.from_url(f"ConnectTo=tcp://host:1113;{SPACES}a{SPACES}!")
    assert StreamMetadata.parse(f"{{a{SPACES}b{SPACES}".encode()).problem
    assert time.process_time() - began < QUICK


@pytest.mark.long
@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("element", [b"12,", b"[],"])
@needs_resource
def test_a_line_of_100_megabytes_is_refused_in_1_gigabyte_of_memory(element):
    text = b'{"type": "a", "data": [' + element * 33_000_000 + b"0]}\n"
    limit = "import resource; resource.setrlimit(resource.RLIMIT_DATA, (10**9, 10**9))"
    command = [sys.executable, "-c", f"{limit}; from trio_extreme.cli import main; main()", "append", "people"]
    ran = subprocess.run(command, input=text, capture_output=True, check=False)
    assert b"line 1 of the input begins an event of more than 16,767,216 bytes" in ran.stderr


@pytest.mark.parametrize(
    ("member", "fits"),
    [
        ('"data": [' + "1," * 400_000 + "1]", False),
        ('"data": [' + "\n      1," * 100_000 + "1]", True),
        ('"data_text": "' + "\\u0000" * 250_000 + '"', True),
        ('"data_base64": "' + "AAAA" * 99_000 + '"', True),
    ],
    ids=["numbers", "layout", "escapes", "base64"],
)
def test_only_an_event_that_is_too_large_is_refused_unread(cli, monkeypatch, member, fits):
    monkeypatch.setattr("trio_extreme.cli.shared.input.MAX_EVENT_SIZE", 300_000)
    result = cli("append people", stdin='{"type": "a", ' + member + "}")
    assert (result.code == 0, "more than 300,000 bytes" in result.err) == (fits, not fits)


@pytest.mark.parametrize("command", ["read $all", "watch $all --from start --exit-at-end"])
def test_exclude_system_hides_what_export_hides(admin, command):
    admin("append people Born")
    admin("meta set people --max-count 5")
    admin("group create people mailers")
    assert ("PersistentConfig1",) in admin(command).values("type")
    shown = admin(command, "--exclude-system").values("stream", "type")
    assert shown == admin("export $all --exclude-system").values("stream", "type") == [("people", "Born")]


@pytest.mark.parametrize("command", ["read people", "read $all --filter-types a", "watch $all --filter-streams a"])
def test_exclude_system_is_a_filter_of_all(cli, command):
    cli(command, "--exclude-system").assert_fails(2, "--exclude-system is for '$all', without another filter")
