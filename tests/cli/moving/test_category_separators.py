"""A copy or a restore of a server whose categories end at another separator."""

import pytest

from tests.cli.exporting import first_delivered
from tests.support.copying import read
from tests.support.moves import EAGER, Move, describe, is_incomplete, settle, steps_of, url_of, use
from tests.support.projecting import query
from trio_extreme import NewEvent, OperationTimedOut

pytestmark = pytest.mark.slow

# The usual separator puts the last stream into the category too.
STREAMS = ["order.1", "order.2", "order-line.1"]


@pytest.fixture(params=[("copy", True), ("copy", False), ("restore", True), ("restore", False)], ids=str)
def move(request, start_server, tmp_path, monkeypatch):
    way, grpc = request.param
    for variable in ("PASSWORD", "TARGET_PASSWORD", "NEW_PASSWORD"):
        monkeypatch.setenv(f"TRIO_EXTREME_{variable}", "changeit")
    monkeypatch.setattr("trio_extreme.copying.projections.projections._POLL", 0.01)
    monkeypatch.setattr("trio_extreme.copying.consumers.positions._IDLE_PROJECTION_TIMEOUT", 0.1)
    old, new = (start_server(version="23.10", projections=True) for _ in range(2))
    use(old, lambda _, admin: admin.update_projection("$by_category", "last\n."))
    for stream in STREAMS:
        old.append(stream, NewEvent.json("Placed", {"n": 1}))
    move = Move(way, old, new, tmp_path)
    move.urls = url_of(old, grpc=grpc, login="admin"), url_of(new, grpc=grpc, login="admin")
    return move


def category(server):
    settle(server)
    return use(server, lambda conn, _: read(conn, "$ce-order"))


def create_projection(server):
    use(server, lambda _, admin: admin.create_projection("p", query(), emit=True))


def test_the_steps_bring_the_category_its_group_and_its_checkpoint(move):
    settle(move.old)
    use(move.old, lambda conn, _: conn.create_persistent("$ce-order", "g", EAGER.replace(start_from=1)))
    move.mend()
    assert move.check() == {}
    links = category(move.new)
    assert [event.stream for event in links] == ["order.1", "order.2"]
    assert use(move.new, lambda conn, _: first_delivered(conn, "$ce-order", "g")).stream == "order.2"
    assert move.translate("0@$ce-order").json()["checkpoint"] == f"{links[0].link.number}@$ce-order"


def test_projections_are_listed_only_after_the_wrong_links_are_replaced(move, monkeypatch):
    async def time_out(_):
        raise OperationTimedOut("the projections have not caught up")

    create_projection(move.old)
    first = move.cut_over()
    assert (bool(is_incomplete(first)), "projection create" in first.err) == (True, False)
    for step in steps_of(first)[:2]:
        move.follow(step)
    with monkeypatch.context() as patch:
        patch.setattr("trio_extreme.cli.moving.projection_steps.wait_for_projections", time_out)
        early = move.cut_over()
    assert ("not listed yet" in early.err, "projection create" in early.err) == (True, False)
    move.mend()
    assert (move.check(), describe(move.new)) == ({}, describe(move.old))


def test_a_projection_whose_category_has_lost_events_is_named(move):
    create_projection(move.old)
    for stream in ("order.1", "order-line.1"):
        move.old.delete(stream, hard=False)
    assert "projection 'p' reads stream 'order.1', where" in move.cut_over().err
