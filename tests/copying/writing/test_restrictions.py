"""After a move, nobody can read more than before, also in streams whose events are left out."""

from datetime import timedelta

import pytest

from tests.support.copying import events, log, read, scavenge
from tests.support.projecting import amounts, check, deploy, move, place, query, reset, start
from trio_extreme import ANY, Acl, NewEvent, StreamMetadata, StreamNotFound

pytestmark = [pytest.mark.slow, pytest.mark.node_options(projections=True)]

HR = Acl(read="hr")
DIFFER = "its rights or limits differ; repeat the cut-over"


async def rules(conn, stream):
    metadata = await conn.get_metadata(stream)
    return metadata.acl, metadata.max_count


@pytest.mark.parametrize("stream", ["invoices", "$ce-order", "$et-Placed", "$projections-p-result"])
async def test_rights_and_limits_are_copied_once_the_projection_has_written(servers, stream):
    text = query() + ".outputState()"
    await start(servers, text)
    await servers.old.update_metadata(stream, acl=HR, max_count=100)
    await move(servers, text)
    assert await rules(servers.new, stream) == await rules(servers.old, stream)
    assert await check(servers) == {}
    await reset(servers.new_node, {"$ce-order": "$by_category", "$et-Placed": "$by_event_type"}.get(stream, "p"))
    assert (await check(servers))[stream] == DIFFER
    await servers.cut_over()
    assert await rules(servers.new, stream) == await rules(servers.old, stream)


async def test_a_cut_over_before_the_projection_says_that_it_has_to_be_repeated(servers):
    await start(servers)
    await servers.old.update_metadata("invoices", acl=HR)
    await servers.cut_over()
    assert servers.said("no projection of the target has written stream 'invoices' yet")
    await deploy(servers.new_node)
    assert await check(servers) == {"invoices": DIFFER}
    await servers.cut_over()
    assert await check(servers) == {}
    written = [entry for entry in await log(servers.new) if entry[0] == "$$invoices"]
    await servers.cut_over()
    assert [entry for entry in await log(servers.new) if entry[0] == "$$invoices"] == written


async def test_a_projected_stream_without_its_usual_rights_is_for_admins_only(servers):
    await start(servers)
    await servers.old.update_metadata("$ce-order", acl=None)
    await move(servers)
    assert await servers.new.get_metadata("$ce-order") == StreamMetadata()


async def test_an_applications_own_system_stream_arrives_with_its_metadata(servers):
    await servers.old.append("$audit", events(*"abc"))
    await servers.old.update_metadata("$audit", acl=HR, max_count=5, truncate_before=1)
    await servers.cut_over()
    assert await servers.new.get_metadata("$audit") == StreamMetadata(acl=HR, max_count=5, truncate_before=1)
    assert await servers.new.last_number("$audit") == 2


async def test_a_stream_of_the_server_gets_the_rights_and_keeps_its_limits(servers):
    for conn, count in ((servers.old, 5), (servers.new, 7)):
        await conn.append("$stats-x", events("a"))
        await conn.update_metadata("$stats-x", max_count=count)
    await servers.old.update_metadata("$stats-x", acl=HR)
    await servers.cut_over()
    assert await servers.new.get_metadata("$stats-x") == StreamMetadata(acl=HR, max_count=7)


async def test_a_soft_deleted_stream_keeps_the_rights_in_its_delete(servers):
    await servers.old.append("s", events("a"))
    await servers.old.append("$$s", NewEvent.json("$metadata", {"$tb": 2**63 - 1, "$acl": {"$r": "hr"}}))
    await servers.cut_over()
    assert await check(servers) == {}
    await servers.new.append("s", events("b"))
    assert (await servers.new.get_metadata("s")).acl == HR


# --- hidden events


@pytest.mark.parametrize("stream", ["invoices", "$ce-order"])
@pytest.mark.parametrize("is_reset", [False, True])
async def test_truncated_events_stay_hidden(servers, stream, is_reset):
    await start(servers)
    if is_reset:
        await reset(servers.old_node, "p" if stream == "invoices" else "$by_category")
    await servers.old.update_metadata(stream, truncate_before=await servers.old.last_number(stream))
    await servers.copy()
    await deploy(servers.new_node)
    assert (await check(servers))[stream] == "event 2 of the target is hidden on the source; repeat the cut-over"
    await servers.cut_over()
    assert await amounts(servers.new, stream) == [4]
    assert stream not in await check(servers)


@pytest.mark.parametrize("page", [2, 3, 500])
async def test_a_truncation_between_the_events_of_one_cause(servers, monkeypatch, page):
    monkeypatch.setattr("trio_extreme.copying.reading.servers._STREAM_PAGE", page)
    text = query("for (const k of [0, 10, 20]) emit('invoices', 'Invoice', {n: e.body.n + k})")
    await start(servers, text)
    await servers.old.update_metadata("invoices", truncate_before=4)
    await move(servers, text)
    assert await amounts(servers.new) == [12, 22, 3, 13, 23, 4, 14, 24]


@pytest.mark.parametrize(("before", "shown"), [(1, [2]), (2, [])])
async def test_older_events_do_not_take_the_room_of_lost_ones(servers, before, shown):
    await start(servers)
    await servers.old.update_metadata("invoices", max_count=4 - before)
    await servers.old.delete_stream("order-2", expected=ANY)
    await move(servers)
    assert await amounts(servers.new) == shown


async def test_events_that_emitted_events_have_caused_are_counted(servers):
    text = "fromStream('invoices').when({Invoice: (s, e) => { emit('mails', 'Invoice', e.body); }})"
    await start(servers)
    await deploy(servers.old_node, text, "q")
    await servers.old.update_metadata("mails", truncate_before=1)
    await deploy(servers.new_node, text, "q")
    await move(servers)
    assert await amounts(servers.new, "mails") == [2, 3, 4]


async def test_expired_events_stay_hidden(servers):
    servers.old_clock.days_ago = 60
    await start(servers)
    servers.old_clock.days_ago = 0
    await place(servers.old, servers.old_node, "order-1", 5)
    await servers.old.update_metadata("invoices", max_age=timedelta(days=30))
    await move(servers)
    assert await amounts(servers.new) == [5]
    assert await check(servers) == {}


@pytest.mark.parametrize("is_scavenged", [False, True])
async def test_a_deleted_stream_stays_deleted_until_the_next_event(servers, is_scavenged):
    await start(servers)
    await servers.old.delete_stream("invoices", expected=ANY)
    if is_scavenged:
        await scavenge(servers.old)
    await move(servers)
    with pytest.raises(StreamNotFound):
        await servers.new.read_event("invoices", 3)
    assert await check(servers) == {}
    await place(servers.new, servers.new_node, "order-1", 5)
    await servers.cut_over()
    assert await amounts(servers.new) == [5]


async def test_links_to_events_that_the_target_had_before_are_not_hidden(servers):
    await place(servers.new, servers.new_node, "order-9", 9)
    await start(servers)
    await reset(servers.old_node, "$by_category")
    await servers.cut_over()
    assert await amounts(servers.new, "$ce-order") == [9, 1, 2, 3, 4]


# --- after the move


async def test_a_late_cut_over_keeps_what_has_been_set_on_the_target(servers):
    await start(servers)
    await servers.old.update_metadata("invoices", acl=HR)
    await move(servers)
    await place(servers.new, servers.new_node, "order-1", 5)
    await servers.new.update_metadata("invoices", acl=Acl(read="boss"))
    await servers.cut_over()
    assert (await servers.new.get_metadata("invoices")).acl == Acl(read="boss")


async def test_a_late_cut_over_hides_nothing_that_a_chained_projection_has_emitted_since(servers):
    text = "fromStream('invoices').when({Invoice: (s, e) => { emit('mails', 'Invoice', e.body); }})"
    await start(servers)
    await deploy(servers.old_node, text, "q")
    await servers.old.update_metadata("mails", truncate_before=3)
    await deploy(servers.new_node, text, "q")
    await move(servers)
    await place(servers.new, servers.new_node, "order-1", 5, 6)
    await servers.cut_over()
    assert await amounts(servers.new, "mails") == [4, 5, 6]


async def test_the_way_back_copies_new_rights_and_hides_nothing_that_was_only_lost(servers):
    await start(servers)
    await servers.old.update_metadata("invoices", acl=HR)
    await servers.old.update_metadata("order-1", truncate_before=1)
    await move(servers)
    await servers.cut_over(back=True)
    assert (await servers.old.get_metadata("invoices")).acl == HR
    await servers.new.update_metadata("invoices", acl=Acl(read="boss"))
    await servers.cut_over(back=True)
    assert (await servers.old.get_metadata("invoices")).acl == Acl(read="boss")
    assert len(await read(servers.old, "invoices")) == 4


async def test_the_check_warns_if_links_can_show_what_the_source_forbids(servers, version):
    await start(servers)
    await move(servers)
    assert await check(servers) == {}
    assert not servers.said("what links show")
    await servers.old.update_metadata("order-1", acl=HR)
    await servers.cut_over()
    assert await check(servers) == {}
    assert servers.said("what links show is not compared") == (int(version.partition(".")[0]) >= 20)
