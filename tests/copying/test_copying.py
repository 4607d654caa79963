"""Copies of events, metadata and groups, and the errors that stop them."""

import json

import pytest
import trio

from tests.support.copying import events
from tests.support.rights import store_default_acl
from trio_extreme import (
    ANY,
    NO_STREAM,
    Acl,
    CopyStopped,
    DefaultAcl,
    Filter,
    NakAction,
    NewEvent,
    PersistentSettings,
    StreamDeleted,
    StreamMetadata,
    StreamNotFound,
    open_copier,
)
from trio_extreme.copying.state.record import PROGRESS


async def test_events_are_copied_unchanged(servers):
    new = NewEvent("made", b"\x00\xff", b"{ not JSON", is_json=True)
    await servers.old.append("s", [new, NewEvent.json("said", {"a": 1}, {"b": 2})])
    assert (await servers.copy()).events == 2
    found = await servers.new.read_event("s", 0)
    for field in ("id", "type", "data", "metadata", "is_json"):
        assert getattr(found, field) == getattr(new, field)
    assert await servers.differences() == []


async def test_a_copier_follows_the_source_until_its_block_ends(servers):
    async with open_copier(servers.old, servers.new) as copier:
        assert copier.status.position is None
        assert copier.status.behind is None
        await servers.old.append("s", events("a"))
        await copier.caught_up()
        assert copier.status.behind == 0
        await servers.old.append("s", events("b"))
        await copier.caught_up()
        assert await servers.numbers("s") == [(0, "a"), (1, "b")]
    await servers.old.append("s", events("c"))
    await trio.sleep(10)
    assert await servers.new.last_number("s") == 1


async def test_the_next_copy_continues(servers):
    await servers.old.append("s", events("a", "b"))
    await servers.copy()
    await servers.old.append("s", events("c"))
    assert (await servers.copy()).events == 1
    assert await servers.differences() == []


async def test_two_copies_at_once_write_each_event_once(servers):
    for number in range(30):
        await servers.old.append(f"s{number % 3}", events(*"abcde"))
    await servers.old.set_metadata("s1", StreamMetadata(truncate_before=7))
    await servers.old.scavenge()
    await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(servers.copy)
        nursery.start_soon(servers.copy)
    assert await servers.differences() == []
    assert [number for number, _ in await servers.numbers("s0")] == list(range(50))


async def test_a_scavenged_stream_can_be_renumbered_with_its_links_and_truncation(servers):
    await servers.old.append("s", events(*"abcdef"))
    await servers.old.set_metadata("s", StreamMetadata(truncate_before=3))
    await servers.old.scavenge()
    await trio.sleep(1)
    await servers.old.append("links", [NewEvent("$>", b"4@s"), NewEvent("$>", b"1@s"), NewEvent("$>", b"odd")])
    await servers.old.set_metadata("s", StreamMetadata(truncate_before=4, custom={"k": 1}))
    await servers.copy(renumber=True)
    assert await servers.numbers("s") == [(1, "e"), (2, "f")]
    assert (await servers.new.get_metadata("s")) == StreamMetadata(truncate_before=1, custom={"k": 1})
    found = [event async for event in servers.new.read_stream("links")]
    assert [(event.type, event.resolved) for event in found[:2]] == [("e", True), ("$>", False)]
    assert found[2].data == b"odd"
    assert await servers.differences() == []
    # The next copy, which knows only what the target has.
    await servers.old.append("s", events("g"))
    await servers.old.append("links", NewEvent("$>", b"6@s"))
    await servers.copy(renumber=True)
    assert await servers.numbers("s") == [(1, "e"), (2, "f"), (3, "g")]
    assert (await servers.new.read_event("links", 3)).type == "g"
    assert await servers.differences() == []


async def test_renumbered_streams_can_be_copied_back(servers):
    await servers.old.append("whole", events("a"))
    await servers.old.append("cut", events(*"abcdef"))
    await servers.old.set_metadata("cut", StreamMetadata(truncate_before=3))
    await servers.old.scavenge()
    await trio.sleep(1)
    await servers.copy(renumber=True)
    await servers.new.append("cut", events("g"))
    await servers.new.append("whole", events("b"))
    await servers.copy(back=True)
    assert [event.number async for event in servers.old.read_stream("cut")] == [3, 4, 5, 6]
    assert await servers.differences() == []
    await servers.old.append("cut", events("h"))
    await servers.copy(renumber=True)
    assert await servers.differences() == []
    assert (await servers.numbers("cut"))[-2:] == [(3, "g"), (4, "h")]


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "26.1"])
async def test_soft_and_hard_deletes_are_copied(servers):
    old, new = servers.old, servers.new
    for stream in ("soft", "hard", "back"):
        await old.append(stream, events("a", "b"))
        await old.delete_stream(stream, expected=ANY, hard=stream == "hard")
    await old.append("back", events("c"), expected=ANY)
    await servers.copy()
    assert await servers.numbers("back") == [(2, "c")]
    with pytest.raises(StreamNotFound):
        await new.read_event("soft", 0)
    with pytest.raises(StreamDeleted):
        await new.read_event("hard", 0)
    await old.append("soft", events("c"), expected=ANY)
    await servers.copy()
    assert await servers.numbers("soft") == [(2, "c")]
    assert await servers.differences() == []


async def test_acls_are_copied_before_the_events(servers):
    """Even an ACL that was set after the events."""
    old, new = servers.old, servers.new
    secret = StreamMetadata(acl=Acl(read="$admins"))
    await old.set_metadata("s", StreamMetadata(max_count=9))
    await old.append("s", events("a"))
    await old.set_metadata("s", secret)
    await old.set_metadata("$all", StreamMetadata(acl=Acl(read="ops")))
    await store_default_acl(old, DefaultAcl(user_streams=Acl(write="ops")))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(servers.copy)
        async with new.subscribe("s") as arrived:
            await anext(arrived)
        assert await new.get_metadata("s") == secret
    assert await new.get_default_acl() == DefaultAcl(user_streams=Acl(write="ops"))
    assert (await new.get_metadata("$all")).acl.read == ("ops",)
    assert await servers.differences() == []


async def test_filters_and_changes_shift_numbers(servers):
    await servers.old.append("a", events("x", "y", "x", "y", "y", "x"))
    await servers.old.append("b", events("y"))

    def change(event):
        if event.number == 5:
            return None
        return NewEvent("z", b"changed") if event.number == 2 else event

    chosen = {"filter": Filter.by_type("x"), "change": change}
    await servers.copy(**chosen)
    assert await servers.numbers("a") == [(0, "x"), (1, "z")]
    assert await servers.new.last_number("b") is None
    assert await servers.differences(**chosen) == []
    await servers.old.append("a", events("y", "x"))
    await servers.copy(**chosen)
    assert await servers.numbers("a") == [(0, "x"), (1, "z"), (2, "x")]
    assert await servers.differences(**chosen) == []


async def test_a_filter_by_stream_includes_metadata(servers):
    for stream in ("a", "b"):
        await servers.old.append(stream, events("x"))
        await servers.old.set_metadata(stream, StreamMetadata(max_count=3))
    chosen = Filter.by_stream(regex="^a$")
    await servers.copy(filter=chosen)
    assert [(await servers.new.get_metadata(stream)).max_count for stream in ("a", "b")] == [3, None]
    assert await servers.differences(filter=chosen) == []
    assert {one.stream for one in await servers.differences()} == {"b"}


async def test_origin_is_added_to_metadata(servers):
    kept = [b'{"a": 1.10}', b"", b"{}", b"[1]", b"{x"]
    await servers.old.append("s", [NewEvent("x", metadata=metadata) for metadata in kept])
    await servers.copy(origin=True)
    found = [event.metadata async for event in servers.new.read_stream("s")]
    assert found[0].startswith(b'{"a": 1.10,"origin":{"number": 0, "position": "C:')
    assert [json.loads(metadata)["origin"]["number"] for metadata in found[:3]] == [0, 1, 2]
    assert found[3:] == kept[3:]
    assert await servers.differences() == []


@pytest.mark.parametrize(
    "change", [None, lambda event: event if event.type in "abcd" else None], ids=["all", "changed"]
)
async def test_groups_start_where_they_are_with_their_parked_events(servers, change):
    old, new = servers.old, servers.new
    settings = PersistentSettings(start_from=0, message_timeout=7, checkpoint_max_count=1, checkpoint_min_count=1)
    await old.create_persistent("s", "g", settings)
    await old.create_persistent("$ce-s", "left", settings)
    await old.append("s", events(*"abcd"))
    async with old.subscribe_persistent("s", "g") as consumer:
        await consumer.ack(await anext(consumer))
        await consumer.nak(await anext(consumer), action=NakAction.PARK)
        await consumer.ack(await anext(consumer))
        await trio.sleep(5)
    async with open_copier(old, new, change=change) as copier:
        await copier.caught_up()
        assert await copier.copy_groups() == [("$ce-s", "left", settings)]
        assert await copier.copy_groups() == [("$ce-s", "left", settings)]
    async with new.subscribe_persistent("s", "g") as consumer:
        assert [(await anext(consumer)).type for _ in range(2)] == ["c", "d"]
    parked = [event.type async for event in new.read_stream("$persistentsubscription-s::g-parked")]
    assert parked == ["b"]


async def test_foreign_events_on_the_target_stop_the_copy(servers):
    await servers.new.append("s", events("foreign"))
    await servers.old.append("s", events("a", "b"))
    with pytest.raises(CopyStopped, match="event 0 of stream 's' on the target is not the source's") as caught:
        await servers.copy()
    assert caught.value.stream == "s"
    assert [str(one) for one in await servers.differences()] == ["stream 's': event 1 is not on the target"]


async def test_a_stream_that_only_the_target_has_deleted_stops_the_copy(servers):
    await servers.old.append("s", events("a"))
    await servers.new.delete_stream("s", expected=NO_STREAM, hard=True)
    with pytest.raises(CopyStopped, match="was hard-deleted on the target"):
        await servers.copy()
    assert [one.text for one in await servers.differences()] == ["it is hard-deleted on the target only"]


@pytest.mark.slow
@pytest.mark.parametrize("version", ["23.10"])
async def test_an_event_that_the_target_cannot_take_stops_the_copy_or_is_left_out(servers):
    """Over gRPC, servers before 25.1 take 1 MiB at a time."""
    large = NewEvent("large", bytes(1_100_000))
    await servers.old.append("s", [NewEvent("a", bytes(600_000)), NewEvent("b", bytes(600_000)), large, *events("c")])
    await servers.old.append("links", [NewEvent("$>", b"2@s"), NewEvent("$>", b"3@s")])
    await servers.old.append("t", large)
    with pytest.raises(CopyStopped, match=r"the target does not take event \d of stream '[st]', 1,100,000 bytes"):
        await servers.copy()
    left_out: list[str] = []
    await servers.copy(on_too_large=left_out.append)
    await servers.old.append("s", events("d"))
    await servers.old.append("t", events("d"))
    await servers.copy(on_too_large=left_out.append)
    assert sorted(text.split(" ")[6] + text.split(" ")[9] for text in left_out) == ["0't',", "2's',"]
    assert await servers.numbers("s") == [(0, "a"), (1, "b"), (2, "c"), (3, "d")]
    assert await servers.numbers("t") == [(0, "d")]
    assert [event.type async for event in servers.new.read_stream("links")] == ["$>", "c"]
    assert [str(one) for one in await servers.differences()] == [
        "stream 's': event 2 is not on the target",
        "stream 't': event 0 is not on the target",
    ]


async def test_groups_of_the_whole_log_are_listed(servers):
    entry = {"stream": "$all", "group": "g", "startPosition": "C:0/P:0", "namedConsumerStrategy": "Custom"}
    await servers.old.append("$persistentSubscriptionConfig", NewEvent.json("PersistentConfig1", {"entries": [entry]}))
    async with open_copier(servers.old, servers.new) as copier:
        assert await copier.copy_groups() == [("$all", "g", None)]


@pytest.mark.parametrize(("change", "text"), [(lambda _: {}, "returned dict"), (lambda _: {}["x"], "raised KeyError")])
async def test_a_change_that_fails_names_the_event(servers, change, text):
    await servers.old.append("s", events("a"))
    with pytest.raises(CopyStopped, match=f"{text}.* for event 0 of stream 's'"):
        await servers.copy(change=change)


async def test_the_status_reports_lag_while_the_target_is_down(servers):
    async with open_copier(servers.old, servers.new) as copier:
        await servers.old.append("s", events("a"))
        await copier.caught_up()
        servers.new_node.faults.restart(down=100)
        await servers.old.append("s", events("b"))
        await trio.sleep(50)
        assert copier.status.behind > 0
        await copier.caught_up()
        assert copier.status.behind == 0


async def test_a_checkpoint_from_another_source_stops_the_copy(servers):
    written = await servers.old.append("s", events("a"))
    checkpoint = {"position": str(written.position), "id": "another", "selection": ""}
    await servers.new.append(PROGRESS, NewEvent.json("CopyProgress", checkpoint))
    with pytest.raises(CopyStopped, match="filled from another server"):
        await servers.copy()


async def test_other_content_and_extra_events_are_differences(servers):
    original = NewEvent("a", b"1")
    await servers.old.append("changed", original)
    await servers.new.append("changed", NewEvent("a", b"2", id=original.id))
    await servers.new.append("extra", events("a"))
    expected = ["event 0 has another content on the target", "event 0 of the target is not on the source"]
    assert [one.text for one in await servers.differences()] == expected
    assert [one.text for one in await servers.differences(most=1)] == expected[:1]


@pytest.mark.parametrize("how", ["scavenged", "left out"])
async def test_a_link_to_a_lost_event_never_leads_to_the_one_that_takes_its_number(servers, how):
    """The link is copied before any event after the gap, so the gap is not recorded yet."""
    await servers.old.append("s", events(*"ab"))
    await servers.old.append("links", NewEvent("$>", b"1@s"))
    await servers.old.append("s", events(*"cd"))
    options = {"filter": Filter.by_type("a", "c", "d", "$>")} if how == "left out" else {}
    if how == "scavenged":
        await servers.old.set_metadata("s", StreamMetadata(truncate_before=2))
        await servers.old.scavenge()
    await servers.copy(renumber=True, **options)
    assert not (await servers.new.read_event("links", 0)).resolved
    assert await servers.differences(**options) == []


async def test_a_dead_link_is_no_difference_before_its_gap_is_recorded(servers):
    await servers.old.append("s", events(*"ab"))
    await servers.old.append("links", NewEvent("$>", b"1@s"))
    options = {"filter": Filter.by_type("a", "$>")}
    await servers.copy(**options)
    assert await servers.differences(**options) == []
    await servers.old.delete_stream("s", expected=ANY, hard=True)
    await servers.copy(**options)
    assert await servers.differences(**options) == []


async def test_links_to_future_and_hidden_events_keep_their_numbers(servers):
    await servers.old.append("hidden", events(*"ab"))
    await servers.old.set_metadata("hidden", StreamMetadata(max_count=1))
    await servers.copy(renumber=True)
    links = [b"0@hidden", b"2@hidden", b"0@later", b"0@never", b"0@$ce-s"]
    await servers.old.append("links", [NewEvent("$>", data) for data in links])
    await servers.old.append("later", events("a"))
    await servers.copy(renumber=True)
    assert [event.data async for event in servers.new.read_stream("links", resolve_links=False)] == links
    assert await servers.differences() == []
