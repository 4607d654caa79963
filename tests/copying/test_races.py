"""Copies that repeat or overtake each other, at moments that random kills rarely hit."""

import pytest
import trio

from trio_extreme import ANY, NewEvent, StreamMetadata
from trio_extreme.copying.numbers import PROGRESS, find_numbers
from trio_extreme.copying.selection import Selection
from trio_extreme.copying.writer import Writer


async def test_a_soft_deleted_stream_is_not_written_again(servers):
    """Such a stream accepts NO_STREAM, and after a scavenge and a restart the server has forgotten the event ids."""

    async def ids():
        return [event.id async for event in servers.new.read_all() if event.stream == "s"]

    await servers.old.append("s", [NewEvent("a"), NewEvent("b")])
    await servers.old.delete_stream("s", expected=ANY)
    await servers.copy()
    await servers.new.delete_stream(PROGRESS, expected=ANY)
    await servers.new.scavenge()
    await trio.sleep(5)
    before = await ids()
    servers.new_node.faults.restart()
    await servers.copy()
    assert await ids() == before


@pytest.mark.parametrize("first", ["early", "late"])
@pytest.mark.parametrize("limit", [StreamMetadata(truncate_before=4), StreamMetadata(max_count=2)], ids=["tb", "count"])
async def test_two_copies_agree_if_the_source_was_scavenged_between_their_reads(servers, limit, first):
    async def prepare():
        selection = Selection(None, None, origin=False)
        writer = Writer(servers.old, servers.new, await find_numbers(servers.old, servers.new), selection, None)
        (changes,) = selection.group([event async for event in servers.old.read_all()])
        await writer.assign_numbers(changes)
        return writer, changes

    await servers.old.append("s", [NewEvent(name) for name in "abcdef"])
    await servers.old.set_metadata("s", limit)
    early = await prepare()
    await servers.old.scavenge()
    late = await prepare()
    for writer, changes in (early, late) if first == "early" else (late, early):
        await writer.write(changes)
    await servers.old.append("s", NewEvent("g"))
    await servers.copy()
    written = "".join([event.type async for event in servers.new.read_all() if event.stream == "s"])
    assert written == ("abcdefg" if first == "early" else "efg")
    assert await servers.differences() == []


async def test_a_stream_is_copied_whole_if_the_source_has_hard_deleted_it_further_on(servers):
    await servers.old.set_metadata("s", StreamMetadata(max_count=5))
    for stream in "sts":
        await servers.old.append(stream, NewEvent("a"))
    await servers.old.append("t", NewEvent("b"))
    await servers.old.delete_stream("s", expected=ANY, hard=True)
    await servers.copy(keep_order=True)
    assert await servers.differences() == []


async def test_a_slow_copy_does_not_delete_a_stream_that_has_come_back(servers, monkeypatch):
    delete = Writer._delete

    async def overtaken(writer, changes):
        monkeypatch.undo()
        await servers.old.append("s", NewEvent("b"))
        await servers.copy()
        await delete(writer, changes)
        assert await servers.numbers("s") == [(1, "b")]

    await servers.old.append("s", NewEvent("a"))
    await servers.old.delete_stream("s", expected=ANY)
    monkeypatch.setattr(Writer, "_delete", overtaken)
    await servers.copy()
    assert await servers.numbers("s") == [(1, "b")]
