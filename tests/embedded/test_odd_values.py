"""The node treats the values that only other clients store as real servers do."""

import pytest

from tests.support.copying import consume, events, types
from tests.support.other_clients import store_metadata, unchecked
from trio_extreme import START, Filter, PersistentSettings, TrioExtremeError, open_admin


@pytest.mark.parametrize("version", ["5.0", "26.1"])
async def test_a_negative_maximum_admits_no_consumer(conn):
    await conn.create_persistent("a", "g", unchecked(PersistentSettings(), subscriber_max_count=-1))
    with pytest.raises(TrioExtremeError, match="consumers"):
        await consume(conn, "a", "g")


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_a_filter_can_have_unicode_categories(conn):
    await conn.append("a", events(*"aéÉ1", r"\p{L}"))
    wanted = {r"\p{Ll}": "aé", r"\P{L}": "1", r"[\p{Lu}\d]": "É1", r"[^\P{L}a]": "éÉ", r"\\p{L}": r"\p{L}"}
    for regex, expected in wanted.items():
        reader = conn.read_all(filter=Filter.by_type(regex=f"^{regex}$"))
        assert "".join([event.type async for event in reader]) == expected
    with pytest.raises(TrioExtremeError):
        await anext(conn.read_all(filter=Filter.by_type(regex=r"\p{Xy}")))


@pytest.mark.parametrize(("version", "again"), [("23.10", [1, 2, 3]), ("26.2", [3])])
async def test_a_lower_stop_parks_events_again_only_on_older_servers(node, conn, again):
    await conn.append("a", events(*"ABCD"))
    await conn.create_persistent("a", "g", PersistentSettings(start_from=START))
    await consume(conn, "a", "g", park=lambda _: True)
    async with open_admin(node.settings, connect=node.connect) as admin:
        for stop_at, numbers in [(3, [0, 1, 2]), (1, []), (None, again)]:
            await admin.replay_parked("a", "g", stop_at=stop_at)
            assert [event.number for event in await consume(conn, "a", "g")] == numbers


@pytest.mark.parametrize("version", ["5.0", "26.1"])
async def test_an_age_beyond_the_calendar_fails_reads(conn):
    await conn.append("a", events("A"))
    await store_metadata(conn, "a", b'"$maxAge":120000000000')
    with pytest.raises(TrioExtremeError, match="un-representable"):
        await types(conn, "a")


@pytest.mark.parametrize(("version", "shown"), [("5.0", "AB"), ("23.10", "B")])
async def test_only_an_overflow_voids_metadata_on_old_servers(conn, shown):
    await conn.append("a", events(*"AB"))
    for value, wanted in [(b"1e999", shown), (b'"1e999"', "B"), (b"Infinity", "B")]:
        await store_metadata(conn, "a", b'"$maxCount":1', b'"x":' + value)
        assert await types(conn, "a") == wanted
