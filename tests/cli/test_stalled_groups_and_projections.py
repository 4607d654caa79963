"""Commands do not reassure an operator wrongly."""

import json

import pytest

from tests.cli.shell import numbered, run, run_on_terminal
from tests.support.copying import EAGER
from trio_extreme import START, NakAction, NewEvent, PersistentSettings

FAILING = "fromStream('orders').when({$any: () => { throw new Error('no price') }})"


@pytest.fixture(params=["4.1.1", pytest.param("26.1", marks=pytest.mark.slow)])
def server_options(request):
    return {"version": request.param, "projections": True}


@pytest.fixture(autouse=True)
def _url(admin, server, monkeypatch):
    if not server.port:
        monkeypatch.setenv("TRIO_EXTREME_URL", f"esdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false")


def park(server, stream, group):
    async def main(conn):
        await conn.append(stream, numbered(2))
        await conn.create_persistent(stream, group, PersistentSettings(start_from=START))
        async with conn.subscribe_persistent(stream, group) as events:
            for _ in range(2):
                await events.nak(await anext(events), action=NakAction.PARK)
        async with conn.subscribe(f"$persistentsubscription-{stream}::{group}-parked", start=1) as parked:
            await anext(parked)

    server.call(main)


def fault(server):
    server.append("orders", NewEvent.json("Placed", {}))
    run("projection create totals -", stdin=FAILING).assert_fails(1, "no price")


# --- groups


def test_info_counts_the_events_beyond_the_buffer_while_programs_write(server):
    async def handle_ten(conn):
        async with conn.subscribe_persistent("mails", "sender", in_flight=1) as events:
            for _ in range(10):
                await events.ack(await anext(events))
            await anext(events)

    small = EAGER.replace(start_from=START, buffer_size=30)
    server.append("mails", *numbered(99))
    server.call(lambda conn: conn.create_persistent("mails", "sender", small))
    server.append("mails", *numbered(1))
    found = run("group info mails sender").json()
    assert (found["waiting"], found["bound"], found["buffered"]) == (100, "at most", 20)
    assert "at most 100 waiting" in run_on_terminal("group info mails sender").out
    server.call(handle_ten)
    found = run("group info mails sender").json()
    assert found["checkpoint"] is not None
    assert found["waiting"] + found["retrying"] + found["in_flight"] == 99 - found["checkpoint"]


@pytest.mark.parametrize("server_options", [{}])
def test_info_says_if_it_knows_only_the_buffer(server, closed_port):
    server.append("mails", *numbered(99))
    run("group create mails sender --start-from start --buffer-size 30")
    url = f"eventstore://admin:changeit@127.0.0.1:{closed_port}?http_port={server.http_port}"
    result = run("group info mails sender --url", url)
    assert result.values("waiting", "bound") == [(20, "at least")]
    assert "the end of the stream is unknown" in result.err


def test_a_mistyped_group_is_an_error():
    run("group create mails sender")
    assert run("group parked mails sender") == (0, "", "nothing is parked\n")
    for stream, group in (("mails", "sendre"), ("mail", "sender")):
        run("group parked", stream, group).assert_fails(1, f"has no group '{group}'", "Try: trio-extreme group list")


# --- projections


@pytest.mark.slow
def test_enabling_fails_if_the_projection_faults_again(server):
    fault(server)
    run("projection enable totals").assert_fails(1, "no price", "projection update")
    assert run("projection update totals -", stdin="fromStream('orders').when({})").code == 0
    assert run("projection enable totals").json()["result"] == "enabled"


# --- doctor


@pytest.mark.slow
def test_doctor_names_faulted_projections_and_parked_events(server):
    run("group create idle g")
    healthy = run("doctor --strict")
    assert (healthy.code, healthy.err) == (0, "")
    fault(server)
    park(server, "-my jobs", "g")
    for options, code in (("", 0), ("--strict", 1)):
        lines = run(f"doctor {options}").json_lines(code)
        warnings = {line["step"]: line["says"] for line in lines if line["result"] == "warning"}
        assert warnings["projections"].startswith("projection 'totals' is faulted")
        assert warnings["groups"].startswith("group 'g' of '-my jobs' has 2 parked events")
    assert len(run(warnings["groups"].partition("see trio-extreme ")[2]).json_lines()) == 2


@pytest.mark.slow
@pytest.mark.parametrize("server_options", [{"version": "23.10"}])
def test_doctor_finds_parked_events_that_the_server_has_not_counted(server):
    run("group create jobs g")
    assert run("doctor --strict", server.admin_url.replace("admin:", "ops:")).code == 0
    server.append("$persistentsubscription-jobs::g-parked", NewEvent("$>", b"0@jobs"))
    assert "has 1 parked event;" in run("doctor --strict").json_lines(1)[-1]["says"]


@pytest.mark.parametrize("server_options", [{"version": "23.10"}])
def test_parked_events_are_counted_also_when_the_group_has_got_a_checkpoint_since_it_was_loaded(server):
    async def work(conn):
        await conn.create_persistent("jobs", "g", EAGER)
        await conn.append("$persistentsubscription-jobs::g-parked", [NewEvent("$>", b"0@jobs") for _ in range(2)])
        await conn.append("jobs", numbered(2))
        async with conn.subscribe_persistent("jobs", "g") as events:
            for _ in range(2):
                await events.ack(await anext(events))
        async with conn.subscribe("$persistentsubscription-jobs::g-checkpoint") as checkpoints:
            await anext(checkpoints)

    server.call(work)
    assert run("group list").values("parked") == [(0,)]
    assert run("group info jobs g").values("parked") == [(2,)]
    assert run("group info jobs g --url", server.admin_url.replace("admin:", "ops:")).values("parked") == [(0,)]
    assert "has 2 parked events;" in run("doctor --strict").json_lines(1)[-1]["says"]


@pytest.mark.parametrize("server_options", [{}])
def test_doctor_is_strict_about_what_it_could_not_see(server, closed_port):
    assert run("doctor --strict").code == 0
    url = f"eventstore://admin:changeit@{server.address}?http_port={closed_port}"
    assert run("doctor", url).code == 0
    result = run("doctor --strict", url)
    assert result.code == 1
    assert "it is unknown whether there are parked events" in result.err


# --- verify


@pytest.mark.parametrize("server_options", [{"now": lambda: 1_700_000_000}])
def test_verify_says_when_the_backup_was_made(server):
    server.append("orders", *numbered(1))
    backup = run("export $all")
    result = run("verify", stdin=backup.out)
    assert result.json()["newest"] == "2023-11-14T22:13:20Z"
    assert "the backup was made at 2023-11-14T22:13:20Z or later" in result.err
    old = [{key: one[key] for key in one.keys() - {"format", "backup"}} for one in backup.json_lines()]
    old[0]["created"] = "2024-01-01T03:00:00+02:00"
    run("verify", stdin="\n".join(map(json.dumps, old))).assert_fails(1, "made at 2024-01-01T01:00:00Z", "unknown")
