"""`trio-extreme parked`."""

import json

import pytest

from tests.cli.shell import run, run_on_terminal
from tests.support.command_line import listen, park
from tests.support.listening import running
from trio_extreme import ALL, Filter, Listener, MemoryCheckpoints, NewEvent


def test_parked_events_are_listed_with_their_errors(cli, server):
    park(server)
    result = cli("parked jobs-parked")
    assert result.values("parked", "stream", "number", "type", "listener", "error", "reason") == [
        (parked, "jobs", number, "Asked", "jobs", "ValueError", None) for parked, number in enumerate([1, 2, 4])
    ]
    assert result.json_lines()[0]["added"].endswith("Z")
    assert result.err == "3 parked; replay leaves them here\n"
    # --show prints the whole event, in a form that `append` accepts.
    whole = cli("parked jobs-parked --show 1")
    one = whole.json()
    assert (one["stream"], one["number"], one["data"], one["parked"]) == ("jobs", 2, {"n": 2}, 1)
    assert one["link"] == {"stream": "jobs-parked", "number": 1}
    assert (one["listener"], one["error"]) == ("jobs", "ValueError")
    assert cli("append taken", stdin=whole.out).code == 0
    cli("parked jobs-parked --show 3").assert_fails(1, "has no event 3")


def test_parked_events_are_text_on_a_terminal(server):
    park(server)
    # A link of release 0.14 has a reason. This one is like an error about a file name that is not UTF-8.
    metadata = json.dumps({"listener": "jobs", "error": "ValueError", "reason": "no 3 \x1b[31m \udcff"})
    server.append("jobs-parked", NewEvent("$>", b"3@jobs", metadata=metadata.encode()))
    for options, texts in {
        "": ("0  jobs/1  Asked  ", "Z  ValueError", "2  jobs/4", "Z  ValueError: no 3 \\x1b[31m"),
        "--show 3": ("stream: jobs", "reason: no 3 \\x1b[31m", "data:", '  {"n":3}'),
    }.items():
        result = run_on_terminal(f"parked jobs-parked {options}")
        assert result.code == 0
        assert all(text in result.out for text in texts), result.out
    assert run_on_terminal("parked jobs-parked replay 0 --to jobs").lines[0] == "0  jobs/1 -> jobs/5\r"
    assert run("parked never").err.startswith("nothing is parked: stream 'never' does not exist.")


def test_replay_takes_ranges_and_warns_of_links_that_the_target_has(cli, server):
    park(server)
    assert "warning" not in cli("parked jobs-parked replay 1 --to jobs-retried").err
    result = cli("parked jobs-parked replay 1-2 0-1 --to jobs-retried")
    assert result.values("parked", "appended") == [(1, 1), (2, 2), (0, 3)]
    assert result.err.splitlines()[:-1] == [
        "warning: link 1 is in jobs-retried already, as 0; its event will be handled again"
    ]
    cli("parked jobs-parked replay 2-1 --to other").assert_fails(2, "the range 2-1 is empty")
    cli("parked jobs-parked replay 1-x --to other").assert_fails(2, "1-x")
    cli(f"parked jobs-parked replay 0-{10**18} --to other").assert_fails(1, "has no event 3")


def test_replayed_events_are_handled_again(cli, server):
    park(server)
    result = cli("parked jobs-parked replay 2 0 2 --to jobs-retried")
    assert result.json_lines() == [
        {"parked": 2, "stream": "jobs", "number": 4, "to": "jobs-retried", "appended": 0},
        {"parked": 0, "stream": "jobs", "number": 1, "to": "jobs-retried", "appended": 1},
    ]
    assert result.err == "2 links appended to jobs-retried; the events stay parked in jobs-parked\n"
    assert listen(server, "jobs-retried", 1) == [("jobs", 4), ("jobs", 1)]
    assert len(cli("parked jobs-parked").json_lines()) == 3
    # An event can be replayed twice, and to its own stream.
    assert cli("parked jobs-parked replay 0 --to jobs-retried").json()["appended"] == 2
    assert cli("parked jobs-parked replay 1 --to jobs").json()["appended"] == 5
    assert listen(server, "jobs", 5)[-1] == ("jobs", 2)
    # An event that fails again is not parked twice.
    assert listen(server, "jobs", 5, bad=(1, 2, 4)) == [("jobs", 0), ("jobs", 3)]
    assert len(cli("parked jobs-parked").json_lines()) == 3


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, ("$>", 5)), ({"resolve_links": True, "filter": Filter.by_stream("jobs")}, ("Asked", 1))],
)
def test_a_listener_to_all_gets_a_replayed_event_only_if_it_resolves_links(cli, server, options, expected):
    park(server)
    assert cli("parked jobs-parked replay 0 --to jobs").code == 0
    handled = []

    async def handle(event):
        handled.append((event.type, event.number))

    async def follow(conn):
        listener = Listener(conn, ALL, handle, checkpoints=MemoryCheckpoints(), **options)
        async with running(listener):
            await listener.reached(await conn.head())

    server.call(follow)
    assert handled[-1] == expected


def test_one_wrong_link_prevents_the_whole_replay(cli, server):
    server.append("short-lived", NewEvent("Asked"))
    server.append("odd", NewEvent("$>", b"0@gone"), NewEvent("Note", metadata=b"["), NewEvent("$>", b"0@short-lived"))
    server.append("odd", NewEvent("$>", b"\xff@", metadata=b'{"reason": 1}'))
    assert cli("parked odd").values("stream", "number", "type", "reason") == [
        ("gone", 0, None, None),
        ("odd", 1, "Note", None),
        ("short-lived", 0, "Asked", None),
        ("", None, None, None),
    ]
    result = cli("parked odd --show 0")
    assert (result.code, result.err) == (0, "gone/0, to which link 0 points, does not exist any more\n")
    for number, why in (("0", "gone/0, to which link 0 points"), ("1", "is not a link"), ("9", "has no event 9")):
        cli("parked odd replay 2", number, "--to", "elsewhere").assert_fails(1, why)
    assert cli("read elsewhere").code == 1


def test_closed_output_reports_how_many_links_were_appended(cli, server, broken_pipe):
    park(server)
    result = cli("parked jobs-parked replay 0 1 --to retried", stdout=broken_pipe)
    result.assert_fails(1, "after 1 link had been appended")
    assert cli("read retried").json()["number"] == 1


@pytest.mark.parametrize("server_options", [{"projections": True}])
@pytest.mark.parametrize(("to", "warnings", "times"), [("people-retried", 1, 2), ("retried-people", 0, 1)])
def test_a_replay_into_the_events_own_category_warns_once(admin, server, to, warnings, times):
    server.append("people-1", NewEvent("Created"), NewEvent("Moved"))
    server.append("parked-people", NewEvent("$>", b"0@people-1"), NewEvent("$>", b"1@people-1"))
    assert admin(f"parked parked-people replay 0-1 --to {to}").err.count("such as retried-people") == warnings
    server.append("people-2", NewEvent("Last"))
    expected = [("Created",), ("Moved",)] * times + [("Last",)]
    assert admin(f"watch $ce-people --from start --count {len(expected)}").values("type") == expected
