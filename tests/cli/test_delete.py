"""`trio-extreme delete`."""

import pytest

from tests.cli.shell import InThread, Subprocess, numbered, run_on_terminal
from trio_extreme import NewEvent


@pytest.fixture(autouse=True)
def _people(server):
    server.append("people", *numbered(3))


@pytest.mark.parametrize(("options", "hard"), [([], False), (["--hard"], True)])
def test_yes_deletes_without_asking(cli, server, options, *, hard):
    result = cli("delete people --yes", *options)
    found = result.json()
    assert found.pop("position").startswith("C:")
    assert found == {"stream": "people", "hard": hard, "events": 3, "first": 0, "last": 2}
    assert result.err == f"people was deleted {'for ever' if hard else 'softly'}\n"
    again = cli("append people", stdin='{"type": "born"}')
    assert (again.code, "was deleted for ever" in again.err) == ((1, True) if hard else (0, False))
    if not hard:
        assert again.json()["first"] == 3


def test_hidden_events_are_not_counted(cli, server):
    server.append("people", *numbered(7))
    cli("meta set people --max-count 4")
    assert cli("delete people --yes").values("events", "first", "last") == [(4, 6, 9)]


def test_a_missing_stream_can_only_be_deleted_for_ever(cli, server):
    cli("delete nobody --yes").assert_fails(1, "stream 'nobody' does not exist, or has been deleted softly")
    server.delete("people", hard=False)
    assert cli("delete people --yes").code == 1
    assert cli("delete people --yes --hard").values("events", "first", "last") == [(0, None, None)]
    cli("delete people --yes --hard").assert_fails(1, "was deleted for ever")


def test_without_a_terminal_yes_is_required(cli, server):
    cli("delete people").assert_fails(2, "there is no terminal to ask for confirmation: add --yes")
    assert len(cli("read people").lines) == 3


def test_the_expected_number_is_checked(cli, server):
    for hard in ([], ["--hard"]):
        result = cli("delete people --yes --expected 1", *hard)
        result.assert_fails(5, "Try: trio-extreme read people --backwards --count 1")
    assert cli("delete people --yes --expected 2").code == 0


def test_deleting_needs_the_right_to_delete_but_not_to_read(cli, server):
    url = ("--url", server.admin_url)
    cli("meta set people --delete", "", *url)
    cli("delete people --yes").assert_fails(4, "may not delete stream 'people' (the right $d)")
    cli("meta set people --delete $all --read", "", *url)
    assert cli("delete people --yes").values("events", "first", "last") == [(None, None, None)]


def test_the_question_shows_what_would_be_lost(cli, server):
    result = run_on_terminal("delete people", typed="n\n")
    assert result.code == 1
    assert f"Stream people at {server.address}: 3 events, number 0 to 2.\r\nSoftly: its events are hidden" in result.out
    assert result.out.endswith("nothing was changed\r\n")
    assert len(cli("read people").lines) == 3
    result = run_on_terminal("delete people --hard", typed="y\n")
    assert "3 events, number 0 to 2.\r\nFor ever: its events are gone, and nobody can ever use this name" in result.out
    assert (result.code, result.out.endswith("people was deleted for ever\r\n")) == (0, True)
    assert "was deleted for ever" in cli("read people").err


def test_events_appended_during_the_question_prevent_the_deletion(cli, server):
    with InThread("delete people", terminal=True) as command:
        command.wait_for("[y/N]: ")
        server.append("people", NewEvent("born"))
        command.type("y\n")
        result = command.finish()
    assert (result.code, len(cli("read people").lines)) == (5, 4)
    assert "is not at event number 2" in result.out


@pytest.mark.slow
def test_ctrl_c_at_the_question_deletes_nothing(cli):
    with Subprocess("delete people", terminal=True) as command:
        command.wait_for("[y/N]: ")
        command.type("\x03")
        assert command.finish().code == 130
    assert len(cli("read people").lines) == 3


def test_the_question_says_if_the_events_cannot_be_read(cli, server):
    cli("meta set people --read", "", "--url", server.admin_url)
    result = run_on_terminal("delete people", typed="y\n")
    assert "you may not read its events.\r\nSoftly" in result.out
    assert result.code == 0


@pytest.mark.parametrize("stream", ["people", "nobody"])
@pytest.mark.parametrize("is_appended", [False, True])
def test_a_hard_delete_of_a_stream_without_events_spares_new_ones(cli, server, stream, is_appended):
    server.delete("people", hard=False)
    with InThread("delete --hard", stream, terminal=True) as command:
        assert "0 events" in command.wait_for("[y/N]: ")
        if is_appended:
            server.append(stream, NewEvent("born"))
        command.type("y\n")
        code = command.finish().code
    left = cli("read", stream)
    assert (code, len(left.lines), "for ever" in left.err) == ((5, 1, False) if is_appended else (0, 0, True))
