"""`projection state` and `projection result` say if their value may be old."""

import pytest
import trio

from tests.cli.shell import run
from trio_extreme import Admin, NewEvent
from trio_extreme.admin.details import ProjectionDetails
from trio_extreme.errors import AccessDenied

pytestmark = pytest.mark.node_options(version="23.10", projections=True)

QUERY = """fromStream('orders').when({
    $init: () => ({n: 0}),
    $any: (s, e) => { if (e.eventType === 'Bad') throw new Error('no\\x1b[2J\\nprice'); s.n++; },
})"""


@pytest.mark.slow
@pytest.mark.parametrize("grpc", [False, True])
def test_a_stopped_or_faulted_projection_fails_after_its_value(admin, server, monkeypatch, grpc):
    def notices():
        results = {kind: run(f"projection {kind} count") for kind in ("state", "result")}
        for kind, result in results.items():
            assert result.json_lines(1 if result.err else 0) == [{"name": "count", "partition": "", kind: {"n": 1}}]
        assert results["state"].err.replace("this state", "this result") == results["result"].err
        return results["state"].err

    if grpc:
        monkeypatch.setenv("TRIO_EXTREME_URL", f"esdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false")
    server.append("orders", NewEvent.json("Good", {}))
    assert run("projection create count -", stdin=QUERY).code == 0
    assert notices() == ""
    for command in ("disable", "abort"):
        assert run(f"projection {command} count").code == 0
        assert notices().startswith("Error: this state may be old: projection 'count' is stopped\nTry: ")
        assert run("projection enable count").code == 0

    server.append("orders", NewEvent.json("Bad", {}))
    run("projection ensure count -", stdin=QUERY).assert_fails(1, "is faulted")
    line, _ = notices().splitlines()
    assert line.startswith("Error: this state may be old: projection 'count' is faulted: ")
    assert "no [2J price" in line


async def deny(*_):
    raise AccessDenied("not for you")


async def keep_silent(*_):
    await trio.sleep_forever()


@pytest.mark.parametrize(("look_up", "reason"), [(deny, "not for you"), (keep_silent, "no answer within 0.01 s")])
def test_an_unknown_status_fails_the_command(admin, monkeypatch, look_up, reason):
    monkeypatch.setattr(Admin, "projection", look_up)
    monkeypatch.setattr("trio_extreme.cli.projection._STATUS_TIME", 0.01)
    result = admin("projection state $streams")
    assert result.json_lines(1)[0]["state"] is None
    assert f"this state may be old: the status of projection '$streams' is unknown: {reason}\n" in result.err


def test_a_completed_projection_is_not_called_stopped(admin, monkeypatch):
    async def look_up(_, name):
        await trio.lowlevel.checkpoint()
        return ProjectionDetails(name, "Completed/Stopped/Writing results", "", "OneTime", "", 100.0, 0, 1)

    monkeypatch.setattr(Admin, "projection", look_up)
    result = admin("projection result $streams")
    assert (result.code, result.err) == (0, "")


@pytest.mark.slow
def test_a_deploy_keeps_emit_and_needs_a_choice_for_a_changed_query(admin):
    def ensure(options="", query=QUERY):
        return admin(f"projection ensure count - {options}", stdin=query)

    assert [ensure(options).json()["result"] for options in ("--emit", "", "--no-emit")] == [
        "created",
        "unchanged",
        "updated",
    ]
    ensure(query=f"{QUERY} // new").assert_fails(2, "--reset", "--no-reset")
    assert ensure("--no-reset", f"{QUERY} // new").json()["result"] == "updated"
