"""`group list` shows how many events are parked, and `group parked` why."""

import pytest

from tests.cli.shell import run_on_terminal
from trio_extreme import START, NakAction, NewEvent, PersistentSettings


@pytest.fixture(params=["22.10", "26.1"])
def server_options(request):
    return {"version": request.param}


@pytest.fixture(autouse=True)
def _parked(admin, server, monkeypatch):
    if not server.port:
        monkeypatch.setenv("TRIO_EXTREME_URL", f"kurrentdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false")

    async def park(conn):
        await conn.append("jobs", [NewEvent("Job"), NewEvent("Job")])
        await conn.create_persistent("jobs", "idle")
        await conn.create_persistent("jobs", "busy", PersistentSettings(start_from=START))
        async with conn.subscribe_persistent("jobs", "busy") as events:
            for reason in ("no stock", "red \x1b[31m"):
                await events.nak(await anext(events), action=NakAction.PARK, message=reason)
        async with conn.subscribe("$persistentsubscription-jobs::busy-parked") as parked:
            await anext(parked), await anext(parked)

    server.call(park)


def test_the_list_has_the_number_of_parked_events(admin):
    assert sorted(admin("group list").values("group", "parked")) == [("busy", 2), ("idle", 0)]
    assert ", 2 parked" in run_on_terminal("group list").out


def test_a_terminal_shows_why_each_event_was_parked(admin):
    lines = run_on_terminal("group parked jobs busy").out.splitlines()
    assert lines[1] == "  parked 0: Client explicitly NAK'ed message. no stock"
    assert lines[3].startswith("  parked 1: Client explicitly NAK'ed message. red ")
    assert "\x1b" not in lines[3]
    assert "parked 1" not in run_on_terminal("group parked jobs busy --count 1").out
    assert "NAK" not in run_on_terminal("group parked jobs busy --format %n").out
