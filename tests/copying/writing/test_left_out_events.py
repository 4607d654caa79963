"""Events that a filter or a function leaves out shift no checkpoint and no limit, even at the end of a stream."""

from datetime import timedelta

import pytest
import trio

from tests.support.copying import EAGER, consume, events, read, types
from trio_extreme import ANY, START, CheckpointError, Filter, NewEvent, StreamMetadata
from trio_extreme.copying import translate_checkpoint
from trio_extreme.copying.groups import read_groups
from trio_extreme.copying.reading.servers import Server
from trio_extreme.copying.writer import Writer

pytestmark = pytest.mark.slow

WITHOUT_X = {"filter": Filter.by_type(regex="[^x]")}
MONTH = timedelta(days=30)


def drop_x(event):
    return None if event.type == "x" else event


async def translate(servers, checkpoint):
    return await translate_checkpoint(servers.old, servers.new, "s", checkpoint)


@pytest.mark.parametrize("options", [WITHOUT_X, {"change": drop_x}], ids=["filter", "change"])
@pytest.mark.parametrize(("kinds", "last"), [("axbxxx", 1), ("xxx", -1)])
async def test_consumers_get_new_events_after_a_left_out_end(servers, options, kinds, last):
    await servers.old.append("s", events(*kinds))
    await servers.old.create_persistent("s", "g", EAGER.replace(start_from=START))
    await consume(servers.old, "s", "g")
    await servers.cut_over(**options)
    assert await servers.differences(**options) == []
    assert await translate(servers, len(kinds) - 1) == last
    await servers.new.append("s", events(*"cdefg"))
    assert await translate(servers, len(kinds) - 1) == last
    assert [event.type for event in await consume(servers.new, "s", "g")] == list("cdefg")


async def test_a_checkpoint_in_the_left_out_end_of_a_deleted_stream(servers):
    await servers.old.append("s", events(*"axx"))
    await servers.old.delete_stream("s", expected=ANY)
    await servers.cut_over(**WITHOUT_X)
    assert await translate(servers, 2) == 0


async def test_a_checkpoint_is_rejected_while_the_copy_is_behind(servers):
    await servers.old.append("s", events("a"))
    await servers.copy(**WITHOUT_X)
    await servers.old.append("s", events(*"bc"))
    with pytest.raises(CheckpointError, match="has no event 2, so the listener would skip new events; cut over"):
        await translate(servers, 2)
    await servers.cut_over(**WITHOUT_X)
    assert await translate(servers, 2) == 2


@pytest.mark.parametrize("kinds", ["", "a"])
async def test_a_group_still_starts_at_a_future_event(servers, kinds):
    await servers.old.append("s", events(*kinds))
    await servers.old.create_persistent("s", "g", EAGER.replace(start_from=3))
    await servers.cut_over(**WITHOUT_X)
    assert (await read_groups(Server(servers.new)))["s", "g"].stored_start == 3
    assert await servers.differences(**WITHOUT_X) == []


@pytest.mark.parametrize("expires_later", [False, True])
async def test_an_expired_left_out_end_hides_no_new_events(servers, expires_later):
    servers.old_clock.days_ago = 20 if expires_later else 60
    await servers.old.update_metadata("s", max_age=MONTH)
    await servers.old.append("s", events(*"abxxx"))
    servers.old_clock.days_ago = 0
    await servers.cut_over(**WITHOUT_X)
    assert await servers.differences(**WITHOUT_X) == []
    await servers.new.append("s", events(*"cdef"))
    servers.old_clock.days_ago = -20
    await servers.cut_over(**WITHOUT_X)
    assert await types(servers.new, "s") == "cdef"


@pytest.mark.parametrize("max_age", [None, MONTH])
@pytest.mark.parametrize(("kinds", "shown"), [("axbxcx", "c"), ("abcxxxx", ""), ("axbcd", "bcd")])
async def test_a_count_limit_shows_no_more_than_on_the_source(servers, kinds, shown, max_age):
    await servers.old.update_metadata("s", max_count=3, max_age=max_age)
    await servers.old.append("s", events(*kinds))
    await servers.cut_over(**WITHOUT_X)
    assert await types(servers.new, "s") == shown
    assert await servers.differences(**WITHOUT_X) == []
    await servers.new.append("s", events("z"))
    await servers.cut_over(**WITHOUT_X)
    assert await types(servers.new, "s") == (shown + "z")[-3:]


async def test_a_copy_continues_after_a_cut_over_at_a_left_out_end_and_goes_back(servers):
    await servers.old.update_metadata("s", max_count=3)
    for kinds, shown in (("abxx", "b"), ("x", ""), ("c", "c"), ("xdx", "d")):
        await servers.old.append("s", events(*kinds))
        await servers.cut_over(**WITHOUT_X)
        assert await types(servers.new, "s") == shown
        assert await servers.differences(**WITHOUT_X) == []
    await servers.new.append("s", events("e"))
    await servers.cut_over(back=True, **WITHOUT_X)
    assert await types(servers.old, "s") == "dxe"


async def test_a_function_that_drops_nothing_leaves_a_count_limit_as_it_is(servers):
    await servers.old.update_metadata("s", max_count=2)
    await servers.old.append("s", events(*"abcd"))
    await servers.cut_over(change=drop_x)
    assert await servers.new.get_metadata("s") == StreamMetadata(max_count=2)
    assert await read(servers.new, "$copy-gaps-s") == []


@pytest.mark.parametrize("version", ["23.10"])
async def test_a_skipped_event_uncovers_no_earlier_one(servers):
    await servers.old.update_metadata("s", max_count=2)
    await servers.old.append("s", [NewEvent("a"), NewEvent("large", bytes(1_100_000)), NewEvent("b")])
    await servers.cut_over(on_too_large=servers.notices.append)
    assert await types(servers.new, "s") == "b"


async def test_a_merge_accepts_own_events_at_the_numbers_of_a_left_out_end(servers):
    await servers.old.append("s", events(*"axx"))
    await servers.cut_over(**WITHOUT_X)
    await servers.new.append("s", events(*"bcd"))
    await servers.cut_over(merge=True, **WITHOUT_X)
    assert await types(servers.new, "s") == "abcd"


async def test_events_that_arrive_during_a_cut_over_are_not_taken_for_a_left_out_end(servers, monkeypatch):
    late = events(*"bc")

    async def append_first(stream, *, last_number=servers.old.last_number, **options):
        if stream == "s" and late:
            await servers.old.append("s", [late.pop(0), late.pop(0)])
        return await last_number(stream, **options)

    async def delay_new_events(*args, write=Writer.write, **options):
        await trio.sleep(5)
        await write(*args, **options)

    await servers.old.update_metadata("s", max_count=5)
    await servers.old.append("s", events("a"))
    async with servers.open(**WITHOUT_X) as copier:
        await copier.caught_up()
        monkeypatch.setattr(servers.old, "last_number", append_first)
        monkeypatch.setattr(Writer, "write", delay_new_events)
        await copier.cut_over()
        await copier.caught_up()
    assert await servers.numbers("s") == list(enumerate("abc"))
    assert not servers.said("is renumbered")
