"""Files that release 0.1.0 wrote, as each server that a node could be, open with everything that is in them.

`released/` also has the two files that a killed process of that release left.
"""

import gzip
from pathlib import Path

import pytest
import trio

from trio_extreme import ANY, NewEvent, StreamDeleted, StreamNotFound, open_connection
from trio_extreme.embedded import open_node, run_inline

RELEASED = Path(__file__).with_name("released")


@pytest.mark.parametrize("name", ["3.9.4", "4.1.1", "5.0", "20.10", "22.10", "23.10", "killed"])
async def test_a_released_file_keeps_its_events_users_groups_and_projections(path, autojump_clock, name):
    for ending in ("", "-wal") if name == "killed" else ("",):
        path.with_suffix(f".db{ending}").write_bytes(gzip.decompress((RELEASED / f"{name}.db{ending}.gz").read_bytes()))
    version = "4.1.1" if name == "killed" else name
    async with (
        open_node(port=None, path=path, version=version, projections=True, run_sync=run_inline) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await check(conn)
        # A user who was added then can log in, and may write.
        jane = node.settings.replace(username="jane", password="secret")
        async with open_connection(jane, connect=node.connect) as other:
            written = await other.append("people-1", NewEvent("moved"), expected=4)
        assert written.last == 5
        await trio.sleep(1)
        links = [event.data async for event in conn.read_stream("$ce-people", resolve_links=False)]
        # Projections continue after the last link that they wrote then.
        assert [link for link in links if link.endswith(b"@people-1")] == [b"%d@people-1" % n for n in range(1, 6)]


async def check(conn):
    people = [(event.number, event.json()) async for event in conn.read_stream("people-1")]
    # Event 0 was scavenged.
    assert people == [(number, {"n": number}) for number in range(1, 5)]
    assert (await conn.get_metadata("people-1")).max_count == 4
    photo = await conn.read_event("people-2", 0)
    assert (photo.type, photo.data, photo.metadata) == ("photo", bytes(range(256)) * 40, b'{"$correlationId":"x"}')
    for stream, error in (("softly-1", StreamNotFound), ("hard-1", StreamDeleted)):
        with pytest.raises(error):
            await anext(conn.read_stream(stream))
    assert [event.json() async for event in conn.read_stream("money-1")] == [{"n": 1}, {"n": 2}]
    link = await conn.read_event("links", 0, resolve_links=True)
    assert link.json() == {"n": 1}
    assert (await conn.append("softly-1", NewEvent("born"), expected=ANY)).last == 1
    # Of the four events of the group, two were acked and one was parked.
    async with conn.subscribe_persistent("people-1", "mail") as subscription:
        event = await anext(subscription)
        assert event.json() == {"n": 4}
        await subscription.ack(event)
