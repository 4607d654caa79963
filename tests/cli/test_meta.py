"""`trio-extreme meta`."""

import json
from unittest.mock import AsyncMock

import pytest

from tests.cli.shell import run_on_terminal
from trio_extreme import Connection, NewEvent, StreamMetadata
from trio_extreme.cli.shared.meta_options import describe
from trio_extreme.errors import OutcomeUnknown

# --- get


def test_a_stream_without_metadata_has_version_minus_one(cli):
    result = cli("meta get people")
    assert result.json() == {"stream": "people", "version": -1, "metadata": {}, "problem": None}
    assert result.err == ""


def test_get_prints_the_stored_json(cli, server):
    stored = {"$maxCount": 5, "$acl": {"$r": "$all", "$w": ["a", "b"]}, "owner": "Pera Perić", "\ud800": [1.5, None]}
    server.append("$$people", NewEvent("$metadata", json.dumps(stored).encode(), is_json=True))
    assert cli("meta get people").json() == {"stream": "people", "version": 0, "metadata": stored, "problem": None}


@pytest.mark.parametrize(
    ("data", "is_json", "problem"),
    [
        (b"not json", True, "no JSON: Expecting value"),
        (b'{"$maxCount":"5"}', True, "$maxCount must be an integer"),
        (b'{"$maxCount":5}', False, "its event is not marked as JSON"),
    ],
)
def test_get_explains_unreadable_metadata(cli, server, data, *, is_json, problem):
    server.append("$$people", NewEvent("$metadata", data, is_json=is_json))
    result = cli("meta get people")
    found = result.json()
    assert (found["version"], found["metadata"]) == (0, None)
    assert found["problem"].startswith(problem)
    assert "servers ignore what is stored" in result.err
    # The suggested command shows it.
    assert "trio-extreme read '$$people' --raw" in result.err
    assert cli("read $$people --raw").out.encode() == data + b"\n"


def test_only_admins_see_the_rights_on_the_log(cli, server):
    message = "may not read the metadata of stream '$all' (the right $mr; by default only members of $admins"
    cli("meta get $all").assert_fails(4, message)
    url = ("--url", server.admin_url)
    assert cli("meta set $all --read $ops", *url).json()["after"] == {"$acl": {"$r": "$ops"}}
    assert cli("meta get $all", *url).json()["metadata"] == {"$acl": {"$r": "$ops"}}


def test_metadata_is_a_table_on_a_terminal(server):
    result = run_on_terminal("meta set people --max-count 1000 --max-age 90m --write '' --custom", 'owner="P\x9b"')
    assert result.out.splitlines() == [
        "metadata of people, version 0",
        "  max-count  - → 1000",
        "  max-age    - → 90m",
        "  write      - → nobody but $admins",
        '  owner      - → "P\\x9b"',
    ]
    assert "  max-age    90m\r\n" in run_on_terminal("meta get people").out


# --- set


def test_each_option_sets_its_key(cli, server):
    url = ("--url", server.admin_url)
    result = cli(
        *("meta", "set", "people", "--max-count", "10", "--max-age", "7d", "--truncate-before", "3"),
        *("--cache-control", "60", "--read", "$all", "--write", "jane, staff", "--delete", ""),
        *("--read-metadata", "a", "--write-metadata", "b", "--custom", 'owner="Pera"', "--custom", "n=[1, null]", *url),
    )
    after = {
        "$maxCount": 10,
        "$maxAge": 604_800,
        "$tb": 3,
        "$cacheControl": 60,
        "$acl": {"$r": "$all", "$w": ["jane", "staff"], "$d": [], "$mr": "a", "$mw": "b"},
        "owner": "Pera",
        "n": [1, None],
    }
    assert result.json() == {"stream": "people", "version": 0, "changed": list(after), "before": {}, "after": after}
    assert cli("meta get people", *url).json()["metadata"] == after


def test_other_keys_are_kept(cli):
    cli("meta set people --max-count 10 --read a --write b --custom x=1 --custom y=2")
    found = cli("meta set people --read none --delete c --remove x --remove gone").json()
    assert found["after"] == {"$maxCount": 10, "$acl": {"$w": "b", "$d": "c"}, "y": 2}
    assert found["changed"] == ["$acl", "x"]
    assert cli("meta set people --max-count none --remove $acl --custom y=null").json()["after"] == {"y": None}
    assert cli("meta set people --remove $acl --read z").json()["after"] == {"$acl": {"$r": "z"}, "y": None}


@pytest.mark.parametrize(("text", "seconds"), [("90s", 90), ("15m", 900), ("12h", 43_200), ("7d", 604_800)])
def test_times_are_parsed_and_shown_with_units(cli, text, seconds):
    assert cli("meta set people --max-age", text).json()["after"] == {"$maxAge": seconds}
    assert describe(StreamMetadata.parse(b'{"$maxAge":%d}' % seconds)) == {"max-age": text}


def test_unchanged_metadata_is_not_written(cli):
    cli("meta set people --max-count 10")
    result = cli("meta set people --max-count 10")
    assert (result.json()["version"], result.json()["changed"]) == (0, [])
    assert result.err == "nothing had to be changed, and nothing was written\n"


def test_the_expected_version_is_checked(cli):
    assert cli("meta set people --max-count 1 --expected no-stream").json()["version"] == 0
    result = cli("meta set people --max-count 2 --expected no-stream")
    result.assert_fails(5, "the metadata of stream 'people' exists, although NO_STREAM was expected")
    assert "Try: trio-extreme meta get people, to see what is stored" in result.err
    assert cli("meta set people --max-count 2 --expected 0").json()["version"] == 1
    # With --expected, unchanged metadata is written too.
    assert cli("meta set people --max-count 2 --expected any").json()["version"] == 2


def test_a_concurrent_change_exits_with_5(cli, monkeypatch):
    get_metadata = Connection.get_metadata

    async def get_and_change(conn, stream, **options):
        stored = await get_metadata(conn, stream, **options)
        await conn.set_metadata(stream, StreamMetadata(max_count=7))
        return stored

    monkeypatch.setattr(Connection, "get_metadata", get_and_change)
    cli("meta set people --custom a=1").assert_fails(5)


def test_an_unknown_outcome_suggests_meta_get(cli, monkeypatch):
    monkeypatch.setattr(Connection, "set_metadata", AsyncMock(side_effect=OutcomeUnknown("it is not known")))
    cli("meta set people --custom a=1").assert_fails(1, "Try: trio-extreme meta get people, to see what is stored")


def test_replace_reads_all_metadata_from_standard_input(cli):
    cli("meta set people --max-count 10 --custom x=1")
    result = cli("meta set people --replace", stdin='{\n  "$maxAge": 60,\n\n  "a": [1,\n 2]\n}\n')
    assert result.json()["after"] == {"$maxAge": 60, "a": [1, 2]}
    assert result.json()["changed"] == ["$maxCount", "x", "$maxAge", "a"]
    # The printed metadata is valid input.
    printed = json.dumps(cli("meta get people").json()["metadata"])
    assert cli("meta set others --replace", stdin=printed).json()["after"] == {"$maxAge": 60, "a": [1, 2]}


@pytest.mark.parametrize(
    ("stdin", "words"),
    [
        ("", "is empty"),
        ("[]", "is not a JSON object"),
        ('{"$maxCount": "5"}', "$maxCount"),
        ('{"$acl": {"$x": "a"}}', "'$x'"),
    ],
)
def test_invalid_input_writes_nothing(cli, stdin, words):
    cli("meta set people --replace", stdin=stdin).assert_fails(1, words)
    assert cli("meta get people").json()["version"] == -1


def test_too_much_input_is_refused(cli):
    result = cli("meta set people --replace", stdin='{"a":\n' + f'"{"x" * 1000}",\n' * 17_000)
    result.assert_fails(1, "the input has more than 16,767,216 bytes")


def test_unreadable_metadata_can_only_be_replaced(cli, server):
    server.append("$$people", NewEvent("$metadata", b"not json", is_json=True))
    result = cli("meta set people --max-count 5")
    result.assert_fails(1, "changing it would destroy it: ", "Try: the same command with --replace")
    found = cli("meta set people --replace", stdin="{}").json()
    assert (found["version"], found["before"], found["after"]) == (1, None, {})


def test_set_needs_the_right_to_write_metadata(cli, server):
    url = ("--url", server.admin_url)
    cli("meta set people --write-metadata", "", "--read-metadata", "$all", *url)
    result = cli("meta set people --max-count 5")
    result.assert_fails(4, "may not write the metadata of stream 'people' (the right $mw)")


def test_a_terminal_shows_what_to_type(server):
    out = run_on_terminal("meta set people --replace", typed='{"$maxCount": 5}\n\x04').out
    assert "one JSON object, like" in out
    assert "Ctrl-D ends" in out
    assert "max-count  - → 5" in out


def test_replace_keeps_the_streams_own_truncation(admin):
    admin("meta set people --truncate-before 4 --read staff")
    admin("meta set orders --truncate-before 1 --write jane")
    result = admin("meta set orders --replace", stdin=admin("meta get people").out)
    assert result.json()["after"] == admin("meta get orders").json()["metadata"] == {"$tb": 1, "$acl": {"$r": "staff"}}
    admin("meta set orders --replace", stdin='{"$tb": 4}').assert_fails(1, "has $tb 4", "--truncate-before")
    assert admin("meta set orders --replace", stdin="{}").code == 0
    assert admin("meta get orders").json()["metadata"] == {"$tb": 1}


def test_max_age_needs_a_unit(cli):
    cli("meta set payments --max-age 1").assert_fails(2, "it must have a unit")
