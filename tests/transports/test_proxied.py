"""Behind a proxy with nginx's default limits, and with the node's own faults for calls."""

from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

import trio_extreme as te
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.peer import Call
from tests.support.proxy import open_proxy
from tests.support.service_user import ADMIN, SERVICE
from tests.transports.following import following
from trio_extreme.grpc import client_connection, consuming
from trio_extreme.grpc.subscribing import MIN_CALL_TIME

pytestmark = [pytest.mark.slow, pytest.mark.service_user]


@pytest.fixture
def protocol():
    return "grpc"


@asynccontextmanager
async def behind_proxy(node, **limits):
    """Yield a proxy and a connection through it, which must never be lost."""
    async with (
        open_proxy(node.connect, **limits) as proxy,
        te.open_connection(node.settings, connect=proxy.connect) as conn,
    ):
        yield proxy, conn
        assert conn.statistics().reconnects == 0
        assert_nothing_left(conn)


@pytest.mark.parametrize("at_once", [False, True])
async def test_appends_stay_below_the_limit_for_a_body_and_keep_their_order(node, at_once):
    events = [te.NewEvent("happened", bytes(40_000)) for _ in range(60)]
    numbered = enumerate(events)
    async with behind_proxy(node) as (proxy, conn):

        async def append():
            for number, event in numbered:
                await conn.append("people", event, expected=number - 1)

        async with trio.open_nursery() as nursery:
            for _ in range(100 if at_once else 1):
                nursery.start_soon(append)
        assert [event.id async for event in conn.read_stream("people")] == [event.id for event in events]
        assert not proxy.refusals


@pytest.mark.parametrize("is_first", [True, False])
async def test_an_append_above_the_limit_is_uploaded_once_and_names_the_proxy(node, is_first):
    async with behind_proxy(node) as (proxy, conn):
        if not is_first:
            await conn.append("small", new_events(1))
        with pytest.raises(te.TrioExtremeError, match=r"413.*nginx|nginx.*413") as caught:
            await conn.append("large", te.NewEvent("happened", bytes(1_200_000)))
        assert not isinstance(caught.value, te.OutcomeUnknown)
        assert proxy.refusals == {413: 1}
        await conn.append("small", new_events(1))


async def test_an_append_above_the_limit_does_not_fail_a_stored_one_that_waits_for_its_answer(node):
    async with behind_proxy(node, max_body=10_000) as (_, conn), trio.open_nursery() as nursery:
        node.faults.answer_late(1)
        small = Call(nursery, conn.append, "small", new_events(1))
        await wait_all_tasks_blocked()
        with pytest.raises(te.TrioExtremeError):
            await conn.append("large", te.NewEvent("happened", bytes(20_000)))
        assert (await small.value()).last == 0
        assert await conn.last_number("large") is None


async def test_acks_stay_below_the_limit_for_a_body(node, conn, monkeypatch):
    """With a hundredth of the limit. tests/proxies has the real one."""
    monkeypatch.setattr(consuming, "MAX_BODY", consuming.MAX_BODY // 100)
    await conn.create_persistent("work", "g", te.PersistentSettings(start_from=0), credentials=ADMIN)
    await conn.append("work", new_events(600))
    async with behind_proxy(node, max_body=(1 << 20) // 100) as (proxy, proxied):
        seen = []
        async with proxied.subscribe_persistent("work", "g", in_flight=20) as events:
            with trio.move_on_after(5):
                async for event in events:
                    seen.append(event.number)
                    await events.ack(event)
        assert sorted(seen) == list(range(600))
        assert not proxy.refusals


async def test_a_busy_consumer_whose_call_is_full_takes_no_more_events_until_it_has_another(node, conn, monkeypatch):
    monkeypatch.setattr(consuming, "MAX_BODY", 1000)
    await conn.create_persistent("work", "g", te.PersistentSettings(start_from=0), credentials=ADMIN)
    await conn.append("work", new_events(60))
    async with (
        behind_proxy(node, max_body=1000) as (proxy, proxied),
        proxied.subscribe_persistent("work", "g", in_flight=5) as events,
    ):
        seen = []
        for _ in range(60):
            seen.append(await anext(events))
            await trio.sleep(0.1)
            await events.ack(seen[-1])
        assert sorted(event.number for event in seen) == list(range(60))
        assert not proxy.refusals
        assert proxy.calls["PersistentSubscriptions/Read"] > 2


async def test_calls_and_subscriptions_outlast_the_limit_for_calls_on_a_connection(node, conn):
    for number in range(30):
        await conn.append(f"s{number}", new_events(1))
    streams = iter(range(30))
    async with behind_proxy(node, max_requests=15) as (_, proxied), following(proxied.subscribe_live("live")) as seen:

        async def work():
            for number in streams:
                assert (await proxied.read_event(f"s{number}", 0)).number == 0
                await proxied.delete_stream(f"s{number}", expected=0, credentials=ADMIN)
                await proxied.append("live", new_events(1))

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(work)
    assert seen == list(range(30))


async def test_a_reload_disturbs_nothing_and_frees_the_old_connection(node):
    async with behind_proxy(node) as (proxy, conn):
        await conn.create_persistent("people", "g", credentials=ADMIN)
        async with (
            following(conn.subscribe("people")) as caught_up,
            following(conn.subscribe_live("people")) as live,
            conn.subscribe_persistent("people", "g") as group,
        ):
            for number in range(5):
                await conn.append("people", new_events(1))
                proxy.reload()
                event = await anext(group)
                assert event.number == number
                await group.ack(event)
                await trio.sleep(6)
            await trio.sleep(MIN_CALL_TIME)
            assert len(proxy.frontends) == 1
    assert [item for item in caught_up if isinstance(item, int)] == live == list(range(5))


async def test_a_slow_consumer_leaves_a_reloaded_proxy_after_its_acks_and_gets_no_event_twice(node, conn):
    await conn.create_persistent("people", "g", credentials=ADMIN)
    await conn.append("people", new_events(3))
    async with behind_proxy(node) as (proxy, proxied), proxied.subscribe_persistent("people", "g") as group:
        held = [await anext(group) for _ in range(3)]
        proxy.reload()
        await trio.sleep(MIN_CALL_TIME + 1)
        await group.ack(*held)
        await trio.sleep(1)
        assert proxy.calls["PersistentSubscriptions/Read"] == 2
        await conn.append("people", new_events(1))
        assert (await anext(group)).number == 3


async def test_the_timeout_of_quiet_calls_disturbs_no_other(node, conn):
    async with behind_proxy(node, timeout=20) as (proxy, proxied):
        await proxied.append("once", new_events(1))
        async with following(proxied.subscribe("quiet")) as quiet, following(proxied.subscribe_live("busy")) as busy:
            for _ in range(10):
                await conn.append("busy", new_events(1))
                await trio.sleep(5)
            await proxied.append("quiet", new_events(1))
        assert proxy.refusals[504] >= 2
    assert busy == list(range(10))
    assert [item for item in quiet if isinstance(item, int)] == [0]


async def test_a_consumer_of_a_quiet_group_outlasts_many_timeouts(node):
    async with behind_proxy(node, timeout=3) as (_, conn):
        await conn.create_persistent("people", "g", credentials=ADMIN)
        async with conn.subscribe_persistent("people", "g") as group, following(conn.subscribe("people")) as seen:
            await trio.sleep(45)
            await conn.append("people", new_events(1))
            assert (await anext(group)).number == 0
    assert 0 in seen


async def test_a_proxy_without_a_server_is_named(node):
    async with open_proxy(node.connect) as proxy:
        with node.faults.refuse(), pytest.raises(te.ConnectFailed, match="HTTP status 502 from 'nginx"):
            async with te.open_connection(node.settings.replace(first_attempts=2), connect=proxy.connect):
                pass


async def test_discovery_and_admin_need_no_http1(node):
    settings = te.Settings.from_url(f"esdb+discover://{SERVICE.login}:changeit@127.0.0.1:2113?tls=false")
    async with (
        open_proxy(node.connect) as proxy,
        te.open_connection(settings, connect=proxy.connect) as conn,
        te.open_admin(settings, connect=proxy.connect) as admin,
    ):
        await conn.create_persistent("people", "g", credentials=ADMIN)
        assert (await admin.group("people", "g")).parked == 0


@pytest.mark.parametrize("expected", [te.ANY, 0])
async def test_an_append_whose_call_is_reset_is_written_once(node, conn, expected):
    await conn.append("people", new_events(1))
    async with following(conn.subscribe_live("people")) as seen, trio.open_nursery() as nursery:
        node.faults.drop_reply()
        nursery.start_soon(lambda: conn.append("people", new_events(1), expected=expected))
        await wait_all_tasks_blocked()
        node.faults.reset_call("Streams/BatchAppend")
        assert node.faults.history[-1].details == "hit: Streams/BatchAppend"
    assert (seen, await conn.last_number("people"), conn.statistics().reconnects) == ([1], 1, 0)


async def test_a_read_whose_call_is_reset_goes_on(node, conn):
    for _ in range(4):
        await conn.append("people", [te.NewEvent("happened", bytes(50_000)) for _ in range(20)])
    seen = []
    async for event in conn.read_stream("people"):
        seen.append(event.number)
        if event.number % 20 == 0:
            node.faults.reset_call("Streams/Read")
    assert any(entry.details.startswith("hit") for entry in node.faults.history)
    assert (seen, conn.statistics().reconnects) == (list(range(80)), 0)


async def test_a_live_subscription_whose_call_is_reset_resumes_after_the_last_event_of_a_batch(node, conn):
    async with following(conn.subscribe_live("people")) as seen:
        for _ in range(2):
            await conn.append("people", new_events(3))
            await wait_all_tasks_blocked()
            node.faults.reset_call("Streams/Read")
            await wait_all_tasks_blocked()
    assert seen == list(range(6))


async def test_a_live_subscription_has_no_gap_however_often_its_next_call_crosses_a_goaway(node, conn):
    node.faults.delay(0.1)
    async with following(conn.subscribe_live("people")) as seen:
        for _ in range(6):
            await trio.sleep(2)
            node.faults.reset_call("Streams/Read")
            await trio.sleep(0.05)
            node.faults.go_away()
        await conn.append("people", new_events(1))
    assert seen == [0]


async def test_a_consumer_is_told_if_its_call_is_reset_while_it_holds_events(node, conn):
    await conn.create_persistent("people", "g", credentials=ADMIN)
    async with following(conn.subscribe_persistent("people", "g")) as seen:
        await conn.append("people", new_events(1))
        await trio.sleep(2)
        node.faults.reset_call("PersistentSubscriptions/Read")
    assert seen == [0, "Reconnected", 0]


@pytest.mark.slow
async def test_no_append_overtakes_those_whose_call_has_just_been_reset(node, conn):
    """One append begins at each turn of the event loop. In some rounds it runs before the failed ones' callers."""
    for stream in map(str, range(20)):
        # After a failure, a connection sends the first append of a burst alone.
        async with te.open_connection(node.settings, connect=node.connect) as fresh, trio.open_nursery() as nursery:
            await fresh.append(stream, new_events(1))
            node.faults.reset_call("Streams/BatchAppend")
            for number in range(1, 8):
                nursery.start_soon(fresh.append, stream, new_events(1, number))
                await trio.lowlevel.checkpoint()
        assert [int(event.data) async for event in conn.read_stream(stream)] == list(range(8))


async def test_appends_that_cross_a_goaway_keep_their_order(node, conn):
    with node.faults.delay(0.1):
        node.faults.go_away()
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(conn.append, "people", new_events(1, number))
                await wait_all_tasks_blocked()
    assert [int(event.data) async for event in conn.read_stream("people")] == list(range(5))


async def test_a_delete_that_crosses_a_goaway_is_sent_again(node, conn):
    await conn.append("people", new_events(1))
    with node.faults.delay(0.1):
        node.faults.go_away()
        await conn.delete_stream("people", expected=0, hard=True, credentials=ADMIN)
    assert conn.statistics().reconnects == 0


async def test_calls_go_on_when_stream_ids_run_out(node, monkeypatch):
    monkeypatch.setattr(client_connection, "LAST_STREAM_ID", 7)
    async with behind_proxy(node) as (_, conn), following(conn.subscribe_live("people")) as seen:
        for number in range(10):
            await conn.append("people", new_events(1))
            assert (await conn.read_event("people", number)).number == number
    assert seen == list(range(10))
