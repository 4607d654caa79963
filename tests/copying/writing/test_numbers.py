"""Event n stays event n, and nobody reads a placeholder or an event that the source hides."""

from datetime import timedelta

import pytest
import trio

from tests.support.copying import EMITTED, events, log, read, scavenge, shown, types
from trio_extreme import ANY, Acl, CopyStopped, Filter, NewEvent, StreamMetadata, open_copier

pytestmark = pytest.mark.slow


async def truncate(conn, stream, kinds, **limit):
    await conn.append(stream, events(*kinds))
    await conn.update_metadata(stream, **limit)
    await scavenge(conn)


async def test_a_truncated_stream_keeps_its_numbers_and_links(servers):
    await truncate(servers.old, "s", "abcde", truncate_before=3)
    await servers.old.append("links", [NewEvent("$>", b"4@s"), NewEvent("$>", b"1@s")])
    await servers.cut_over()
    assert await servers.numbers("s") == [(3, "d"), (4, "e")]
    assert [event.data for event in await read(servers.new, "links", resolve_links=False)] == [b"4@s", b"1@s"]
    assert await types(servers.new, "links") == "e$>"
    assert await servers.new.get_metadata("s") == StreamMetadata(truncate_before=3)
    assert not [stream for stream, _, _ in await log(servers.new) if stream.startswith("$copy-gaps")]
    assert await servers.differences() == []
    await servers.new.append("s", events("f"), expected=4)


async def test_placeholders_are_announced_and_the_same_everywhere(servers, third):
    await truncate(servers.old, "s", "abcde", truncate_before=3)
    async with servers.open() as copier:
        assert servers.notices[0].startswith("3 hidden placeholders will take")
        assert not [stream for stream, _, _ in await log(servers.new) if stream == "s"]
        await copier.cut_over()
    assert "scavenge it" in servers.notices[1]
    async with open_copier(servers.old, third) as copier:
        await copier.caught_up()
    ours, theirs = [[event async for event in conn.read_all() if event.stream == "s"] for conn in (servers.new, third)]
    assert ours == theirs
    assert [event.is_system for event in ours] == [True, True, True, False, False]


@pytest.mark.parametrize("data", [b'{"$maxCount":100}', b"{}", b"{not JSON", b'{"$tb":1}'])
async def test_later_metadata_does_not_uncover_placeholders(servers, data):
    await truncate(servers.old, "s", "abcde", max_count=2)
    await servers.copy()
    await servers.old.append("$$s", NewEvent("$metadata", data, is_json=True))
    await servers.copy()
    assert await servers.numbers("s") == [(3, "d"), (4, "e")]
    assert await servers.differences() == []


async def test_a_lifted_limit_shows_what_the_source_still_has_and_no_more(servers):
    for stream in ("lost", "kept"):
        await servers.old.append(stream, events(*"abcde"))
    await servers.copy()
    await truncate(servers.old, "lost", "", truncate_before=3)
    await servers.old.update_metadata("kept", truncate_before=3)
    await servers.copy()
    for stream in ("lost", "kept"):
        await servers.old.update_metadata(stream, acl=Acl(read="hr"), truncate_before=None)
    await servers.copy()
    assert [await types(servers.new, stream) for stream in ("lost", "kept")] == ["de", "abcde"]
    assert await servers.new.get_metadata("kept") == StreamMetadata(acl=Acl(read="hr"))
    assert await servers.differences() == []


async def test_events_that_are_scavenged_between_two_runs_get_placeholders(servers):
    await truncate(servers.old, "s", "ab", max_count=2)
    await servers.copy()
    await truncate(servers.old, "s", "cdefg", max_count=2)
    await servers.copy()
    await servers.old.update_metadata("s", max_count=None)
    await servers.copy()
    assert await servers.numbers("s") == [(5, "f"), (6, "g")]


async def with_a_hole(servers, before):
    """Servers do not scavenge the events of transactions, so a stream can lose events in its middle."""
    await servers.old.append("s", events(*"abcdef"))
    await servers.old.update_metadata("s", truncate_before=before)
    store = servers.old_node.store
    store.storage.remove(store.records("s")[2:4])


async def test_truncation_goes_past_a_gap_behind_hidden_events(servers):
    await with_a_hole(servers, before=2)
    await servers.copy()
    assert await servers.numbers("s") == [(4, "e"), (5, "f")]
    assert await servers.differences() == []
    await servers.old.update_metadata("s", truncate_before=None)
    await servers.copy()
    assert await servers.numbers("s") == [(4, "e"), (5, "f")]
    assert [one.text for one in await servers.differences()] == ["event 1 is not on the target"]


async def test_a_gap_behind_readable_events_renumbers_and_names_the_stream(servers):
    await with_a_hole(servers, before=1)
    await servers.copy()
    assert await servers.numbers("s") == [(1, "b"), (2, "e"), (3, "f")]
    assert servers.said("stream 's' is renumbered")


@pytest.mark.parametrize("version", ["3.9.4", "26.1"])
async def test_a_scavenged_soft_deleted_stream_continues_with_its_number(servers):
    await servers.old.append("s", events(*"abc"))
    await servers.old.delete_stream("s", expected=ANY)
    await scavenge(servers.old)
    await servers.copy()
    assert await servers.new.last_number("s") is None
    assert await servers.differences() == []
    await servers.old.append("s", events("d"))
    await servers.copy()
    assert await servers.numbers("s") == [(3, "d")]


async def test_a_target_can_be_the_source_of_the_next_move(servers, third):
    await truncate(servers.old, "s", "abcde", max_count=2)
    await servers.copy()
    async with open_copier(servers.new, third) as copier:
        await copier.caught_up()
        assert copier.status.events == 2
    assert await shown(third) == await shown(servers.old)


async def test_the_gaps_of_an_earlier_move_do_not_apply_to_the_next(servers, third):
    await truncate(servers.old, "s", "abcde", truncate_before=3)
    await servers.copy(renumber=True)
    async with open_copier(servers.new, third) as copier:
        await copier.caught_up()
    assert await shown(third) == await shown(servers.new)


async def test_the_way_back_ignores_placeholders_and_what_hides_them(servers):
    await truncate(servers.old, "s", "abcde", max_count=2)
    await servers.copy()
    await servers.new.append("s", events("f"))
    await servers.copy(back=True)
    assert await shown(servers.old) == await shown(servers.new)
    assert await servers.old.get_metadata("s") == StreamMetadata(max_count=2)
    assert await servers.differences(back=True) == []


@pytest.mark.parametrize("is_hidden", [False, True])
async def test_the_way_back_appends_after_events_that_a_filter_left_out(servers, is_hidden):
    chosen = Filter.by_type("a")
    await servers.old.append("s", events(*"ab"))
    if is_hidden:
        await servers.old.update_metadata("s", truncate_before=2)
    await servers.copy(filter=chosen)
    await servers.new.append("s", NewEvent("a", b"new"))
    for _ in range(2):
        await servers.copy(back=True, filter=chosen)
    assert [(event.number, event.data) for event in await read(servers.old, "s", start=2)] == [(2, b"new")]
    assert await servers.differences(back=True, filter=chosen) == []


async def test_a_link_to_an_early_event_is_translated_after_many_gaps(servers):
    """Each part of the log adds a record of gaps, and the records are read twenty at a time."""
    async with servers.open(filter=Filter.by_type(regex="[^x]")) as copier:
        for _ in range(21):
            await servers.old.append("s", events(*"xa"))
            await trio.sleep(0.01)
        await servers.old.append("links", NewEvent("$>", b"1@s"))
        await copier.caught_up()
    assert len(await read(servers.new, "$copy-gaps-s")) == 21
    assert [event.data for event in await read(servers.new, "links", resolve_links=False)] == [b"0@s"]


async def test_renumbered_streams_are_named_and_listed(servers):
    for number in range(12):
        await servers.old.append(f"s{number}", events(*"ab"))
    await servers.copy(filter=Filter.by_type("b"))
    assert len(servers.notices) == 11
    assert "'$copy-renumbered' lists them all" in servers.notices[-1]
    assert {event.data for event in await read(servers.new, "$copy-renumbered")} == {b"s%d" % n for n in range(12)}
    servers.notices.clear()
    await servers.cut_over(filter=Filter.by_type("b"))
    assert len(servers.notices) == 11


@pytest.mark.parametrize("version", ["23.10"])
async def test_a_skipped_event_renumbers_and_names_its_stream(servers):
    await servers.old.append("s", [NewEvent("a"), NewEvent("large", bytes(1_100_000)), NewEvent("b")])
    await servers.copy(on_too_large=servers.notices.append)
    assert await servers.numbers("s") == [(0, "a"), (1, "b")]
    assert servers.said("stream 's' is renumbered")


async def test_a_target_that_has_lost_events_stops_the_copy(servers):
    await servers.old.append("s", events(*"abc"))
    await servers.copy()
    store = servers.new_node.store
    store.storage.remove(store.records("s")[1:])
    await servers.old.append("s", events("d"))
    with pytest.raises(CopyStopped, match="stream 's' has lost events on the target"):
        await servers.copy()


# --- expired events


@pytest.mark.parametrize("valid", ["", "c"])
async def test_expired_events_stay_hidden(servers, valid):
    servers.old_clock.days_ago = 60
    await servers.old.update_metadata("s", max_age=timedelta(days=30))
    await servers.old.append("s", events(*"ab"))
    servers.old_clock.days_ago = 0
    await servers.old.append("s", events(*valid))
    await servers.copy()
    assert await types(servers.new, "s") == valid
    assert (await servers.new.get_metadata("s")).max_age == timedelta(days=30)
    assert await servers.differences() == []


async def test_the_cut_over_hides_what_has_expired_since_it_was_copied(servers):
    servers.old_clock.days_ago = 20
    await servers.old.update_metadata("s", max_age=timedelta(days=30))
    await servers.old.append("s", events("a"))
    servers.old_clock.days_ago = 0
    await servers.old.append("s", events("b"))
    await servers.copy()
    servers.old_clock.days_ago = -20
    assert await types(servers.new, "s") == "ab"
    assert await servers.differences() == []
    await servers.cut_over()
    assert await types(servers.new, "s") == "b"


async def test_the_cut_over_hides_nothing_in_a_stream_whose_age_limit_was_raised_on_the_target(servers):
    await servers.old.update_metadata("s", max_age=timedelta(days=30))
    await servers.old.append("s", events("a"))
    await servers.cut_over()
    await servers.new.update_metadata("s", max_age=timedelta(days=90))
    servers.old_clock.days_ago = -40
    await servers.cut_over()
    assert [await types(conn, "s") for conn in (servers.old, servers.new)] == ["", "a"]


# --- what projections have emitted


async def emit(conn):
    await conn.update_metadata("invoices", truncate_before=1)
    await conn.append("invoices", [NewEvent(kind, b"{}", EMITTED, is_json=True) for kind in "ab"])


async def test_emitted_streams_are_named_and_left_out_with_their_metadata(servers):
    await emit(servers.old)
    await servers.copy(renumber=True)
    assert servers.said("stream 'invoices' is left out")
    await servers.old.update_metadata("invoices", truncate_before=2)
    await servers.copy(renumber=True)
    assert not [stream for stream, _, _ in await log(servers.new) if "invoices" in stream]
    await emit(servers.new)
    await servers.copy(renumber=True)
    (difference,) = await servers.differences()
    assert difference.text.startswith("event 1 of the target is hidden on the source")
    await servers.cut_over(renumber=True)
    assert await servers.differences() == []


async def test_emitted_streams_can_be_asked_for_even_later(servers):
    await emit(servers.old)
    await servers.copy()
    await servers.cut_over(emitted=True)
    assert await types(servers.new, "invoices") == "b"
    assert servers.said("stream 'invoices' is copied although")
    assert await servers.differences() == []


async def test_an_event_that_only_passes_on_such_metadata_is_copied(servers):
    await servers.old.append("s", [NewEvent("a"), NewEvent("b", b"", EMITTED)])
    await servers.copy()
    assert await types(servers.new, "s") == "ab"
