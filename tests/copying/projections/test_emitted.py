"""Emitted streams whose projection is stopped, deleted or of engine 2, and the groups on emitted streams."""

import pytest
import trio

from tests.support.copying import EAGER, EMITTED, consume, events, read
from tests.support.projecting import admin_of, amounts, check, create_by_http, deploy, move, place, query, start
from trio_extreme import ALL, START, Acl, NewEvent
from trio_extreme.copying import translate_checkpoint
from trio_extreme.copying.writer import Writer

pytestmark = [pytest.mark.slow, pytest.mark.node_options(projections=True)]

PARKED = "$persistentsubscription-invoices::g-parked"
FROM_START = EAGER.replace(start_from=START)


async def change(node, method, name="p"):
    async with admin_of(node) as admin:
        await getattr(admin, f"{method}_projection")(name)
    await node.wait_for_projections()


async def hang(*_, **__):
    await trio.sleep_forever()


async def ids(conn, stream):
    return [event.id for event in await read(conn, stream)]


async def handle_three_and_park_one(servers):
    await servers.old.create_persistent("invoices", "g", FROM_START)
    await consume(servers.old, "invoices", "g", count=3, park=lambda event: event.number == 1)


@pytest.mark.parametrize("when", ["before", "between runs", "during a run", "before a kill"])
async def test_the_stream_of_a_deleted_projection_is_copied_with_its_consumers(servers, when, monkeypatch):
    await start(servers)
    await handle_three_and_park_one(servers)
    await servers.old.update_metadata("invoices", acl=Acl(read="hr"))
    await servers.old.append("later", NewEvent("a"))
    if when == "during a run":
        async with servers.open() as copier:
            await copier.caught_up()
            await change(servers.old_node, "delete")
            assert await copier.cut_over() == []
    else:
        if when != "before":
            await servers.cut_over()
        await change(servers.old_node, "delete")
        assert "invoices" in await check(servers)
        if when == "before a kill":
            await servers.copy()
            with monkeypatch.context() as patch, trio.move_on_after(60):
                patch.setattr(Writer, "write", hang)
                await servers.cut_over()
        assert await servers.cut_over() == []
    assert await ids(servers.new, "invoices") == await ids(servers.old, "invoices")
    assert await ids(servers.new, PARKED) == await ids(servers.old, PARKED) != []
    assert await translate_checkpoint(servers.old, servers.new, "invoices", 2) == 2
    assert await check(servers) == await check(servers, back=True) == {}
    await servers.old.update_metadata("invoices", truncate_before=1)
    servers.notices.clear()
    await servers.cut_over()
    others = [notice for notice in servers.notices if "the target's own number will be 0" not in notice]
    assert (others, await amounts(servers.new)) == ([], [2, 3, 4])
    assert [event.number for event in await consume(servers.new, "invoices", "g")] == [2, 3]


@pytest.mark.parametrize("limit", [{"truncate_before": 3}, {"max_count": 1}])
async def test_hidden_events_do_not_make_a_half_copied_stream_look_emitted(servers, limit, monkeypatch):
    for module in ("reading.servers", "copier"):
        monkeypatch.setattr(f"trio_extreme.copying.{module}.LOG_PAGE", 2)
    monkeypatch.setattr("trio_extreme.copying.copier._PART_PAGES", 1)
    await start(servers)
    await change(servers.old_node, "delete")
    await servers.old.update_metadata("invoices", **limit)
    await servers.copy()
    assert await amounts(servers.new) == [4]


@pytest.mark.parametrize("is_behind", [False, True])
async def test_a_listener_to_the_log_skips_nothing_that_comes_before_a_late_stream(servers, is_behind, monkeypatch):
    monkeypatch.setattr("trio_extreme.copying.consumers.positions._WINDOW", 2)
    await start(servers)
    checkpoint = await servers.old.head()
    if is_behind:
        await servers.old.append("later", events(*"abcdef"))
    await servers.cut_over()
    await change(servers.old_node, "delete")
    await servers.cut_over()
    after = await translate_checkpoint(servers.old, servers.new, ALL, checkpoint)
    coming = [one.type async for one in servers.new.read_all() if one.position > after and one.stream[0] != "$"]
    assert coming == ([*"abcdef", *["Invoice"] * 4] if is_behind else [])


async def test_a_stream_that_the_target_has_emitted_stays_when_its_projection_is_deleted(servers):
    await start(servers)
    await move(servers)
    await change(servers.old_node, "disable")
    await servers.cut_over()
    assert not servers.said("is stopped")
    await change(servers.old_node, "delete")
    await servers.cut_over()
    assert list(await check(servers)) == ["$projections-p"]
    await place(servers.old, servers.old_node, "order-1", 5)
    await servers.cut_over()
    await change(servers.new_node, "delete")
    assert list(await check(servers)) == ["invoices"]


async def test_a_projection_that_is_created_during_the_copy_is_not_taken_for_a_deleted_one(servers):
    await start(servers)
    await change(servers.old_node, "delete")
    async with servers.open() as copier:
        await copier.caught_up()
        await deploy(servers.old_node, query("emit('mails', 'Invoice', e.body)"))
        await copier.caught_up()
    assert (await amounts(servers.new), await amounts(servers.new, "mails")) == ([1, 2, 3, 4], [])


@pytest.mark.parametrize("projections", [False])
async def test_the_id_of_a_projection_on_a_server_is_the_number_of_its_creation(servers):
    """Servers store no checkpoint for the first 4,000 events, unlike the node."""
    await servers.old.append("older", NewEvent("A", b"", EMITTED))
    names = [b"$streams", b"$stream_by_category", b"$by_category", b"$by_event_type", b"gone", b"p"]
    created = [NewEvent("$ProjectionCreated", name) for name in names]
    registry = [NewEvent("$ProjectionsInitialized"), *created, NewEvent("$ProjectionDeleted", b"gone")]
    servers.old_clock.days_ago = -1
    await servers.old.append("$projections-$all", registry)
    definition = {"query": "q", "mode": "Continuous", "enabled": True, "emitEnabled": True}
    await servers.old.append("$projections-p", NewEvent.json("$ProjectionUpdated", definition))
    for stream in ("older", "of-p", "of-gone"):
        await servers.old.append(f"$${stream}", NewEvent.json("$metadata", {}))
    await servers.old.append("of-p", NewEvent("A", b"", EMITTED))
    await servers.old.append("of-gone", NewEvent("A", b"", EMITTED.replace(b'"6:', b'"5:')))
    await servers.copy()
    assert [await servers.new.last_number(stream) for stream in ("older", "of-p", "of-gone")] == [0, None, 0]


@pytest.mark.parametrize("choice", ["enable", "delete", "--emitted"])
async def test_a_stopped_projection_is_named_and_each_choice_works(servers, choice):
    await start(servers)
    await change(servers.old_node, "disable")
    await servers.cut_over()
    (notice,) = [one for one in servers.notices if one.startswith("projection 'p' is stopped")]
    assert choice in notice.lower()
    async with admin_of(servers.new_node) as admin:
        await admin.create_projection("p", query(), emit=True, enabled=False)
    assert await check(servers) == {
        "invoices": "it is missing on the target, because projection 'p' is stopped; the cut-over names your choices"
    }
    if choice != "--emitted":
        await change(servers.old_node, choice)
        await change(servers.new_node, choice)
    await servers.cut_over(emitted=choice == "--emitted")
    assert (await check(servers), await amounts(servers.new)) == ({}, [1, 2, 3, 4])


async def test_a_group_on_an_emitted_stream_begins_again_without_its_parked_links(servers):
    await start(servers)
    await handle_three_and_park_one(servers)
    await move(servers)
    assert servers.said("group 'g' of 'invoices' begins again")
    await servers.new.create_persistent("invoices", "g", EAGER)
    assert await check(servers) == {"invoices": "group 'g' would skip events on the target"}
    await servers.old.update_persistent("invoices", "g", FROM_START.replace(max_retry_count=3))
    assert await servers.cut_over() == []
    assert (await check(servers), await read(servers.new, PARKED)) == ({}, [])
    assert servers.said("group 'g' of 'invoices' begins again")
    assert len(await consume(servers.new, "invoices", "g", park=lambda event: event.number == 2)) == 4
    await servers.cut_over()
    assert (await amounts(servers.new, PARKED), await consume(servers.new, "invoices", "g")) == ([3], [])


async def test_parked_links_that_an_earlier_release_has_copied_are_hidden(servers):
    await start(servers)
    await handle_three_and_park_one(servers)
    (link,) = await read(servers.old, PARKED, resolve_links=False)
    await servers.new.append(PARKED, NewEvent(link.type, link.data, id=link.id))
    await move(servers)
    assert await read(servers.new, PARKED) == []


@pytest.mark.parametrize("version", ["26.1"])
async def test_engine_2_is_named_and_keeps_no_other_projection_from_being_compared(servers):
    """Only the newer server has engine 2, so it is the source."""
    servers.old, servers.new = servers.new, servers.old
    servers.old_node, servers.new_node = servers.new_node, servers.old_node
    await start(servers, query(""))
    await create_by_http(servers.old_node, "two", query(), "emit=true&engineversion=2")
    await change(servers.old_node, "disable", "two")
    await change(servers.old_node, "enable", "two")
    await servers.old.update_metadata("order-1", truncate_before=1)
    await move(servers, query(""))
    assert servers.said("projection 'two' has engine 2, so what it emits looks like the events of programs")
    assert await amounts(servers.new) == [1, 2, 3, 4]
    with trio.fail_after(20):
        assert await check(servers) == {"$projections-p": "projection 'p' has another state on the target"}
    assert "projection 'two' is not compared: it has engine 2 on the source" in servers.notices
