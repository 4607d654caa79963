"""Consumers and links that depend on emitted events are named, because the target emits those again."""

import pytest

from tests.support.copying import EAGER, consume
from tests.support.projecting import admin_of, check, move, query, start
from trio_extreme import ALL, START, Filter, MemoryCheckpoints, NewEvent
from trio_extreme.copying import move_checkpoints, translate_checkpoint

pytestmark = [pytest.mark.slow, pytest.mark.node_options(projections=True)]


async def end_of_log(conn):
    return [event async for event in conn.read_all()][-1].position


async def test_a_listener_to_the_log_is_named(servers, caplog):
    await start(servers)
    store = MemoryCheckpoints()
    await store.store("totals", f"{await end_of_log(servers.old)}@$all")
    await move(servers)
    await move_checkpoints(servers.old, servers.new, store, ["totals"])
    (warning,) = caplog.messages
    assert warning.startswith("checkpoint 'totals'")
    assert "can get the events of stream 'invoices' a second time" in warning
    assert "rebuild its read model" in warning


async def test_a_listener_to_links_is_warned_if_they_lead_to_emitted_events(servers, caplog):
    await start(servers)
    await move(servers)
    await translate_checkpoint(servers.old, servers.new, "$et-Placed", 3)
    assert caplog.messages == []
    await translate_checkpoint(servers.old, servers.new, "$et-Invoice", 3)
    assert "checkpoint 3@$et-Invoice: its listener can get the events of stream 'invoices'" in caplog.text


@pytest.mark.parametrize("emits", [False, True])
async def test_nobody_is_warned_if_nothing_is_emitted_again(servers, caplog, emits):
    await start(servers, query() if emits else query(""))
    await servers.old.append("mine", NewEvent("$>", b"0@invoices"))
    await servers.cut_over(emitted=emits)
    await translate_checkpoint(servers.old, servers.new, ALL, await end_of_log(servers.old))
    assert caplog.messages == []
    assert not servers.said("links")


async def test_links_into_the_streams_of_projections_are_named_at_each_cut_over(servers):
    await start(servers)
    await servers.old.append("mine", [NewEvent("$>", link) for link in (b"0@invoices", b"1@invoices", b"0@order-1")])
    await servers.old.append("yours", NewEvent("$>", b"0@$ce-order"))
    await move(servers)
    servers.notices.clear()
    await servers.cut_over()
    assert [notice.partition(",")[0] for notice in servers.notices if "links" in notice] == [
        "stream 'mine' has links into stream 'invoices'",
        "stream 'yours' has links into stream '$ce-order'",
    ]


async def test_a_group_that_has_parked_emitted_events_is_named(servers):
    await start(servers)
    await servers.old.create_persistent("$et-Invoice", "mails", EAGER.replace(start_from=START, resolve_link_tos=True))
    await consume(servers.old, "$et-Invoice", "mails", park=lambda event: event.number == 1)
    await servers.old.update_metadata("order-1", truncate_before=1)
    await move(servers)
    assert servers.said("group 'mails' of '$et-Invoice' has parked links into stream 'invoices'")
    assert "has parked links that lead to other events" in (await check(servers))["$et-Invoice"]
    async with admin_of(servers.old_node) as admin:
        await admin.replay_parked("$et-Invoice", "mails")
    await servers.cut_over()
    assert "$et-Invoice" not in await check(servers)


@pytest.mark.parametrize("version", ["26.1"])
async def test_groups_on_the_log_are_named_unless_their_filter_leaves_emitted_streams_out(servers):
    """Only the newer server has such groups, so it is the source."""
    servers.old, servers.new = servers.new, servers.old
    servers.old_node, servers.new_node = servers.new_node, servers.old_node
    await start(servers)
    for name, chosen in (("all", None), ("orders", Filter.by_stream("order-")), ("typed", Filter.by_type("In"))):
        await servers.old.create_persistent(ALL, name, EAGER, filter=chosen)
    await move(servers)
    assert sorted(notice.split("'")[1] for notice in servers.notices if "a second time" in notice) == ["all", "typed"]


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_group_is_named_if_python_cannot_apply_its_filter(servers):
    servers.old, servers.new = servers.new, servers.old
    servers.old_node, servers.new_node = servers.new_node, servers.old_node
    await start(servers)
    await servers.old.create_persistent(ALL, "letters", EAGER, filter=Filter.by_stream(regex=r"\p{Ll}"))
    await move(servers)
    assert [notice.split("'")[1] for notice in servers.notices if "a second time" in notice] == ["letters"]
