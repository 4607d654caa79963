"""Results that are easy to get wrong over gRPC, whose calls are independent of each other."""

from functools import partial

import pytest
import trio

import trio_extreme as te
from tests.support.helpers import new_events
from tests.support.link import open_link
from trio_extreme import messages
from trio_extreme.embedded import open_node


async def numbers(reader):
    async with reader:
        return [event.number async for event in reader]


async def call_next(calls):
    """Tasks start in any order, so each takes the call that is next."""
    await next(calls)()


@pytest.mark.parametrize("change", ["delete", "truncate"])
async def test_an_append_does_not_overtake_an_earlier_change(conn, change):
    for stream in (f"cart-{number}" for number in range(10)):
        await conn.append(stream, new_events(1))
        if change == "delete":
            first = partial(conn.delete_stream, stream, expected=te.ANY)
        else:
            first = partial(conn.set_metadata, stream, te.StreamMetadata(truncate_before=1))
        calls = iter([first, partial(conn.append, stream, new_events(1))])
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(call_next, calls)
        assert await numbers(conn.read_stream(stream)) == [1]


@pytest.mark.parametrize("error", [te.StreamDeleted, te.AccessDenied])
async def test_a_new_read_gets_nothing_that_an_earlier_reader_left(conn, open_as_ann, error):
    await conn.append("people", new_events(100))
    async with open_as_ann() as ann:
        for start in (0, 10):
            await numbers(ann.read_stream("people", start=start, count=10))
        if error is te.StreamDeleted:
            await conn.delete_stream("people", expected=99, hard=True)
        else:
            await conn.update_metadata("people", acl=te.Acl(read=["$admins"]))
        with pytest.raises(error):
            await numbers(ann.read_stream("people", start=20, count=10))


async def test_last_number_is_that_of_the_stream_after_a_partial_read(conn):
    await conn.append("people", new_events(1200))
    for options in (
        {"count": 10},
        {"count": 1000},
        {"count": 1, "backwards": True},
        {"count": 700, "backwards": True},
        {"count": 5, "backwards": True, "start": 50},
        {"start": 5000},
    ):
        reader = conn.read_stream("people", **options)
        await numbers(reader)
        assert reader.last_number == 1199, options
    async with conn.read_stream("people") as reader:
        await anext(reader)
        assert reader.last_number == 1199


@pytest.mark.parametrize("start", [1, 2])
async def test_last_number_is_that_of_the_stream_after_a_page_of_large_events(conn, start):
    for _ in range(4):
        await conn.append("people", te.NewEvent("happened", bytes(600_000)))
    async with conn.read_stream("people", start=start, backwards=True) as reader:
        await anext(reader)
        assert reader.last_number == 3


async def test_a_soft_deleted_stream_is_not_said_to_have_had_no_events(conn, protocol):
    await conn.append("people", new_events(3))
    await conn.delete_stream("people", expected=2)
    with pytest.raises(te.StreamNotFound) as caught:
        await numbers(conn.read_stream("people"))
    assert caught.value.last_number == (2 if protocol == "tcp" else None)


@pytest.mark.parametrize("seconds", [0.05, pytest.param(0.7, marks=pytest.mark.long)])
async def test_a_cancelled_delete_leaves_before_the_cancellation_or_never(node, conn, seconds):
    await conn.append("precious", new_events(1))
    await conn.append("other", new_events(1))
    async with (
        open_link(node.connect, round_trip=0.6) as link,
        te.open_connection(node.settings, connect=link.connect) as far,
        trio.open_nursery() as nursery,
    ):
        for _ in range(120):
            nursery.start_soon(far.read_event, "other", 0)
        await trio.sleep(0.01)
        with trio.move_on_after(seconds):
            await far.delete_stream("precious", expected=0, hard=True)
        await trio.sleep(link.round_trip / 2 + 0.001)
        had_left = b"precious" in link.uploaded
        await trio.sleep(5)
        assert (b"precious" in link.uploaded) == had_left


async def test_a_disabled_user_cannot_go_on_appending(node, open_as_ann):
    async with open_as_ann() as ann, te.open_admin(node.settings, connect=node.connect) as admin:
        await ann.append("people", new_events(1))
        await admin.disable_user("ann")

        async def keep_appending():
            for _ in range(24):
                await trio.sleep(0.5)
                await ann.append("people", new_events(1))

        with pytest.raises(te.NotAuthenticated):
            await keep_appending()


async def checkpoints_until_caught_up(conn, **options):
    positions = []
    async with conn.subscribe_all(filter=te.Filter.by_type("Rare"), **options) as subscription:
        async for item in subscription.with_notices():
            if isinstance(item, te.CaughtUp):
                return positions
            positions.append(item.position)
    raise AssertionError


async def test_checkpoints_are_positions_that_other_clients_can_use(conn):
    await conn.append("people", new_events(3))
    positions = await checkpoints_until_caught_up(conn)
    assert positions
    assert [each for each in positions if each.prepare > each.commit] == []


@pytest.mark.parametrize("protocol", ["grpc"])
async def test_a_checkpoint_just_after_an_event_resumes_exactly(conn):
    """Release 0.1.0.post1 stored such positions over gRPC, with a prepare position that is one too large."""
    seen = (await conn.append("people", new_events(3))).position
    await conn.append("people", new_events(2))
    stored = te.Position(seen.commit, seen.prepare + 1, inclusive=True)
    assert await numbers(conn.read_all(start=stored)) == [3, 4]
    assert await numbers(conn.read_all(start=stored, backwards=True, count=2)) == [2, 1]
    async with conn.subscribe_all(after=stored) as events:
        assert (await anext(events)).number == 3


@pytest.fixture
async def tcp_and_grpc(autojump_clock):
    async with (
        open_node(port=None, version="23.10") as node,
        te.open_connection(node.settings, connect=node.connect) as tcp,
        te.open_connection(node.connection_string, connect=node.connect) as grpc,
    ):
        yield {"tcp": tcp, "grpc": grpc}


async def assert_is_after_three_events(conn, position, *, also_backwards=True):
    assert await numbers(conn.read_all(start=position)) == [3]
    if also_backwards:
        assert await numbers(conn.read_all(start=position, backwards=True, count=1)) == [2]
    for options in ({"after": position}, {"start": position}, {"after": position, "filter": te.Filter.by_stream("p")}):
        async with conn.subscribe_all(**options) as events:
            assert (await anext(events)).number == 3


@pytest.mark.parametrize(
    "saved",
    [
        lambda head: head,
        lambda head: te.Position.parse(str(head)),
        lambda head: te.Position(head.commit, head.prepare, head.inclusive),
    ],
    ids=["itself", "as text", "as three fields"],
)
async def test_the_head_lies_between_the_last_event_and_the_next(conn, saved):
    last = (await conn.append("people", new_events(3))).position
    head = saved(await conn.head())
    assert head.inclusive
    assert last < head <= (await conn.append("people", new_events(1))).position
    await assert_is_after_three_events(conn, head)


async def test_the_head_lies_after_an_explicit_transaction(tcp_and_grpc, protocol):
    async with tcp_and_grpc["tcp"].transaction("people", expected=te.ANY) as transaction:
        await transaction.write(new_events(3))
    conn = tcp_and_grpc[protocol]
    head = await conn.head()
    await conn.append("people", new_events(1))
    await assert_is_after_three_events(conn, head)


@pytest.mark.parametrize("text", ["C:{0}/P:{0}/past", "C:{0}/P:{1}+"])
async def test_a_head_that_was_saved_over_grpc_keeps_its_meaning(tcp_and_grpc, protocol, text):
    conn = tcp_and_grpc[protocol]
    last = (await conn.append("people", new_events(3))).position
    saved = te.Position.parse(text.format(last.commit, last.commit + 1))
    assert {saved} == {await tcp_and_grpc["grpc"].head()}
    await conn.append("people", new_events(1))
    # Over TCP, a backward read needs the position at which the event's record ends.
    await assert_is_after_three_events(conn, saved, also_backwards=protocol == "grpc")


@pytest.mark.long
async def test_a_filtered_catch_up_reports_its_progress(conn):
    for _ in range(50):
        await conn.append("people", new_events(1000))
    assert len(set(await checkpoints_until_caught_up(conn))) >= 3


async def test_a_malformed_message_fails_alone(conn):
    event = messages.NewEvent(event_id=b"abc", event_type="T", data=b"")
    with pytest.raises(te.TrioExtremeError):
        await conn.execute(messages.WriteEvents(event_stream_id="people", expected_version=-2, events=[event]))
    await conn.ping()


@pytest.mark.parametrize("protocol", ["grpc"])
async def test_a_forbidden_scavenge_is_access_denied(open_as_ann):
    async with open_as_ann() as ann:
        with pytest.raises(te.AccessDenied):
            await ann.scavenge()


async def test_an_invalid_position_is_not_blamed_on_the_filter(conn):
    last = (await conn.append("people", new_events(3))).position
    with pytest.raises(te.ServerError) as caught:
        await numbers(conn.read_all(start=te.Position(last.commit - 3, last.commit - 3), filter=te.Filter.by_type("h")))
    assert "position" in str(caught.value).lower()
    assert "regular expression" not in str(caught.value)


async def test_a_consumer_joins_its_group_on_a_slow_server(node, conn):
    await conn.append("people", new_events(50))
    await conn.create_persistent("people", "g", te.PersistentSettings(start_from=te.START))
    with node.faults.delay(0.6):
        async with conn.subscribe_persistent("people", "g") as events:
            first = await anext(events)
    assert first.number == 0
    assert not first.retry_count


@pytest.mark.parametrize("protocol", ["grpc"])
async def test_an_update_that_would_change_the_strategy_is_refused(node, conn):
    pinned = te.PersistentSettings(named_consumer_strategy=te.ConsumerStrategy.PINNED_BY_CORRELATION)
    await conn.create_persistent("people", "g", pinned)
    for update in (conn.update_persistent, partial(conn.ensure_persistent, update=True)):
        with pytest.raises(te.TrioExtremeError, match=r"(?i)pinned_?by_?correlation"):
            await update("people", "g", pinned.replace(max_retry_count=1))
    async with te.open_admin(node.settings, connect=node.connect) as admin:
        assert "PinnedByCorrelation" in repr(await admin.group("people", "g"))


async def test_errors_about_a_name_that_is_not_ascii_are_the_usual_ones(conn):
    stream = "orders-ć"
    await conn.append(stream, new_events(1))
    assert [await conn.ensure_persistent(stream, "g") for _ in range(2)] == [True, False]
    with pytest.raises(te.GroupExists):
        await conn.create_persistent(stream, "g")
    with pytest.raises(te.GroupNotFound):
        async with conn.subscribe_persistent(stream, "none"):
            pass
    with pytest.raises(te.WrongExpectedVersion):
        await conn.delete_stream(stream, expected=7)
    async with conn.subscribe_live(stream) as live:
        await conn.delete_stream(stream, expected=0, hard=True)
        with pytest.raises(te.StreamDeleted):
            await anext(live)
    with pytest.raises(te.StreamDeleted):
        await numbers(conn.read_stream(stream))
    with pytest.raises(te.StreamDeleted):
        async with conn.subscribe(stream) as events:
            await anext(events)
