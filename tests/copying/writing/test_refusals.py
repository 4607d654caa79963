"""A copy that would damage its target, or leave it incomplete, is refused before it writes anything."""

from functools import partial

import pytest
import trio

from tests.support.copying import events, log, scavenge, shown, types
from tests.support.rights import store_default_acl
from trio_extreme import (
    ANY,
    Acl,
    CopyStopped,
    DefaultAcl,
    Filter,
    InvalidArgument,
    NewEvent,
    find_differences,
    open_connection,
    open_copier,
)

PROGRESS = "$copy-progress"


async def copy(source, target, **options):
    async with open_copier(source, target, **options) as copier:
        await copier.caught_up()


async def assert_refused(source, target, words, **options):
    before = await log(target)
    with pytest.raises(CopyStopped, match=words):
        await copy(source, target, **options)
    assert await log(target) == before


CHANGES = {
    "an event": lambda conn: conn.append("s", events("b")),
    "a new stream": lambda conn: conn.append("other", events("a")),
    "a stream that is back": lambda conn: conn.append("soft", events("b")),
    "a right": lambda conn: conn.update_metadata("s", acl=Acl(read="hr")),
    "a right on the log": lambda conn: conn.update_metadata("$all", acl=Acl(read="hr")),
    "default rights": lambda conn: store_default_acl(conn, DefaultAcl(user_streams=Acl(read="hr"))),
    "a soft delete": lambda conn: conn.delete_stream("s", expected=ANY),
    "a hard delete": lambda conn: conn.delete_stream("s", expected=ANY, hard=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
async def test_swapped_servers_are_refused_until_everything_is_copied(servers, change):
    old, new = servers.old, servers.new
    for stream in ("s", "soft"):
        await old.append(stream, events("a"))
    await old.update_metadata("s", acl=Acl(read=("hr", "bob")))
    await old.delete_stream("soft", expected=ANY)
    await servers.copy()
    await CHANGES[change](old)
    await assert_refused(new, old, "lacks the target's later changes .* swap them back.*--merge")
    await servers.copy()
    await servers.copy(back=True)
    assert await servers.differences() == []


async def test_the_way_back_accepts_a_hidden_event_that_was_copied_after_the_last_checkpoint(servers):
    await servers.old.append("s", events("a"))
    async with servers.open():
        # A checkpoint is stored at once, and the next one a second later.
        await trio.sleep(0.1)
        await servers.old.append("s", events("b"))
        await trio.sleep(0.1)
    assert await types(servers.new, "s") == "ab"
    await servers.new.update_metadata("s", truncate_before=2)
    await servers.copy(back=True)
    assert await types(servers.old, "s") == ""


async def test_a_running_reversal_never_brings_old_metadata_back(servers):
    await servers.old.update_metadata("s", acl=Acl(read=("hr", "bob")))
    await servers.copy()
    servers.new_node.faults.delay(1)
    async with servers.open(back=True) as copier:
        await servers.old.update_metadata("s", acl=Acl(read="hr"))
        await copier.caught_up()
    assert (await servers.old.get_metadata("s")).acl.read == ("hr",)


async def test_swapped_servers_are_refused_without_their_record_too(servers):
    await servers.old.append("s", events("a"))
    await servers.copy()
    await servers.new.delete_stream(PROGRESS, expected=ANY)
    await servers.old.append("s", events("b"))
    await assert_refused(servers.new, servers.old, "both servers have stream 's'.*swap them back")


async def test_servers_that_were_both_written_to_can_be_merged(servers):
    await servers.old.append("s", events("a"))
    await servers.copy()
    await servers.old.append("here", events("b"))
    await servers.new.append("there", events("c"))
    await servers.copy(back=True, merge=True)
    await servers.copy()
    assert sorted(await shown(servers.old)) == sorted(await shown(servers.new))


@pytest.mark.parametrize("kinds", ["", "a"])
async def test_a_server_is_not_copied_onto_itself(servers, kinds):
    await servers.new.append("s", events(*kinds))
    async with open_connection(servers.new_node.settings, connect=servers.new_node.connect) as same:
        if kinds:
            await assert_refused(servers.new, same, "the same server", merge=True)
        else:
            with pytest.raises(CopyStopped, match="the same server"):
                await copy(servers.new, same)
        assert [one.text for one in await find_differences(servers.new, same)] == [
            "source and target are the same server"
        ]


async def test_another_source_needs_merge_once(servers, third):
    await servers.old.append("s", events("a"))
    await third.append("t", events("b"))
    await servers.copy()
    await assert_refused(third, servers.new, "filled from another server.*--merge")
    await copy(third, servers.new, merge=True)
    await servers.old.append("s", events("c"))
    await third.append("t", events("d"))
    await servers.copy()
    await copy(third, servers.new)
    assert [await types(servers.new, stream) for stream in "st"] == ["ac", "bd"]


@pytest.mark.parametrize("last_copied", ["event", "metadata"])
async def test_a_source_is_recognised_after_a_scavenge(servers, last_copied):
    await servers.old.append("s", events(*"ab"))
    if last_copied == "metadata":
        await servers.old.update_metadata("s", max_count=5)
    await servers.copy()
    # A scavenge keeps a stream's last metadata.
    await servers.old.update_metadata("s", max_count=6)
    await servers.old.delete_stream("s", expected=ANY, hard=True)
    await scavenge(servers.old)
    await servers.copy()
    assert await servers.differences() == []


@pytest.mark.parametrize("merge", [False, True])
async def test_a_stream_with_other_events_is_refused_before_its_metadata_is_replaced(servers, merge):
    await servers.old.append("first", events("a"))
    await servers.old.update_metadata("s", max_count=5)
    for conn in (servers.old, servers.new):
        await conn.append("s", events("a"))
    await assert_refused(servers.old, servers.new, "event 0 of stream 's' on the target is not", merge=merge)


async def test_placeholders_never_hide_the_events_of_others(servers):
    await servers.old.append("s", events(*"abc"))
    await servers.old.update_metadata("s", truncate_before=2)
    await scavenge(servers.old)
    await servers.new.append("s", events("x"))
    await assert_refused(servers.old, servers.new, "both servers have stream 's'")


async def test_an_event_of_others_stops_a_running_copy(servers):
    await servers.old.append("s", events("a"))

    async def copy_with_interference():
        async with servers.open() as copier:
            await copier.caught_up()
            await servers.new.append("s", events("x"))
            await servers.old.append("s", events("b"))
            await copier.caught_up()

    with pytest.raises(CopyStopped, match="event 1 of stream 's' on the target is not the source's"):
        await copy_with_interference()


async def test_rights_that_were_set_on_the_target_are_replaced(servers):
    for conn, role in ((servers.old, "hr"), (servers.new, "ops")):
        await store_default_acl(conn, DefaultAcl(user_streams=Acl(read=role)))
    await servers.new.update_metadata("$all", acl=Acl(read="ops"))
    await servers.copy()
    assert (await servers.new.get_default_acl()).user_streams.read == ("hr",)


async def test_the_target_may_have_streams_of_its_own(servers):
    await servers.old.append("s", events("a"))
    await servers.new.append("own", events("b"))
    await servers.copy()
    await servers.new.append("s", events("c"))
    await servers.old.append("t", events("d"))
    await servers.copy()
    assert [await types(servers.new, stream) for stream in ("own", "s", "t")] == ["b", "ac", "d"]


@pytest.mark.parametrize(
    "options",
    [{"filter": Filter.by_type("b")}, {"change": lambda event: event}, {"origin": True}, {"renumber": True}],
    ids=lambda options: next(iter(options)),
)
async def test_other_options_are_refused(servers, options):
    await servers.old.append("s", events(*"ab"))
    await servers.copy(**options)
    await assert_refused(servers.old, servers.new, "filled with other options.*use the same ones")


async def test_streams_can_be_added_to_a_filtered_copy(servers):
    for stream in "rstr":
        await servers.old.append(stream, events("a"))
    await servers.copy(filter=Filter.by_stream("s"))
    await servers.copy(filter=Filter.by_stream("t"))
    assert servers.said("come after those of the earlier one")
    await assert_refused(servers.old, servers.new, "other options.*--merge")
    await servers.copy(merge=True)
    assert await servers.differences() == []


async def test_a_function_without_a_name_is_the_same_in_the_next_run(servers):
    def keep(event, _):
        return event

    await servers.old.append("s", events("a"))
    changes = [partial(keep, _=None) for _ in range(2)]
    assert [(await servers.copy(change=change)).events for change in changes] == [1, 0]


@pytest.mark.parametrize("deleted", [["s"], ["s", PROGRESS]])
async def test_a_trial_that_was_soft_deleted_is_refused(servers, deleted):
    await servers.old.append("s", events(*"ab"))
    await servers.copy()
    for stream in deleted:
        await servers.new.delete_stream(stream, expected=ANY)
    await assert_refused(servers.old, servers.new, "'s' was deleted or truncated on the target.*an empty server")


async def test_a_soft_deleted_trial_of_a_single_event_is_refused(servers):
    await servers.old.append("s", events("a"))
    await servers.copy()
    await servers.new.delete_stream("s", expected=ANY)
    await assert_refused(servers.old, servers.new, "'s' was deleted or truncated on the target")


async def test_the_gaps_of_a_filtered_trial_do_not_swallow_events(servers):
    await servers.old.append("s", events(*"ab"))
    await servers.copy(filter=Filter.by_type("b"))
    await servers.new.delete_stream(PROGRESS, expected=ANY)
    with pytest.raises(CopyStopped, match="an earlier copy has left out event 0 of stream 's'"):
        await servers.copy()


@pytest.mark.parametrize(("data", "words"), [({"format": 3}, "has format 3; upgrade"), ([], "is damaged")])
async def test_a_record_that_cannot_be_read_is_refused(servers, data, words):
    await servers.new.append(PROGRESS, NewEvent.json("$copy-record", data))
    await assert_refused(servers.old, servers.new, words)


async def test_an_index_is_no_filter_for_a_copy(servers):
    with pytest.raises(InvalidArgument, match="filter must be a filter by stream or by type"):
        await servers.copy(filter=Filter.by_index("$idx-ce-order"))
