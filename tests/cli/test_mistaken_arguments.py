"""What the commands say if an argument means something other than the user thinks."""

import pytest
import trio

from tests.cli.shell import run_on_terminal
from trio_extreme import NewEvent, open_connection

pytestmark = pytest.mark.node_options(version="23.10")


@pytest.mark.parametrize("command", ["read", "export", "watch --exit-at-end"])
@pytest.mark.parametrize("start", [20250106, 1736150400])
def test_a_date_that_was_taken_for_an_event_number_is_reported(admin, server, command, start):
    server.append("sales", NewEvent("Sold"))
    result = admin(f"{command} sales --from {start}")
    assert (result.code, result.out) == (0, "")
    assert f"--from {start} was taken for an event number" in result.err
    assert admin(f"{command} sales --from 2025-01-06").json()["type"] == "Sold"


def test_a_poll_for_the_next_event_is_silent(admin, server, monkeypatch):
    server.append("sales", NewEvent("Sold"))
    assert admin("read sales --from 5") == (0, "", "")
    # As if the stream had twenty million events.
    monkeypatch.setattr("trio_extreme.cli.shared.from_option._FIRST_DATE", 1)
    assert admin("read sales --from 1") == (0, "", "")


def test_ordinary_links_are_not_called_parked(admin, server):
    server.append("garage-1", NewEvent("Opened"))
    server.append("garages", NewEvent("$>", b"0@garage-1"))
    assert "Z  (not parked by a listener)" in run_on_terminal("parked garages").out
    count, advice = admin("parked garages").err.splitlines()
    assert count == "nothing is parked"
    assert advice.endswith("trio-extreme group parked garages GROUP")


@pytest.mark.parametrize("command", ["parked", "info", "update", "replay-parked"])
def test_a_name_from_the_list_of_groups_leads_to_the_right_call(admin, command):
    admin("group create 'my orders' mail")
    result = admin(f"group {command} 'my orders::mail'")
    assert result.code == 2
    assert admin(result.err.rpartition("trio-extreme ")[2]).code == 0
    admin(f"group {command} orders").assert_fails(2, "Missing argument 'GROUP'")


@pytest.mark.parametrize(
    ("command", "name"),
    [("listeners show", "ACTION"), ("parked a show", "replay"), ("parked a replay x", "N")],
)
def test_an_error_names_an_argument_without_the_brackets_of_the_usage(admin, command, name):
    admin(command).assert_fails(2, f"Invalid value for '{name}':")


def test_a_consumer_without_an_address_is_shown_without_one(admin, server):
    admin("group create orders mail")

    async def show():
        url = f"esdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false&connectionName=mailer"
        async with open_connection(url) as conn, conn.subscribe_persistent("orders", "mail"):
            return await trio.to_thread.run_sync(run_on_terminal, "group info orders mail")

    assert "  consumer admin mailer: 0 in flight" in trio.run(show).out
