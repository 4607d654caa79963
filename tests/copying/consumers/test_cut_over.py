"""Groups and listeners continue on the target where they were on the source."""

from dataclasses import replace

import pytest
import trio

from tests.support.checkpoint_texts import without_id
from tests.support.copying import EAGER, consume, events, read, scavenge
from tests.support.other_clients import create_as_other_clients
from trio_extreme import (
    ALL,
    ANY,
    START,
    CheckpointError,
    FileCheckpoints,
    Filter,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    NewEvent,
    PersistentSettings,
    Position,
    SqliteCheckpoints,
    open_admin,
    open_connection,
)
from trio_extreme.copying import move_checkpoints, translate_checkpoint
from trio_extreme.embedded import open_node

pytestmark = pytest.mark.node_options(projections=True)

PARKED = "$persistentsubscription-$ce-order::g-parked"


async def place(conn, kinds):
    """Append an order event for each letter, to three streams in turn."""
    for kind in kinds:
        await conn.append(f"order-{ord(kind) % 3}", NewEvent(kind))
    await trio.sleep(1)


async def lose_orders(conn):
    """Make the source's category longer than the target's will be."""
    await conn.append("order-gone", events(*"xxx"))
    await trio.sleep(1)
    await conn.delete_stream("order-gone", expected=ANY, hard=True)
    await scavenge(conn)


def letters(delivered):
    return "".join(event.type for event in delivered if len(event.type) == 1)


async def listen(conn, stream, checkpoints, **options):
    got = []

    async def handle(event, *_):
        got.append(event)

    with trio.move_on_after(5):
        await Listener(conn, stream, handle, checkpoints=checkpoints, **options).run()
    return letters(got)


# --- groups


@pytest.mark.parametrize("stream", ["order-1", "$ce-order"])
async def test_a_group_without_a_checkpoint_keeps_its_waiting_events(servers, stream):
    await place(servers.old, "a")
    await servers.old.create_persistent(stream, "g", EAGER.replace(resolve_link_tos=True))
    await place(servers.old, "d")
    await servers.old.create_persistent("later", "g")
    await place(servers.old, "g")
    assert await servers.cut_over() == []
    assert await servers.differences() == []
    assert letters(await consume(servers.new, stream, "g")) == "dg"


@pytest.mark.slow
@pytest.mark.parametrize("stream", ["order-1", "$ce-order"])
async def test_a_group_continues_there_and_back(servers, stream):
    await lose_orders(servers.old)
    await servers.old.create_persistent(stream, "g", EAGER.replace(resolve_link_tos=True))
    await place(servers.old, "ad")
    await servers.cut_over()
    await place(servers.old, "gj")
    await consume(servers.old, stream, "g", count=3)
    await servers.cut_over()
    await place(servers.new, "mps")
    assert letters(await consume(servers.new, stream, "g", count=4)) == "gjmp"
    # A group that is further on the target stays there.
    await servers.cut_over()
    await servers.cut_over(back=True)
    assert await servers.differences(back=True) == []
    assert letters(await consume(servers.old, stream, "g")) == "ps"


@pytest.mark.slow
@pytest.mark.parametrize("resolves", [False, True])
async def test_parked_events_of_a_category_lead_to_the_same_events(servers, resolves):
    async def parked(conn):
        return [event.data for event in await read(conn, PARKED)], await parked_ids(conn)

    async def parked_ids(conn):
        return [event.id for event in await read(conn, PARKED, resolve_links=False)]

    await lose_orders(servers.old)
    await servers.old.create_persistent("$ce-order", "g", EAGER.replace(resolve_link_tos=resolves))
    for number in range(6):
        await servers.old.append(f"order-{number}", NewEvent("a", b"%d" % number))
    await consume(servers.old, "$ce-order", "g", park=lambda event: event.checkpoint % 2)
    for _ in range(2):
        await servers.cut_over()
    assert len(await parked_ids(servers.new)) == 3
    assert await parked(servers.new) == await parked(servers.old)
    assert await servers.differences() == []
    node = servers.new_node
    async with open_admin(node.settings, connect=node.connect) as admin:
        await admin.replay_parked("$ce-order", "g")
    await consume(servers.new, "$ce-order", "g")
    await servers.cut_over()
    assert await parked_ids(servers.new) == []
    await servers.cut_over(back=True)
    assert await parked_ids(servers.old) == []


@pytest.mark.slow
async def test_the_next_cut_over_brings_the_events_that_were_parked_since(servers):
    await servers.old.create_persistent("$ce-order", "g", EAGER.replace(resolve_link_tos=True))
    for kind, parked in (("a", "a"), ("b", "ab")):
        await place(servers.old, kind)
        await consume(servers.old, "$ce-order", "g", park=lambda _: True)
        await servers.cut_over()
        assert letters(await read(servers.new, PARKED)) == parked


async def test_a_group_that_is_further_on_the_target_does_not_get_the_parked_events_of_the_source(servers):
    await servers.old.create_persistent("$ce-order", "g", EAGER.replace(resolve_link_tos=True))
    await place(servers.old, "abc")
    await servers.cut_over()
    assert letters(await consume(servers.new, "$ce-order", "g")) == "abc"
    await consume(servers.old, "$ce-order", "g", count=1, park=lambda _: True)
    await servers.cut_over()
    assert letters(await read(servers.old, PARKED)) == "a"
    assert await read(servers.new, PARKED) == []


@pytest.mark.parametrize("projections", [False])
@pytest.mark.slow
async def test_more_parked_events_than_fit_into_an_append_are_copied(servers):
    """Projections would take long for these links, so the test writes the category itself."""
    # If a copy tried for ever, the clock would not move without this.
    servers.new_node.faults.delay(0.01)
    await servers.old.append("s", events("a"))
    parked = [NewEvent("$>", b"0@s") for _ in range(501)]
    for conn in (servers.old, servers.new):
        await conn.append("$ce-order", NewEvent("$>", b"0@s"))
    await servers.old.create_persistent("$ce-order", "g", EAGER)
    await servers.old.append(PARKED, parked)
    with trio.fail_after(3):
        assert await servers.cut_over() == []
    assert [link.id for link in await read(servers.new, PARKED, resolve_links=False)] == [link.id for link in parked]


async def test_the_next_cut_over_brings_the_changed_settings_of_a_group(servers):
    await servers.old.create_persistent("s", "g", EAGER.replace(start_from=0))
    await servers.cut_over()
    await servers.old.update_persistent("s", "g", EAGER.replace(start_from=0, max_retry_count=3))
    await servers.cut_over()
    assert await servers.differences() == []


async def test_a_group_without_timed_checkpoints_is_the_same_after_a_tool_wrote_back_what_it_was_shown(servers):
    settings = EAGER.replace(start_from=0, checkpoint_after_time=0)
    await servers.old.create_persistent("s", "g", settings)
    await servers.cut_over()
    with pytest.warns(UserWarning, match="seconds"):
        as_shown = settings.replace(checkpoint_after_time=(2**31 - 1) / 1000)
    await servers.new.update_persistent("s", "g", as_shown)
    await servers.cut_over()
    assert await servers.differences() == []


async def test_a_group_that_goes_on_during_the_cut_over_skips_nothing_in_a_renumbered_stream(servers, monkeypatch):
    async def record_gaps_late(stream, *args, append=servers.new.append, **options):
        await trio.sleep(30 if stream == "$copy-renumbered" else 0)
        return await append(stream, *args, **options)

    monkeypatch.setattr(servers.new, "append", record_gaps_late)
    await servers.old.create_persistent("s", "g", EAGER)
    await servers.old.append("s", events("a"))
    async with servers.open(filter=Filter.by_type(regex="[^x]")) as copier:
        async with trio.open_nursery() as nursery:
            servers.new_node.faults.pause(2)
            nursery.start_soon(copier.copy_groups)
            await trio.sleep(0.1)
            await servers.old.append("s", events(*"xxxbc"))
            await consume(servers.old, "s", "g", count=5)
        await copier.caught_up()
    assert letters(await consume(servers.new, "s", "g")).endswith("c")


async def test_a_group_waits_for_its_projection(servers):
    node = servers.new_node
    await servers.old.create_persistent("$ce-order", "g", settings := EAGER.replace(resolve_link_tos=True))
    await place(servers.old, "abc")
    await consume(servers.old, "$ce-order", "g", count=2)
    async with open_admin(node.settings, connect=node.connect) as admin:
        await admin.disable_projection("$by_category")
        assert await servers.cut_over() == [("$ce-order", "g", settings.replace(start_from=0))]
        assert servers.said("group 'g' of '$ce-order' and its parked events are not placed")
        await admin.enable_projection("$by_category")
    assert await servers.cut_over() == []
    assert letters(await consume(servers.new, "$ce-order", "g")) == "bc"


async def test_a_group_repeats_and_loses_nothing_after_a_copy_without_order(servers):
    await servers.old.create_persistent("$ce-order", "g", EAGER.replace(resolve_link_tos=True))
    await place(servers.old, "abcdefghi")
    await consume(servers.old, "$ce-order", "g", count=4)
    await servers.cut_over(keep_order=False)
    assert set(letters(await consume(servers.new, "$ce-order", "g"))) >= set("efghi")


@pytest.fixture
def source_version():
    return "23.10"


@pytest.fixture
async def grpc_source(servers, source_version):
    async with (
        open_node(version=source_version, port=None) as node,
        open_connection(node.connection_string, connect=node.connect) as conn,
    ):
        yield replace(servers, old=conn, old_node=node)


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_filtered_group_loses_the_events_before_its_checkpoint_with_a_notice(grpc_source):
    servers, settings = grpc_source, PersistentSettings(start_from=START)
    await servers.old.create_persistent(ALL, "filtered", settings, filter=Filter.by_stream("order-"))
    await servers.old.create_persistent(ALL, "safe", settings)
    await place(servers.old, "ab")
    await servers.old.append("unwanted", events(*["Other"] * 10))
    await trio.sleep(3)
    await place(servers.old, "c")
    assert await servers.cut_over() == []
    assert [notice.partition(" has a filter")[0] for notice in servers.notices] == ["group 'filtered' of '$all'"]
    assert letters(await consume(servers.new, ALL, "filtered")) == "c"
    assert letters(await consume(servers.new, ALL, "safe")) == "abc"


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_filtered_group_whose_checkpoint_has_moved_on_the_target_is_reported(grpc_source):
    servers = grpc_source
    await servers.old.create_persistent(ALL, "g", EAGER.replace(start_from=START), filter=Filter.by_stream("order-"))
    await place(servers.old, "a")
    await servers.cut_over()
    await place(servers.old, "bc")
    await consume(servers.old, ALL, "g")
    await servers.cut_over()
    await servers.new.append("unwanted", events(*["Other"] * 10))
    await trio.sleep(3)
    servers.notices.clear()
    await servers.cut_over()
    assert sum("'g' of '$all' is not updated" in notice for notice in servers.notices) == 1

    await servers.new.delete_persistent(ALL, "g")
    servers.notices.clear()
    await servers.cut_over()
    assert not any("is not updated" in notice for notice in servers.notices)
    assert letters(await consume(servers.new, ALL, "g")) in ("", "c")


# As this version, the node moves no checkpoint past events that wait.
@pytest.mark.parametrize(("source_version", "version"), [("22.10", "22.10")])
@pytest.mark.slow
async def test_a_group_on_the_log_continues_there_and_back(grpc_source):
    servers = grpc_source
    await place(servers.old, "a")
    for group in ("g", "idle"):
        await create_as_other_clients(servers.old, ALL, group, EAGER, filter=Filter.by_stream("order-", "other-"))
    await place(servers.old, "bcde")
    await consume(servers.old, ALL, "g", count=2, park=lambda event: event.type == "b")
    assert await servers.cut_over() == []
    assert await servers.differences() == []
    assert letters(await read(servers.new, "$persistentsubscription-$all::g-parked")) == "b"
    await servers.new.append("unwanted", events("x"))
    assert letters(await consume(servers.new, ALL, "idle")) == "bcde"
    assert letters(await consume(servers.new, ALL, "g", count=2)) == "cd"
    assert [one.text for one in await servers.differences(filter=Filter.by_stream("order-"))] == [
        "group 'g' would skip events on the target"
    ]
    await servers.cut_over(back=True)
    assert letters(await consume(servers.old, ALL, "g")) == "de"


@pytest.mark.parametrize("version", ["4.1.1"])
async def test_a_group_on_the_log_is_named_if_the_target_speaks_tcp(grpc_source):
    await create_as_other_clients(grpc_source.old, ALL, "g", EAGER)
    assert await grpc_source.cut_over() == [(ALL, "g", EAGER)]
    assert grpc_source.said("group 'g' of '$all' and its parked events are not placed")


# --- listeners


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"renumber": True}, pytest.param({"filter": Filter.by_type(regex="[^c]")}, marks=pytest.mark.long)],
    ids=str,
)
@pytest.mark.parametrize("stream", [ALL, "$ce-order"])
async def test_a_listener_continues_there_and_back(servers, stream, options):
    old, new, store = servers.old, servers.new, MemoryCheckpoints()
    await lose_orders(old)
    await old.append("order-2", events(*"xxx"))
    await old.update_metadata("order-2", truncate_before=3)
    await scavenge(old)
    await place(old, "abc")
    await listen(old, stream, store)
    await place(old, "de")
    await servers.cut_over(**options)
    await move_checkpoints(old, new, store, [stream])
    await place(new, "f")
    assert await listen(new, stream, store) == "def"
    await place(new, "gh")
    await servers.cut_over(back=True, **options)
    await move_checkpoints(new, old, store, [stream])
    assert await listen(old, stream, store) == "gh"


@pytest.mark.parametrize("kind", [FileCheckpoints, SqliteCheckpoints])
async def test_a_stored_checkpoint_is_translated_once(servers, tmp_path, kind):
    store = kind(tmp_path / "store")
    await lose_orders(servers.old)
    await place(servers.old, "abcdefg")
    await listen(servers.old, "$ce-order", store)
    await listen(servers.old, ALL, store, filter=Filter.by_stream("order-"), start=START)
    await servers.cut_over()
    first = await move_checkpoints(servers.old, servers.new, store, ["$ce-order", ALL])
    assert first == await move_checkpoints(servers.old, servers.new, store, ["$ce-order", ALL])
    await place(servers.new, "h")
    assert await listen(servers.new, "$ce-order", store) == "h"
    assert await listen(servers.new, ALL, store, filter=Filter.by_stream("order-")) == "h"
    await move_checkpoints(servers.old, servers.new, store, ["$ce-order"])
    assert await listen(servers.new, "$ce-order", store) == ""


async def test_a_moved_listener_is_not_rewound_when_it_reaches_the_number_of_its_old_checkpoint(servers):
    old, new, store = servers.old, servers.new, MemoryCheckpoints()
    await lose_orders(old)
    await place(old, "ab")
    await listen(old, "$ce-order", store)
    on_source = await store.load("$ce-order")
    await servers.cut_over()
    await move_checkpoints(old, new, store, ["$ce-order"])
    await place(new, "cde")
    assert await listen(new, "$ce-order", store) == "cde"
    assert without_id(await store.load("$ce-order")) == without_id(on_source)
    await move_checkpoints(old, new, store, ["$ce-order"])
    assert await listen(new, "$ce-order", store) == ""


async def test_a_listener_that_went_on_after_an_interrupted_move_is_not_rewound(servers):
    class Interrupted(MemoryCheckpoints):
        async def store(self, name, text):
            if '"done"' in text:
                raise OSError("the disk is full")
            await super().store(name, text)

    old, new, store = servers.old, servers.new, Interrupted()
    await place(old, "a")
    await listen(old, "$ce-order", store)
    await servers.cut_over()
    with pytest.raises(OSError, match="the disk is full"):
        await move_checkpoints(old, new, store, ["$ce-order"])
    await place(new, "b")
    assert await listen(new, "$ce-order", store) == "b"
    await move_checkpoints(old, new, store, ["$ce-order"])
    assert await listen(new, "$ce-order", store) == ""


async def test_a_checkpoint_among_left_out_events_skips_none_of_the_others(servers):
    await servers.old.append("s", events(*"axxxbc"))
    await servers.cut_over(filter=Filter.by_type(regex="[^x]"))
    assert [await translate_checkpoint(servers.old, servers.new, "s", n) for n in range(6)] == [0, 0, 0, 0, 1, 2]


async def test_a_checkpoint_is_translated_up_to_the_end_of_the_latest_of_several_copies(servers):
    await place(servers.old, "a")
    await servers.copy(filter=Filter.by_stream("order-1"))
    await place(servers.old, "b")
    await servers.cut_over(merge=True)
    assert await translate_checkpoint(servers.old, servers.new, "$ce-order", 1) == 1


async def test_checkpoints_before_the_first_event_and_at_the_head(servers):
    translate = lambda *args: translate_checkpoint(servers.old, servers.new, *args)  # noqa: E731
    start = await servers.old.head()
    await place(servers.old, "a")
    head = await servers.old.head()
    await place(servers.old, "b")
    await servers.cut_over()
    assert await translate("$ce-order", -1) == -1
    assert await translate("order-1", 0) == 0
    for checkpoint, rest in ((start, "ab"), (head, "b"), (await servers.old.head(), "")):
        after = await translate(ALL, checkpoint)
        assert letters([event async for event in servers.new.read_all() if event.position > after]) == rest


async def test_an_event_that_is_linked_twice_is_told_apart(servers):
    await place(servers.old, "a")
    await servers.old.append("order-index", NewEvent("$>", b"0@order-1"))
    await servers.cut_over()
    assert [await translate_checkpoint(servers.old, servers.new, "$ce-order", n) for n in (0, 1)] == [0, 1]


async def test_after_a_copy_without_order_only_a_finished_listener_can_continue(servers):
    await place(servers.old, "abcdefghi")
    await servers.cut_over(keep_order=False)
    assert await translate_checkpoint(servers.old, servers.new, "$ce-order", 8) == 8
    with pytest.raises(CheckpointError, match=r"handled and unhandled events of .\$ce-order. mixed"):
        await translate_checkpoint(servers.old, servers.new, "$ce-order", 4)


async def test_what_cannot_be_translated_is_refused(servers):
    old, new = servers.old, servers.new
    await place(old, "a")
    with pytest.raises(CheckpointError, match="no record of a copy from this source"):
        await translate_checkpoint(old, new, "$ce-order", 0)
    await servers.cut_over()
    await place(old, "b")
    for stream, checkpoint, words in (
        ("$ce-order", 1, "not known to be copied; copy the rest first"),
        (ALL, await old.head(), "not known to be copied; copy the rest first"),
        ("$ce-order", 2, "has no event 2"),
        ("$category-order", 0, "are no links"),
    ):
        with pytest.raises(CheckpointError, match=words):
            await translate_checkpoint(old, new, stream, checkpoint)
    with pytest.raises(CheckpointError, match=r"'nobody' .* does not exist"):
        await move_checkpoints(old, new, MemoryCheckpoints(), ["nobody"])
    for stream, checkpoint in ((ALL, 1), ("s", Position(1, 1))):
        with pytest.raises(InvalidArgument, match="checkpoint"):
            await translate_checkpoint(old, new, stream, checkpoint)
