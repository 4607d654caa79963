"""Where a cut-over starts groups that are stored with -1 and have no checkpoint, and how much it reads for that."""

import pytest
import trio

from tests.copying.conftest import Clock, Servers
from tests.support.copying import EAGER, consume, events
from tests.support.other_clients import create_as_other_clients
from trio_extreme import ALL, END, START, CopyStopped, Filter, NewEvent, PersistentSettings, open_connection
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.slow

WITHOUT_X = {"filter": Filter.by_type(regex="[^x]")}
LOG_BYTES = 2_000_000


@pytest.fixture
async def grpc_servers(autojump_clock):
    async with (
        open_node(version="23.10", port=None) as old_node,
        open_node(version="26.1", port=None) as new_node,
        open_connection(old_node.connection_string, connect=old_node.connect) as old,
        open_connection(new_node.connection_string, connect=new_node.connect) as new,
    ):
        yield Servers(old, new, old_node, new_node, Clock())


async def delivered(conn, stream="s", group="g"):
    return "".join(event.type for event in await consume(conn, stream, group) if len(event.type) == 1)


async def fill_log(conn):
    await conn.append("ballast", [NewEvent("small") for _ in range(100)])
    for _ in range(20):
        await conn.append("ballast", NewEvent("large", bytes(LOG_BYTES // 20)))
    await conn.append("ballast", [NewEvent("small") for _ in range(100)])


async def count_passes(servers, step):
    before = servers.old.statistics().bytes_received
    assert await step() == []
    return round((servers.old.statistics().bytes_received - before) / LOG_BYTES)


@pytest.mark.parametrize("streams", [5, pytest.param(50, marks=pytest.mark.long)])
async def test_all_groups_share_one_pass(servers, streams):
    for number in range(2 * streams):
        await create_as_other_clients(servers.old, f"s{number % streams}", f"g{number}")
        await servers.old.append(f"s{number % streams}", events("ab"[number // streams]))
    await fill_log(servers.old)
    await servers.copy()
    # The lists of a hundred groups are as large as the events.
    one_pass = await count_passes(servers, lambda: read_log(servers.old))
    for _ in range(2):
        assert await count_passes(servers, servers.cut_over) <= one_pass
    # The check also reads the names of the streams, their events, and the order of the log.
    assert await count_passes(servers, servers.differences) <= 5 * one_pass
    assert await delivered(servers.new, "s0", "g0") == "ab"
    assert await delivered(servers.new, "s0", f"g{streams}") == "b"


async def read_log(conn):
    async for _ in conn.read_all():
        pass
    return []


async def test_a_group_on_an_empty_stream_needs_no_pass(servers):
    await create_as_other_clients(servers.old, "s", "g")
    await fill_log(servers.old)
    await servers.cut_over()
    assert await count_passes(servers, servers.cut_over) == 0


@pytest.mark.parametrize("start", [END, START])
async def test_groups_on_the_log_share_one_pass_in_the_final_cut_over(grpc_servers, start):
    servers = grpc_servers
    for kind in "abc":
        await servers.old.append("s", events(kind))
        await create_as_other_clients(servers.old, ALL, kind, PersistentSettings(start_from=start))
    await fill_log(servers.old)
    await servers.cut_over()
    assert await count_passes(servers, servers.cut_over) <= 1
    assert await delivered(servers.new, ALL, "a") == ("bc" if start is END else "abc")


async def test_a_group_on_the_log_that_was_created_again_gets_its_new_start(grpc_servers):
    servers = grpc_servers
    await create_as_other_clients(servers.old, ALL, "g")
    await servers.old.append("s", events("a"))
    await servers.cut_over()
    await servers.old.delete_persistent(ALL, "g")
    await create_as_other_clients(servers.old, ALL, "g")
    await servers.old.append("s", events("b"))
    await servers.cut_over()
    assert await delivered(servers.new, ALL) == "b"


@pytest.mark.parametrize(("options", "start"), [({}, 3), (WITHOUT_X, 2), (WITHOUT_X, 3), (WITHOUT_X, 9)])
async def test_a_later_start_on_the_target_fails_the_cut_over_until_the_group_is_deleted(servers, options, start):
    await servers.old.append("s", events(*"ax"))
    await create_as_other_clients(servers.old, "s", "g")
    await servers.old.append("s", events(*"bcd"))
    await servers.copy(**options)
    await servers.new.create_persistent("s", "g", PersistentSettings(start_from=start))
    with pytest.raises(CopyStopped, match=rf"starts at {start} on the target.*delete the group on the target"):
        await servers.cut_over(**options)
    await servers.new.delete_persistent("s", "g")
    await servers.cut_over(**options)
    assert await delivered(servers.new) == "bcd"


@pytest.mark.parametrize("stream", ["s", ALL])
@pytest.mark.parametrize("has_checkpoint", [False, True])
async def test_a_repeated_cut_over_fails_instead_of_moving_a_raised_start_back(grpc_servers, stream, has_checkpoint):
    servers = grpc_servers
    await servers.old.create_persistent(stream, "g")
    if has_checkpoint:
        await servers.old.append("s", events(*"x" * 12))
        await consume(servers.old, stream, "g")
        await trio.sleep(5)
    await servers.old.append("s", events(*"abc"))
    await servers.cut_over()
    last = [event async for event in servers.new.read_all() if event.stream == "s"][-1]
    raised = PersistentSettings(start_from=last.position if stream == ALL else last.number)
    await servers.new.update_persistent(stream, "g", raised)
    with pytest.raises(CopyStopped, match="delete the group on the target"):
        await servers.cut_over()
    assert await delivered(servers.new, stream) == "c"


async def test_every_late_start_is_named_and_other_groups_are_placed(servers):
    await servers.old.append("s", events("a"))
    for name in ("late1", "g", "late2"):
        await create_as_other_clients(servers.old, "s", name)
    await servers.old.append("s", events(*"bcd"))
    await servers.copy()
    for name in ("late1", "late2"):
        await servers.new.create_persistent("s", name, PersistentSettings(start_from=3))
    with pytest.raises(CopyStopped, match="late2"):
        await servers.cut_over()
    assert servers.said("late1")
    assert await delivered(servers.new) == "bcd"


async def test_a_later_start_that_skips_only_truncated_events_stays(servers):
    await servers.old.append("s", events("a"))
    await create_as_other_clients(servers.old, "s", "g")
    await servers.old.append("s", events(*"bcd"))
    await servers.old.update_metadata("s", truncate_before=3)
    await servers.copy()
    await servers.new.create_persistent("s", "g", PersistentSettings(start_from=3))
    await servers.cut_over()
    assert await delivered(servers.new) == "d"


async def test_a_group_whose_consumers_have_moved_is_not_reported(servers):
    await create_as_other_clients(servers.old, "s", "g", EAGER)
    await servers.old.append("s", events(*"abc"))
    await servers.cut_over()
    assert await delivered(servers.new) == "abc"
    await servers.cut_over()
    assert servers.notices == []
