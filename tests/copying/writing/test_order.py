"""The target's log has the order of the source's."""

from dataclasses import replace

import pytest
import trio

from tests.support.copying import events, log, shown
from trio_extreme import ANY, Acl, Connection, CopyStopped, DefaultAcl, open_admin, open_connection
from trio_extreme.embedded import open_node


async def interleave(conn, count):
    for number in range(count):
        await conn.append(f"order-{number}", events("placed"))
        await conn.append(f"wallet-{number % 3}", events(*["paid"] * (40 if number == 5 else 1)))
        await conn.append(f"order-{number}", events("shipped"))


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "5.0"])
async def test_the_log_keeps_its_order_on_a_server_that_reorders_streams(servers):
    await interleave(servers.old, 20)
    await servers.copy()
    assert await shown(servers.new) == await shown(servers.old)
    assert servers.said("they go one at a time")


@pytest.mark.slow
@pytest.mark.parametrize("version", ["20.10", pytest.param("26.1", marks=pytest.mark.long)])
async def test_the_log_keeps_its_order_without_a_wait_for_each_append(servers):
    await interleave(servers.old, 60)
    servers.new_node.faults.delay(1)
    began = trio.current_time()
    await servers.copy()
    assert trio.current_time() - began < 60
    servers.new_node.faults.clear()
    assert await shown(servers.new) == await shown(servers.old)


async def test_deletes_keep_their_place_in_the_log(servers):
    for stream, hard in (("soft", False), ("hard", True)):
        await servers.old.append(stream, events("a"))
        await servers.old.delete_stream(stream, expected=ANY, hard=hard)
        await servers.old.append("after", events("a"))
    await servers.copy()
    found = [stream for stream, _, _ in await log(servers.new) if "$copy" not in stream]
    assert found == ["soft", "$$soft", "after", "hard", "hard", "after"]


async def test_the_order_survives_lost_connections(servers):
    await interleave(servers.old, 30)
    servers.new_node.faults.delay(0.1)
    async with servers.open() as copier, trio.open_nursery() as nursery:
        nursery.start_soon(copier.caught_up)
        async with servers.new.subscribe("wallet-0") as arriving:
            await anext(arriving)
        servers.new_node.faults.kill_connections()
    assert await shown(servers.new) == await shown(servers.old)


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_a_user_whose_appends_may_change_places_gets_one_at_a_time(servers):
    await interleave(servers.old, 4)
    async with open_node(port=None, version="23.10") as node:
        async with open_admin(node.settings, connect=node.connect) as web:
            await web.create_user("jane", "sesame")
        async with open_connection(node.settings, connect=node.connect) as admin:
            rights = Acl(read="jane", write="jane", read_metadata="jane", write_metadata="jane")
            await admin.set_default_acl(DefaultAcl(system_streams=rights))
        async with open_connection(
            node.settings.replace(username="jane", password="sesame"), connect=node.connect
        ) as new:
            await replace(servers, new=new).copy()
            assert await shown(new) == await shown(servers.old)
    assert servers.said("so they go one at a time")


async def test_a_copy_without_order_keeps_that_of_each_stream(servers):
    await interleave(servers.old, 10)
    await servers.copy(keep_order=False)
    ours, theirs = await shown(servers.old), await shown(servers.new)
    assert ours != theirs
    assert sorted(ours) == sorted(theirs)
    assert await servers.differences() == []


async def test_a_target_that_changes_the_order_stops_the_copy(servers, monkeypatch):
    async def swap(conn, appends, append_many=Connection.append_many):
        return (await append_many(conn, appends[::-1]))[::-1]

    for stream in "st":
        await servers.old.append(stream, events("a"))
    monkeypatch.setattr(Connection, "append_many", swap)
    with pytest.raises(CopyStopped, match=r"stored event 0 of stream 't' before event 0 of stream 's'.*--unordered"):
        await servers.copy()
    assert [str(one) for one in await servers.differences()] == [
        "stream 't': event 0 comes before event 0 of stream 's' in the target's log"
    ]
    await servers.copy(keep_order=False)
    assert await servers.differences() == []
