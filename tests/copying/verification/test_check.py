"""`find_differences` reports what would break an application, and nothing else."""

from datetime import timedelta

import pytest

from tests.support.copying import EAGER, consume, events, read, scavenge
from trio_extreme import Acl, NewEvent, PersistentSettings


async def texts(servers, **options):
    return [one.text for one in await servers.differences(**options)]


async def test_other_numbers(servers):
    written = events(*"abcd")
    for conn, kept in ((servers.old, written), (servers.new, written[2:])):
        await conn.update_metadata("s", max_count=2)
        await conn.append("s", kept)
    assert await texts(servers) == ["event 3 is event 1 on the target"]


async def test_an_event_that_is_marked_as_json_on_one_side_only(servers):
    event = NewEvent.json("a", {})
    await servers.old.append("s", event)
    await servers.new.append("s", NewEvent("a", event.data, id=event.id))
    assert await texts(servers) == ["event 0 has another content on the target"]


async def test_events_in_front(servers):
    written = events(*"abcd")
    await servers.old.append("s", written)
    await servers.old.update_metadata("s", truncate_before=2)
    await servers.new.append("s", [*events(*"xy"), *written[2:]])
    assert await texts(servers) == ["event 1 of the target is not on the source"]


async def test_another_end_of_a_stream_without_readable_events(servers):
    for conn, kinds in ((servers.old, "ab"), (servers.new, "")):
        await conn.append("s", events(*kinds))
        await conn.update_metadata("s", truncate_before=2)
    assert await texts(servers) == ["its next event is 2 on the source and 0 on the target"]


async def test_uncovered_placeholders(servers):
    await servers.old.append("s", events(*"abc"))
    await servers.old.update_metadata("s", truncate_before=2)
    await scavenge(servers.old)
    await servers.copy()
    await servers.new.update_metadata("s", truncate_before=None)
    assert await texts(servers) == ["placeholder 0 can be read on the target"]


async def test_expired_events_that_are_back(servers):
    servers.old_clock.days_ago = 60
    written = events("a")
    for conn in (servers.old, servers.new):
        await conn.update_metadata("s", max_age=timedelta(days=30))
        await conn.append("s", written)
    servers.old_clock.days_ago = 0
    assert await texts(servers) == ["event 0 of the target has expired on the source"]


async def test_an_event_is_not_taken_for_an_expired_one_with_its_id(servers):
    (event,) = events("a")
    await servers.old.update_metadata("s", max_age=timedelta(days=30))
    for number, days_ago in enumerate((60, 29)):
        servers.old_clock.days_ago = days_ago
        await servers.old.append("s", event, expected=number - 1)
    servers.old_clock.days_ago = 0
    await servers.copy()
    # The second one expires on the source after it was copied.
    servers.old_clock.days_ago = -2
    assert await texts(servers) == []


@pytest.mark.parametrize(
    "damage",
    [NewEvent("$metadata", b'{"$acl":{"$r":"hr"}}'), NewEvent.json("$metadata", {"$acl": {"$r": "hr"}, "$tb": 9})],
    ids=["not marked as JSON", "hides future events"],
)
async def test_metadata_with_another_effect(servers, damage):
    await servers.old.update_metadata("s", acl=Acl(read="hr"))
    await servers.copy()
    await servers.new.append("$$s", damage)
    assert await texts(servers) == ["its metadata differs"]


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        (None, "is not on the target"),
        (EAGER.replace(start_from=1, max_retry_count=3), "has other settings on the target"),
        (EAGER.replace(start_from=0), "would repeat events on the target"),
        (EAGER, "would skip events on the target"),
    ],
)
async def test_groups(servers, settings, text):
    await servers.old.create_persistent("s", "g", EAGER)
    await servers.old.append("s", events(*"abcd"))
    await consume(servers.old, "s", "g", count=2)
    await servers.cut_over()
    assert await texts(servers) == []
    await servers.new.delete_persistent("s", "g")
    if isinstance(settings, PersistentSettings):
        await servers.new.create_persistent("s", "g", settings)
    assert await texts(servers) == [f"group 'g' {text}"]


@pytest.mark.parametrize("renumber", [False, True])
async def test_links_that_are_dead_on_both_sides_are_alike(servers, renumber):
    await servers.old.append("s", events(*"abcd"))
    await servers.old.append("links", NewEvent("$>", b"1@s"))
    await servers.old.update_metadata("s", truncate_before=2)
    await scavenge(servers.old)
    await servers.copy(renumber=renumber)
    await servers.copy(back=True)
    assert not (await read(servers.new, "links"))[0].resolved
    assert await texts(servers) == await texts(servers, back=True) == []
