"""A copy names the projections that lack input, and the check compares what projections have made."""

from datetime import timedelta

import pytest
import trio

from tests.support.copying import events, scavenge
from tests.support.projecting import admin_of, amounts, check, deploy, move, query, reset, start
from trio_extreme import ANY, Admin, Filter, NewEvent, ProjectionDetails, StreamMetadata

pytestmark = [pytest.mark.slow, pytest.mark.node_options(projections=True)]

LOST = {
    "$projections-p": "projection 'p' has another state on the target",
    "invoices": "event 0 is not emitted on the target",
}
OTHER_QUERY = {"$projections-p": "projection 'p' has another query on the target; a cut-over lists what to do"}


async def lose_first_order(servers):
    await servers.old.update_metadata("order-1", truncate_before=1)


async def lift_limit(conn, stream):
    await conn.update_metadata(stream, max_count=1)
    await scavenge(conn)
    await conn.set_metadata(stream, StreamMetadata())


# --- before the copy


@pytest.mark.parametrize(
    "lose",
    [
        lambda conn, stream: conn.update_metadata(stream, truncate_before=1),
        lambda conn, stream: conn.update_metadata(stream, truncate_before=2),
        lambda conn, stream: conn.update_metadata(stream, max_count=1),
        lambda conn, stream: conn.update_metadata(stream, max_age=timedelta(days=1)),
        lambda conn, stream: conn.delete_stream(stream, expected=ANY),
        lambda conn, stream: conn.delete_stream(stream, expected=ANY, hard=True),
        lift_limit,
    ],
    ids=["truncated", "all truncated", "count", "age", "deleted", "hard-deleted", "limit lifted"],
)
async def test_lost_input_is_named_before_anything_is_written(servers, lose):
    servers.old_clock.days_ago = 2
    await start(servers)
    servers.old_clock.days_ago = 0
    await lose(servers.old, "order-1")
    async with servers.open():
        assert servers.notices[0].startswith("projection 'p' reads stream 'order-1', where events are truncated")
        assert "--emitted" in servers.notices[0]
        assert await servers.new.last_number("order-2") is None


async def test_only_projections_that_read_the_stream_are_named(servers):
    await start(servers)
    await servers.old.append("chosen", NewEvent("$>", b"0@order-1"))
    sources = {
        "all": "fromAll()",
        "type": "fromStream('$et-Placed')",
        "one": "fromStreams('order-1', 'x')",
        "links": "fromStream('chosen')",
        "other": "fromStream('order-2')",
        "others": "fromCategory('orde')",
        "deleted": "fromAll()",
    }
    for name, source in sources.items():
        await deploy(servers.old_node, query("", source), name)
    async with admin_of(servers.old_node) as admin:
        await admin.delete_projection("deleted")
    await servers.old.update_metadata("order-2", max_count=2)
    await lose_first_order(servers)
    await servers.copy()
    named = [notice.split("'")[1] for notice in servers.notices if notice.startswith("projection")]
    assert named == ["all", "links", "one", "p", "type"]


# --- the check


async def test_an_intact_move_has_no_difference_even_after_a_reset(servers):
    text = query("emit('invoices', 'Invoice', e.body); linkTo('chosen', e)")
    await start(servers, text)
    await reset(servers.old_node)
    await move(servers, text)
    assert not servers.said("projection 'p' reads")
    assert (await check(servers), servers.notices) == ({}, [])
    assert await check(servers, back=True) == {}
    # The old server has one standard projection less than 26.1.
    assert set(servers.notices) <= {"projection '$by_correlation_id' is not compared: the target does not show it"}


async def test_lost_input_is_a_difference(servers):
    await start(servers)
    await lose_first_order(servers)
    await move(servers)
    assert await amounts(servers.new) == [2, 3, 4]
    assert await check(servers) == LOST
    assert (await check(servers, back=True))["invoices"] == "event 0 of the target is not on the source"


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ("emit('out', 'A', {})", "emit('out', 'B', {})"),
        ("emit('out', 'A', {n: 1})", "emit('out', 'A', {n: 2})"),
        ("emit('out', 'A', {at: '2020-01-01'})", "emit('out', 'A', {at: '2020-01-02'})"),
        ("linkTo('out', e)", "linkTo('out', {streamId: 'order-1', sequenceNumber: 0})"),
        ("linkTo('out', e)", "linkTo('out', {streamId: 'nowhere', sequenceNumber: 0})"),
    ],
)
async def test_types_data_and_link_targets_are_compared(servers, ours, theirs):
    await start(servers, query(ours))
    await move(servers, query(theirs))
    assert await check(servers) == OTHER_QUERY | {
        "out": "event 3 differs from event 3, which the target has in its place"
    }


async def test_the_format_of_json_is_not_compared(servers):
    await start(servers, query("emit('out', 'A', {a: 1, b: 2})"))
    await move(servers, query("emit('out', 'A', {b: 2, a: 1})"))
    assert await check(servers) == OTHER_QUERY


VARYING = ["Date.now()", "new Date().toISOString()", "Math.random()", "(Date.now() % 1e9).toString(36)"]


@pytest.mark.parametrize("value", VARYING)
async def test_values_that_differ_at_each_run_are_only_named(servers, value):
    text = query(f"s.v = {value}; emit('invoices', 'Invoice', {{v: s.v}})")
    passing_on = "fromStream('invoices').when({Invoice: (s, e) => { emit('mails', 'Mail', e.body); }})"
    await start(servers, text)
    await deploy(servers.old_node, passing_on, "q")
    await move(servers, text)
    await deploy(servers.new_node, passing_on, "q")
    assert await check(servers) == {}
    assert servers.said("the state of projection 'p' is not fully compared")
    assert servers.said("'mails'")


async def test_a_time_does_not_excuse_lost_input(servers):
    text = query("s.at = Date.now(); emit('invoices', 'Invoice', {at: s.at})")
    await start(servers, text)
    await lose_first_order(servers)
    await move(servers, text)
    assert await check(servers) == LOST


async def test_a_time_is_no_difference_if_both_servers_lacked_the_same_input(servers):
    text = query("s.at = new Date().toISOString(); emit('invoices', 'Invoice', {at: Date.now()})")
    await lose_first_order(servers)
    await start(servers, text)
    await move(servers, text)
    assert await check(servers) == {}
    assert servers.said("times differ at each run")


async def test_the_events_of_a_stopped_projection_are_compared_and_its_state_is_named(servers):
    await start(servers)
    await lose_first_order(servers)
    await move(servers)
    stopped = {"$projections-p": "projection 'p' is stopped on the target only; a cut-over lists what to do"}
    for node, side, found in ((servers.new_node, "target", stopped), (servers.old_node, "source", {})):
        async with admin_of(node) as admin:
            await admin.disable_projection("p")
        assert await check(servers) == {"invoices": LOST["invoices"]} | found
        assert servers.notices == [f"the state of projection 'p' is not compared: it does not run on the {side}"]


async def test_a_missing_projection_does_not_keep_another_from_being_compared(servers):
    await start(servers)
    await deploy(servers.old_node, query("emit('mails', 'Mail', {})"), "q")
    await lose_first_order(servers)
    await move(servers)
    assert await check(servers) == LOST | {
        "$projections-q": "projection 'q' is not on the target; a cut-over lists what to do",
        "mails": "it is missing on the target, where projection 'q' has not emitted it",
    }


async def test_partitions_are_named_and_their_output_is_compared(servers):
    text = query(source="fromCategory('order').foreachStream()")
    await start(servers, text)
    await lose_first_order(servers)
    await move(servers, text)
    assert await check(servers) == {"invoices": LOST["invoices"]}
    assert servers.notices == ["the states of projection 'p' are not compared: it has partitions"]


async def test_a_copy_of_a_part_is_not_expected_to_give_the_same_results(servers):
    chosen = Filter.by_stream("order-1", "invoices")
    await start(servers)
    await move(servers, filter=chosen)
    assert await check(servers, filter=chosen) == {}
    assert servers.said("it has other input on the target")


async def test_a_projection_that_is_faulted_on_the_target_is_a_difference(servers):
    await start(servers)
    await servers.old.delete_stream("invoices", expected=ANY, hard=True)
    await servers.cut_over()
    async with admin_of(servers.new_node) as admin:
        await admin.create_projection("p", query(), emit=True, watch=0)
    (text,) = (await check(servers)).values()
    assert text.startswith("projection 'p' is faulted on the target: Stream invoices is deleted")


async def test_the_check_waits_for_the_projection(servers):
    await start(servers)
    await servers.cut_over()
    async with admin_of(servers.new_node) as admin:
        await admin.create_projection("p", query(), emit=True, watch=0)
    assert (await check(servers), servers.notices) == ({}, [])


async def test_the_check_does_not_wait_for_ever(servers, monkeypatch):
    await start(servers)
    await lose_first_order(servers)
    await move(servers)

    async def behind(_):
        await trio.lowlevel.checkpoint()
        return [ProjectionDetails("p", "Running", "", "Continuous", "", 50.0, 1, 7)]

    monkeypatch.setattr(Admin, "projections", behind)
    with trio.fail_after(31):
        assert await check(servers) == {}
    assert servers.notices[0].startswith("projections are not compared ('p'): the projections have not caught up")


@pytest.mark.parametrize("version", ["23.10"])
async def test_an_event_that_was_too_large_is_the_one_that_the_way_back_lacks(servers):
    await servers.old.append("s", [*events("a"), NewEvent("large", bytes(1_100_000))])
    await servers.copy(on_too_large=len)
    assert await check(servers, back=True) == {"s": "event 1 of the target is not on the source"}
