"""Commands correct what servers misreport or skip."""

import pytest

from tests.cli.shell import numbered, run
from tests.support.indexes import shrink_batches
from tests.support.other_clients import unchecked
from trio_extreme import PersistentSettings


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "5.0", "23.10"])
def test_a_message_timeout_of_0_is_shown_as_0(start_server, version):
    server = start_server(version=version)
    server.call(lambda conn: conn.create_persistent("a", "g", unchecked(PersistentSettings(), message_timeout=0)))
    assert run("group info a g --url", server.admin_url).json()["settings"]["message_timeout"] == 0


def test_a_stream_prefix_that_names_an_index_is_treated_as_one(start_server, monkeypatch):
    shrink_batches(monkeypatch, 4, flush=20)
    server = start_server(version="26.0")
    server.append("order-1", *numbered(23))
    monkeypatch.setenv("TRIO_EXTREME_URL", f"kurrentdb://admin:changeit@127.0.0.1:{server.http_port}?tls=false")
    for command in ("read $all", "watch $all --from start --count 23"):
        lines = run(f"{command} --filter-streams $idx-ce-order").json_lines()
        assert [line["number"] for line in lines] == list(range(23))
    run("group create $all g --filter-streams $idx-ce-order").assert_fails(2, "would get no events")
