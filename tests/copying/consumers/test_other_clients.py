"""A cut-over moves the groups and the metadata that this library would not have written."""

import pytest
import trio

from tests.support.copying import consume, events, read, types
from tests.support.other_clients import connected, store_metadata, stored_metadata, unchecked
from trio_extreme import ALL, START, ConsumerStrategy, Filter, PersistentSettings, find_differences, open_copier

pytestmark = pytest.mark.usefixtures("autojump_clock")


def foreign(**members):
    return unchecked(PersistentSettings(start_from=START), **members)


async def cut_over(old, new, **options):
    """Return the notices of a cut-over that leaves no difference."""
    notices = []
    async with open_copier(old, new, on_notice=notices.append, **options) as copier:
        assert await copier.cut_over() == []
    assert await find_differences(old, new, **options) == []
    return "\n".join(notices)


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
async def test_a_group_keeps_its_checkpoint_and_each_change_is_named(version):
    async with connected(version) as old, connected(version) as new:
        await old.append("a", events(*"ABCD"))
        await old.create_persistent(
            "a", "g", foreign(checkpoint_min_count=10, checkpoint_max_count=1, max_retry_count=-1)
        )
        await old.create_persistent("a", "calm", foreign(checkpoint_after_time=300.0))
        await consume(old, "a", "g")
        await old.append("a", events("E"))
        said = await cut_over(old, new)
        assert "max_retry_count=0 instead of -1, checkpoint_min_count=1 instead of 10." in said
        assert "calm" not in said
        assert [event.type for event in await consume(new, "a", "g")] == ["D", "E"]


@pytest.mark.parametrize(("version", "times_out"), [("5.0", False), ("20.10", True), ("26.1", True)])
async def test_a_timeout_of_zero_keeps_its_meaning(conn, times_out):
    async with connected("26.1") as new:
        await conn.append("a", events("A"))
        await conn.create_persistent("a", "g", foreign(message_timeout=0.0, max_retry_count=0))
        await cut_over(conn, new)
        for side in (conn, new):
            async with side.subscribe_persistent("a", "g") as consumer:
                await anext(consumer)
                await trio.sleep(3 if times_out else 60)
                assert bool(await read(side, "$persistentsubscription-a::g-parked")) == times_out


async def test_a_group_keeps_a_filter_that_python_would_reject():
    filters = {"regex": Filter.by_stream(regex=r"^\p{Ll}"), "empty": unchecked(Filter.by_type("A"), prefixes=("A", ""))}
    async with connected("26.1") as old, connected("26.1") as new:
        for name, chosen in filters.items():
            await old.create_persistent(ALL, name, foreign(max_retry_count=-1), filter=chosen)
        assert "Filter.by_type('A') without its empty prefix" in await cut_over(old, new)
        await old.append("a", events("A"))
        await old.append("B", events("B"))
        await cut_over(old, new)
        for name in filters:
            assert [event.type for event in await consume(new, ALL, name)] == ["A"]
        await new.update_persistent(ALL, "regex", PersistentSettings(start_from=await new.head(), max_retry_count=0))
        (difference,) = await find_differences(old, new)
        assert difference.text == "group 'regex' would skip events on the target"


async def test_a_group_that_the_target_rejects_is_returned_and_the_others_are_placed():
    async with connected("26.1") as old, connected("5.0") as new:
        await old.append("a", events("A"))
        await old.create_persistent("a", "new", foreign(named_consumer_strategy=ConsumerStrategy.PINNED_BY_CORRELATION))
        await old.create_persistent("a", "usual", foreign())
        await old.append("$persistentsubscription-a::usual-checkpoint", events("NoNumber"))
        async with open_copier(old, new) as copier:
            assert [name for _, name, _ in await copier.cut_over()] == ["new"]
        assert len(await consume(new, "a", "usual")) == 1


@pytest.mark.parametrize("version", ["4.1.1", "26.1"])
@pytest.mark.parametrize("options", [{}, {"filter": Filter.by_type(*"ABCD")}], ids=["all", "filtered"])
async def test_a_stream_that_its_max_age_makes_unreadable_is_copied(version, options):
    async with connected(version) as old, connected(version) as new:
        await old.append("a", events(*"ABC"))
        await old.append("ab", events(*"DDDDD"))
        await store_metadata(old, "a", b'"$maxAge":120000000000', b'"$maxCount":2')
        await cut_over(old, new, **options)
        await old.append("a", events("D"))
        await cut_over(old, new, **options)
        await new.update_metadata("a", max_age=None)
        assert await types(new, "a") == "CD"


async def test_a_number_that_voids_metadata_on_old_servers_is_named():
    async with connected("26.1") as old, connected("5.0") as new:
        await old.append("a", events("A"))
        await store_metadata(old, "a", b'"most":1e999')
        assert "5.0 ignores" in await cut_over(old, new)
        assert await stored_metadata(new, "a") == b'{"most":1e999}'
