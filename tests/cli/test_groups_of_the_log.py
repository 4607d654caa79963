"""The `group` commands for groups on `$all`."""

import pytest
import trio

from tests.cli.shell import TIMEOUT, run_on_terminal
from trio_extreme import ALL, NakAction, NewEvent

pytestmark = pytest.mark.node_options(version="26.1")


@pytest.fixture
def admin(admin, server, monkeypatch):
    monkeypatch.setenv("TRIO_EXTREME_URL", f"kurrentdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false")
    return admin


def first_event(server, *, park=False):
    async def consume(conn):
        with trio.fail_after(TIMEOUT):
            async with conn.subscribe_persistent(ALL, "g") as events:
                event = await anext(events)
                if park:
                    await events.nak(event, action=NakAction.PARK, message="no good")
                    async with conn.subscribe("$persistentsubscription-$all::g-parked") as parked:
                        await anext(parked)
        return event.stream, event.number

    return server.call(consume)


@pytest.mark.parametrize(
    ("option", "first"),
    [("--filter-streams order-", "order-1"), ("--filter-types /^Pla/", "order-1"), ("--exclude-system", "people")],
)
def test_a_group_gets_what_its_filter_chooses(admin, server, option, first):
    server.append("people", NewEvent("Born"))
    server.append("order-1", NewEvent("Placed"))
    assert admin(f"group create $all g --start-from start {option}").json()["result"] == "created"
    assert first_event(server) == (first, 0)


@pytest.mark.parametrize("command", ["create", "ensure"])
def test_a_filter_gets_a_warning_in_a_script_too(admin, command):
    assert "has a filter" not in admin(f"group {command} $all plain").err
    assert admin(f"group {command} $all g --filter-streams order-").err.count("has a filter") == 1


def test_a_group_is_started_at_a_position_inspected_replayed_and_deleted(admin, server):
    server.append("orders", NewEvent("Placed"))
    position = server.call(lambda conn: conn.append("orders", NewEvent("Paid"))).position
    assert admin(f"group ensure $all g --exclude-system --start-from {position}").json()["result"] == "created"
    assert first_event(server, park=True) == ("orders", 1)
    assert admin("group parked $all g").values("stream", "number") == [("orders", 1)]
    assert admin("group list $all").values("stream", "group", "parked") == [("$all", "g", 1)]
    details = admin("group info $all g").json()
    assert details["settings"]["start_from"] == str(position)
    assert details["last_known"].startswith("C:")
    assert "read up to C:" in run_on_terminal("group list").out
    assert admin("group replay-parked $all g").json()["result"] == "replayed"
    assert admin("group update $all g --max-retry-count 3").json()["result"] == "updated"
    assert admin("group delete $all g --yes").json()["result"] == "deleted"


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("orders g --filter-types Placed", "only a group on '$all'"),
        ("$all g --filter-types Placed --exclude-system", "a group has one filter"),
        ("$all g --start-from 5", "a position such as C:1/P:1 for '$all', not 5"),
        ("orders g --start-from C:1/P:1", "an event number for a stream, not C:1/P:1"),
    ],
)
def test_options_that_do_not_fit_the_stream_are_refused(admin, line, complaint):
    admin(f"group create {line}").assert_fails(2, complaint)
