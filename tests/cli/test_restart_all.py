"""`group restart-all`, `projection restart-all` and `--engine`."""

import pytest

from tests.cli.shell import numbered, run_on_terminal
from tests.support.other_clients import create_as_other_clients
from tests.support.projecting import query
from trio_extreme import START, NewEvent, PersistentSettings

pytestmark = [pytest.mark.slow, pytest.mark.node_options(version="23.10", projections=True)]


def warned(text):
    return [line.split()[2] for line in text.splitlines() if line.startswith("warning: group ")]


def test_groups_that_lose_events_are_named_before_the_question(admin, server):
    async def prepare(conn):
        await conn.append("$persistentsubscription-jobs::saved-checkpoint", NewEvent("SubscriptionCheckpoint", b'"1"'))
        for name in ("late", "saved", ".."):
            await create_as_other_clients(conn, "jobs", name)
        await conn.create_persistent("jobs", "early", PersistentSettings(start_from=START))
        await conn.append("jobs", numbered(3))

    server.call(prepare)
    admin("group restart-all").assert_fails(2, "add --yes")
    declined = run_on_terminal("group restart-all", typed="n\n")
    assert (declined.code, warned(declined.out)) == (1, ["late", ".."])
    assert admin("group info jobs late").json()["waiting"] == 3
    assert run_on_terminal("group restart-all", typed="y\n").code == 0
    assert [admin("group info jobs", name).json()["waiting"] for name in ("late", "early")] == [0, 3]
    result = admin("group restart-all --yes")
    assert (result.json(), warned(result.err)) == ({"result": "restarted"}, ["late", ".."])


def test_projections_are_restarted(admin, start_server):
    assert admin("projection restart-all").json() == {"result": "restarted"}
    admin("projection restart-all --url", start_server(version="5.0", projections=True).admin_url).assert_fails(
        1, "20.10"
    )


def test_the_engine_is_chosen(admin, start_server):
    url = f"esdb://admin:changeit@127.0.0.1:{start_server(version='26.1', projections=True).http_port}?tls=false"
    text = query("")
    admin("projection create p - --engine 2", stdin=text).assert_fails(1, "26.1")
    admin("projection create p - --engine 2 --emit --track-emitted-streams", stdin=text).assert_fails(2, "--engine 1")
    assert admin("projection create p - --engine 2 --disabled --url", url, stdin=text).code == 0
    admin("projection ensure p - --engine 1 --url", url, stdin=text).assert_fails(2, "has engine 2")
    assert admin("projection ensure p - --url", url, stdin=text).json()["result"] == "unchanged"
