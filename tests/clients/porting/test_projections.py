"""Projections, with both clients."""

import json
from functools import partial
from itertools import product

import pytest

from tests.clients.porting.guide import find_row
from tests.clients.porting.outcomes import failure, outcome
from trio_extreme import ProjectionFaulted

pytestmark = pytest.mark.slow

COUNTING = "fromStream('order-1').when({$init: () => ({n: 0}), $any: (state) => { state.n += 1; }})"
BY_STREAM = "fromCategory('order').foreachStream().when({$init: () => ({n: 0}), $any: (state) => { state.n += 1; }})"


@pytest.fixture
def effect(server, store, official):
    """Call a function with the name of a new projection, and return its error and the stored projection."""

    def stored(name):
        (event,) = official.get_stream(f"$projections-{name}", backwards=True, limit=1)
        return json.loads(event.data), outcome(lambda: official.get_projection_statistics(name).status)

    def run(change, state, **options):
        name = store.new_name()
        if state != "missing":
            official.create_projection(name=name, query=COUNTING, **options)
        if state == "stopped":
            official.disable_projection(name)
        error = failure(change, name)
        server.wait_for_projections()
        return error, outcome(stored, name)

    return run


def test_creation(official, admin, effect):
    def create(name, **options):
        official.create_projection(name=name, query=COUNTING, **options)

    tracking = {"track_emitted_streams": True}
    cases = [({}, {}), ({"emit_enabled": True} | tracking, {"emit": True} | tracking)]
    for state, (theirs, ours) in product(["missing", "running"], cases):
        created = effect(partial(admin.create_projection, query=COUNTING, **ours), state)
        assert created == effect(partial(create, **theirs), state), (state, ours)
    assert effect(partial(admin.ensure_projection, query=COUNTING), "missing") == effect(create, "missing")


def test_only_our_creation_reports_a_faulty_query(official, admin):
    official.create_projection(name="theirs", query="fromAll(")
    with pytest.raises(ProjectionFaulted):
        admin.create_projection("ours", "fromAll(")


def test_commands(official, admin, effect):
    for verb, state in product(["enable", "disable", "abort", "reset", "delete"], ["running", "stopped", "missing"]):
        if (verb, state) != ("delete", "running"):
            method = f"{verb}_projection"
            assert effect(getattr(admin, method), state) == effect(getattr(official, method), state), (verb, state)
    assert failure(admin.restart_projections) == failure(official.restart_projections_subsystem)


def test_an_update(official, admin, effect):
    row = find_row("update_projection")
    theirs = partial(official.update_projection, query=BY_STREAM)
    ours = partial(admin.update_projection, query=BY_STREAM)
    for state in ("running", "missing"):
        assert effect(ours, state) == effect(theirs, state), state
    row.check(
        theirs=effect(theirs, "running", emit_enabled=True),
        ours=effect(ours, "running", emit_enabled=True),
        remedied=effect(partial(ours, **row.arguments()), "running", emit_enabled=True),
    )


def test_deleting_a_running_projection(official, admin, effect):
    row = find_row("delete_projection")

    def remedied(name):
        if not row.remedy(admin=admin, name=name):
            admin.delete_projection(name)

    def left_by(delete):
        return [effect(delete, state)[1] for state in ("running", "stopped")]

    row.check(
        theirs=left_by(official.delete_projection), ours=left_by(admin.delete_projection), remedied=left_by(remedied)
    )


def test_states(store, official, admin):
    row = find_row("get_projection_state")
    official.create_projection(name="counts", query=BY_STREAM)
    store.put("order-1", "A", "B")
    partitions = ["order-1", "order-2"]
    theirs = [official.get_projection_state("counts", partition=partition).value for partition in partitions]
    ours = [admin.projection_state("counts", partition=partition) for partition in partitions]
    assert ours == [{"n": 2}, None]
    remedied = [row.remedy(admin=admin, name="counts", partition=partition) for partition in partitions]
    row.check(theirs=theirs, ours=ours, remedied=remedied)
    assert outcome(admin.projection_state, "missing") == outcome(official.get_projection_state, "missing")


def test_statistics(store, official, admin):
    def summary(info):
        return info.name, info.status, info.mode, info.position, info.progress

    official.create_projection(name="counts", query=COUNTING)
    store.put("order-1", "A")
    assert summary(admin.projection("counts")) == summary(official.get_projection_statistics("counts"))
    assert outcome(admin.projection, "missing") == outcome(official.get_projection_statistics, "missing")
    ours = {(info.name, info.mode) for info in admin.projections()}
    for theirs in (official.list_all_projection_statistics(), official.list_continuous_projection_statistics()):
        assert ours == {(info.name, info.mode) for info in theirs}
