"""Copies that repeat or overtake each other, at moments that random kills rarely hit."""

import pytest
import trio

from tests.support.copying import events, log, scavenge, shown
from trio_extreme import ANY, Connection, NewEvent, StreamMetadata, open_connection, open_copier

pytestmark = pytest.mark.slow


@pytest.fixture
def overtake(servers):
    """Run a copy that stands still before its first call of `method` on a stream, until `meanwhile` has returned."""

    async def run(meanwhile, method, stream, **options):
        node = servers.new_node
        async with open_connection(node.connection_string, connect=node.connect) as slow:
            call, waited = getattr(slow, method), []

            async def late(first, *args, **more):
                if not waited and (first if isinstance(first, str) else first[0].stream) == stream:
                    waited.append(await meanwhile())
                return await call(first, *args, **more)

            setattr(slow, method, late)
            async with open_copier(servers.old, slow, **options) as copier:
                await copier.caught_up()
            assert waited

    return run


async def test_a_soft_deleted_stream_is_not_written_again(servers):
    """Such a stream accepts NO_STREAM, and after a scavenge and a restart the server has forgotten the event ids."""

    async def ids():
        return [event.id async for event in servers.new.read_all() if event.stream == "s"]

    await servers.old.append("s", [NewEvent("a"), NewEvent("b")])
    await servers.old.delete_stream("s", expected=ANY)
    await servers.copy()
    await servers.new.delete_stream("$copy-progress", expected=ANY)
    await scavenge(servers.new)
    before = await ids()
    servers.new_node.faults.restart()
    await servers.copy()
    assert await ids() == before


@pytest.mark.parametrize("renumber", [False, True])
@pytest.mark.parametrize("limit", [StreamMetadata(truncate_before=4), StreamMetadata(max_count=2)], ids=["tb", "count"])
async def test_two_copies_agree_if_the_source_was_scavenged_between_their_reads(servers, overtake, limit, renumber):
    async def scavenge_and_copy():
        await scavenge(servers.old)
        await servers.copy(renumber=renumber)

    await servers.old.append("s", events(*"abcdef"))
    await servers.old.set_metadata("s", limit)
    await overtake(scavenge_and_copy, "append_many", "s", renumber=renumber)
    await servers.old.append("s", NewEvent("g"))
    await servers.copy(renumber=renumber)
    assert (await servers.numbers("s"))[-2:] == ([(1, "f"), (2, "g")] if renumber else [(5, "f"), (6, "g")])
    assert await servers.differences() == []


@pytest.mark.parametrize(("renumber", "method"), [(False, "append"), (True, "append_many")])
async def test_a_gap_gives_way_to_the_events_that_another_copy_still_had(servers, overtake, renumber, method):
    early = events(*"abcdef")
    await servers.old.append("s", early)
    await servers.old.update_metadata("s", truncate_before=4)
    await scavenge(servers.old)

    async def append_early():
        await servers.new.append("s", early[:3] if not renumber else early, expected=-1)

    await overtake(append_early, method, "s" if renumber else "$$s", renumber=renumber)
    assert await shown(servers.new) == await shown(servers.old)
    assert await servers.differences() == []


async def test_a_slow_copy_does_not_revive_a_stream_that_another_has_filled_and_deleted(servers, overtake):
    async def scavenge_and_copy():
        await scavenge(servers.old)
        await servers.copy()

    await servers.old.append("before", events("a"))
    await servers.old.append("s", events(*"abc"))
    await servers.old.delete_stream("s", expected=ANY)
    await overtake(scavenge_and_copy, "append_many", "before")
    assert [number for stream, number, _ in await log(servers.new) if stream == "s"] == [0, 1, 2]
    assert await servers.differences() == []


async def test_a_stream_is_copied_whole_if_the_source_has_hard_deleted_it_further_on(servers):
    await servers.old.set_metadata("s", StreamMetadata(max_count=5))
    for stream in "sts":
        await servers.old.append(stream, NewEvent("a"))
    await servers.old.append("t", NewEvent("b"))
    await servers.old.delete_stream("s", expected=ANY, hard=True)
    await servers.copy()
    assert await servers.differences() == []


async def test_a_slow_copy_does_not_delete_a_stream_that_has_come_back(servers, overtake):
    async def recreate_and_copy():
        await servers.old.append("s", NewEvent("b"))
        await servers.copy()

    await servers.old.append("s", NewEvent("a"))
    await servers.old.delete_stream("s", expected=ANY)
    await overtake(recreate_and_copy, "append_many", "$$s")
    await trio.sleep(1)
    assert await servers.numbers("s") == [(1, "b")]


async def test_a_slow_copy_keeps_the_note_that_another_has_given_up_the_order(servers, overtake):
    async def append_and_copy():
        for stream in "stst":
            await servers.old.append(stream, events("a"))
        await servers.copy(keep_order=False)

    await servers.old.append("first", events("a"))
    await overtake(append_and_copy, "append_many", "first")
    assert await shown(servers.new) != await shown(servers.old)
    assert await servers.differences() == []


async def test_a_slow_copy_keeps_the_note_that_another_has_written_placeholders(servers, overtake):
    async def truncate_and_copy():
        await servers.old.append("t", events(*"abc"))
        await servers.old.update_metadata("t", truncate_before=2)
        await scavenge(servers.old)
        await servers.copy()

    await servers.old.append("s", events("a"))
    await overtake(truncate_and_copy, "append_many", "s")
    await servers.cut_over()
    assert servers.said("the target has hidden placeholders")


async def test_a_slow_copy_does_not_move_the_checkpoint_of_another_back(servers, overtake, monkeypatch):
    async def append_except_to_t(conn, stream, *args, append=Connection.append, **options):
        if stream == "t":
            await trio.sleep_forever()
        return await append(conn, stream, *args, **options)

    async def append_and_copy():
        await servers.old.append("t", events(*"ab"))
        await servers.copy()
        # So the slow copy never gets as far as the other.
        monkeypatch.setattr(Connection, "append", append_except_to_t)

    await servers.old.append("s", events("a"))
    await overtake(append_and_copy, "append_many", "s")
    monkeypatch.undo()
    assert (await servers.copy()).events == 0


async def test_events_that_are_copied_while_a_checkpoint_is_stored_get_the_next_one(servers, monkeypatch):
    append = servers.new.append

    async def append_late(stream, *args, **options):
        if stream == "$copy-progress":
            monkeypatch.undo()
            await servers.old.append("s", events("b"))
            await trio.sleep(1)
        return await append(stream, *args, **options)

    async with servers.open() as copier:
        monkeypatch.setattr(servers.new, "append", append_late)
        await servers.old.append("s", events("a"))
        await trio.sleep(5)
        await copier.caught_up()
        assert copier.status.events == 2
    assert (await servers.copy()).events == 0
