"""Live subscriptions read what they have missed, and report a gap only where that is impossible."""

from contextlib import AsyncExitStack

import pytest
import trio

from tests.reading.outages import GAP, ONLY_READING, Route, both_protocols, each_user, open_server, received
from tests.support.helpers import new_events
from tests.support.listening import running
from trio_extreme import (
    ALL,
    ANY,
    AccessDenied,
    Acl,
    FanoutListener,
    Filter,
    NewEvent,
    Reconnected,
    StreamDeleted,
)

pytestmark = pytest.mark.usefixtures("autojump_clock")


class Fanout:
    """Records the numbers that a `FanoutListener` handles, and its gaps."""

    def __init__(self, conn, stream, **options):
        self.items = []
        self.listener = FanoutListener(conn, stream, self._handle, gap=self._note_gap, **options)

    async def _handle(self, event):
        self.items.append(event.number)

    async def _note_gap(self):
        self.items.append(GAP)


# --- what can be read


@both_protocols
@each_user
@pytest.mark.parametrize("stored", [0, 1])
async def test_the_events_of_an_outage_arrive(version, user, stored, caplog):
    async with open_server(version) as (node, admin), (route := Route(node)).open(user) as conn:
        await admin.append("prices", new_events(stored))
        async with conn.subscribe_live("prices") as events, running((fanout := Fanout(conn, "prices")).listener):
            await admin.append("prices", new_events(1))
            await trio.sleep(1)
            async with route.down():
                await admin.append("prices", new_events(3))
            await trio.sleep(15)
            await admin.append("prices", new_events(1))
            assert await received(events) == fanout.items == list(range(stored, stored + 5))
    assert "events may be missing" not in caplog.text


@both_protocols
@pytest.mark.parametrize("stored", [0, 1])
async def test_the_events_of_an_outage_arrive_from_the_log(version, stored):
    async with open_server(version) as (node, admin), (route := Route(node)).open("admin") as conn:
        await admin.append("prices", new_events(stored))
        async with conn.subscribe_all_live() as events, running((fanout := Fanout(conn, ALL)).listener):
            async with route.down():
                await admin.append("prices", new_events(3))
            assert await received(events) == fanout.items == list(range(stored, stored + 3))


@both_protocols
async def test_a_reconnect_is_reported_without_a_gap_and_without_caught_up(version):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("prices", new_events(1))
        async with conn.subscribe_live("prices") as events:
            async with route.down():
                pass
            items = events.with_notices()
            assert await anext(items) == Reconnected(gap_possible=False)
            await admin.append("prices", new_events(1))
            assert (await anext(items)).number == 1


@both_protocols
@each_user
async def test_a_slow_consumer_gets_every_event(version, user):
    async with (
        open_server(version) as (node, admin),
        Route(node).open(user, buffer_events=10) as conn,
        conn.subscribe_live("prices") as events,
    ):
        for _ in range(10):
            await admin.append("prices", new_events(6))
        assert events.statistics().buffered_events <= 10
        assert await received(events) == list(range(60))


@both_protocols
async def test_an_event_that_was_read_late_has_its_position_over_grpc(version):
    async with (
        open_server(version) as (node, admin),
        (route := Route(node)).open() as conn,
        conn.subscribe_live("prices") as events,
    ):
        async with route.down():
            await admin.append("prices", new_events(1))
        in_log = await anext(admin.read_all(backwards=True, count=1))
        assert (await anext(events)).position == (in_log.position if node.settings.grpc else None)


@both_protocols
async def test_a_hundred_subscriptions_outlast_an_outage(version):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn, AsyncExitStack() as stack:
        await admin.append("prices", new_events(1))
        subscriptions = [await stack.enter_async_context(conn.subscribe_live("prices")) for _ in range(100)]
        async with route.down():
            await admin.append("prices", new_events(1))
        assert [(await anext(events)).number for events in subscriptions] == [1] * 100


# --- what cannot be read


@both_protocols
@each_user
async def test_a_gap_stands_where_events_cannot_be_read(version, user):
    async with open_server(version) as (node, admin), (route := Route(node)).open(user) as conn:
        await admin.update_metadata("capped", max_count=2)
        for stream in ("capped", "truncated"):
            await admin.append(stream, new_events(1))
        async with (
            conn.subscribe_live("capped") as capped,
            conn.subscribe_live("truncated") as truncated,
            conn.subscribe_live("new") as new,
        ):
            async with route.down():
                for stream in ("capped", "truncated", "new"):
                    await admin.append(stream, new_events(5))
                await admin.update_metadata("truncated", truncate_before=6)
                await admin.update_metadata("new", truncate_before=3)
            assert await received(capped) == [GAP, 4, 5]
            assert await received(new) == [GAP, 3, 4]
            # The notice does not wait for a later event, and is not repeated at that event.
            assert await received(truncated) == [GAP]
            await admin.append("truncated", new_events(1))
            assert await received(truncated) == [6]


@both_protocols
@pytest.mark.parametrize(("buffer_events", "expected"), [(2, [0, 1, GAP, 4]), (5, [0, 1, 2, 3, 4])])
async def test_a_larger_buffer_keeps_events_that_the_stream_hides(version, buffer_events, expected):
    async with open_server(version) as (node, admin), Route(node).open(buffer_events=buffer_events) as conn:
        await admin.update_metadata("prices", max_count=1)
        async with conn.subscribe_live("prices") as events:
            for _ in range(5):
                await admin.append("prices", new_events(1))
                await trio.sleep(1)
            assert await received(events) == expected


@both_protocols
async def test_events_that_were_deleted_during_an_outage_are_a_gap(version):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("prices", new_events(1))
        async with conn.subscribe_live("prices") as events:
            async with route.down():
                await admin.append("prices", new_events(2))
                await admin.delete_stream("prices", expected=ANY)
            # Over gRPC, only the next event shows how far a deleted stream has come.
            early = await received(events)
            assert early == ([] if node.settings.grpc else [GAP])
            await admin.append("prices", new_events(1))
            assert early + await received(events) == [GAP, 3]


@both_protocols
@pytest.mark.parametrize(("max_count", "expected"), [(9, [1, 2, 3]), (2, [GAP, 2, 3])])
async def test_in_a_recreated_stream_only_new_events_can_be_a_gap(version, max_count, expected):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("prices", new_events(1))
        await admin.delete_stream("prices", expected=ANY)
        await admin.update_metadata("prices", max_count=max_count)
        async with conn.subscribe_live("prices") as events:
            async with route.down():
                await admin.append("prices", new_events(3))
            assert await received(events) == expected


@pytest.mark.parametrize(("version", "expected"), [("5.0", [1, 2, 3]), ("26.1", [GAP, 1, 2, 3])])
async def test_only_tcp_shows_that_new_metadata_of_a_recreated_stream_hides_nothing(version, expected):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("prices", new_events(1))
        await admin.delete_stream("prices", expected=ANY)
        async with conn.subscribe_live("prices") as events:
            async with route.down():
                await admin.append("prices", new_events(3))
                await admin.update_metadata("prices", max_count=9)
            assert await received(events) == expected


@both_protocols
@pytest.mark.parametrize("is_deleted_again", [True, False], ids=["deleted", "truncated"])
async def test_new_events_of_a_recreated_stream_that_are_hidden_again_are_a_gap(version, is_deleted_again):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("prices", new_events(1))
        await admin.delete_stream("prices", expected=ANY)
        async with conn.subscribe_live("prices") as events:
            async with route.down():
                await admin.append("prices", new_events(2))
                if is_deleted_again:
                    await admin.delete_stream("prices", expected=ANY)
                else:
                    await admin.update_metadata("prices", truncate_before=3)
                await admin.append("prices", new_events(1))
            assert await received(events) == [GAP, 3]


@both_protocols
async def test_a_truncation_beyond_the_end_is_no_gap(version):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("prices", new_events(1))
        async with conn.subscribe_live("prices") as events:
            async with route.down():
                await admin.update_metadata("prices", truncate_before=100)
            assert await received(events) == []


@pytest.mark.parametrize("version", ["23.10"])
async def test_a_stream_in_memory_has_a_gap_after_an_outage(version):
    async with open_server(version) as (node, admin), (route := Route(node)).open("admin") as conn:
        await admin.append("$mem-state", new_events(2))
        async with conn.subscribe_live("$mem-state") as events:
            async with route.down():
                await admin.append("$mem-state", new_events(2))
            assert await received(events) == [GAP]
            await admin.append("$mem-state", new_events(1))
            assert await received(events) == [4]


@pytest.mark.parametrize("version", ["5.0"])
async def test_a_page_that_is_denied_for_one_of_its_links_is_a_gap(version):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("secret", new_events(1))
        await admin.update_metadata("secret", acl=Acl(read=["$admins"]))
        async with conn.subscribe_live("links") as events:
            async with route.down():
                await admin.append("links", NewEvent("$>", b"0@secret"))
            assert await received(events) == [GAP]
            await admin.append("links", new_events(1))
            assert await received(events) == [1]


@both_protocols
@pytest.mark.parametrize("error", [AccessDenied, StreamDeleted])
async def test_a_stream_that_was_closed_during_an_outage_raises(version, error):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("prices", new_events(1))
        async with conn.subscribe_live("prices") as events:
            async with route.down():
                if error is AccessDenied:
                    await admin.update_metadata("prices", acl=Acl(read=["$admins"]))
                else:
                    await admin.delete_stream("prices", expected=ANY, hard=True)
            with pytest.raises(error), trio.fail_after(20):
                await anext(events)


# --- another log


@both_protocols
@each_user
@pytest.mark.parametrize("restored", [0, 2, 5, 9], ids=["empty", "shorter", "as long", "longer"])
@pytest.mark.parametrize("seen", [0, 2])
async def test_after_a_restore_a_stream_continues_at_the_new_end(version, user, restored, seen):
    async with (
        open_server(version) as (old, before),
        open_server(version) as (new, after),
        (route := Route(old)).open(user) as conn,
    ):
        await before.append("prices", new_events(5 - seen))
        await after.append("prices", new_events(restored))
        async with conn.subscribe_live("prices") as events, running((fanout := Fanout(conn, "prices")).listener):
            await before.append("prices", new_events(seen))
            items = await received(events, 1)
            await route.lead_to(new)
            items += await received(events)
            await after.append("prices", new_events(1))
            assert items + await received(events) == fanout.items == [*range(5 - seen, 5), GAP, restored]


@both_protocols
@pytest.mark.parametrize(
    ("restored", "size"), [(0, 0), (2, 0), (9, 0), (9, 7)], ids=["empty", "shorter", "even", "odd"]
)
async def test_after_a_restore_the_log_continues_at_the_new_end(version, restored, size):
    """With events of the same size, the old position is that of another event. Otherwise it is inside one."""
    async with (
        open_server(version) as (old, before),
        open_server(version) as (new, after),
        (route := Route(old)).open("admin") as conn,
    ):
        await before.append("prices", [NewEvent("Set") for _ in range(5)])
        await after.append("prices", [NewEvent("Set", bytes(size)) for _ in range(restored)])
        async with conn.subscribe_all_live() as events:
            await route.lead_to(new)
            assert await received(events) == [GAP]
            await after.append("prices", new_events(1))
            assert await received(events) == [restored]


@both_protocols
@pytest.mark.parametrize("restored", [0, 9])
async def test_a_filtered_fanout_continues_after_a_restore(version, restored):
    async with (
        open_server(version) as (old, before),
        open_server(version) as (new, after),
        (route := Route(old)).open("admin") as conn,
    ):
        await after.append("prices", [NewEvent("Set", bytes(777)) for _ in range(restored)])
        async with running((fanout := Fanout(conn, ALL, filter=Filter.by_stream("prices"))).listener):
            await before.append("prices", new_events(3))
            await trio.sleep(1)
            await route.lead_to(new)
            await trio.sleep(20)
            await after.append("prices", new_events(1))
            await trio.sleep(1)
            assert fanout.items == [0, 1, 2, GAP, restored]


@pytest.mark.parametrize("version", ["26.1"])
async def test_a_user_who_only_reads_continues_in_a_soft_deleted_stream(version):
    async with open_server(version) as (node, admin), (route := Route(node)).open() as conn:
        await admin.append("$settings", ONLY_READING)
        await admin.append("prices", new_events(3))
        async with conn.subscribe_live("prices") as events:
            async with route.down():
                await admin.delete_stream("prices", expected=ANY)
            await trio.sleep(10)
            await received(events)
            await admin.append("prices", new_events(1))
            # This user cannot see whether events came before it.
            assert await received(events) == [GAP, 3]
