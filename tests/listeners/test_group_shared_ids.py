"""A consumer that leaves of its own accord loses no event, although the server forgets those that share an id."""

import logging
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from uuid import uuid4

import pytest
import trio

from tests.support.apis import each_api
from tests.support.group_users import ADMIN, connected, each_protocol, settings_for
from tests.support.helpers import new_events
from tests.support.listening import running
from trio_extreme import (
    ALL,
    ANY,
    START,
    STOP,
    Filter,
    GroupListener,
    NakAction,
    NewEvent,
    PersistentSettings,
    open_connection,
    run_listeners,
)
from trio_extreme.grpc import consuming
from trio_extreme.testing.threaded import serve_event_store
from trio_extreme.wire.commands import Command

each_group = pytest.mark.parametrize(
    ("version", "protocol", "stream"), [("26.1", "grpc", ALL), ("26.1", "grpc", "jobs"), ("23.10", "tcp", "jobs")]
)


def pairs(count, size=0):
    """Return events of which each two have the same id."""
    return [
        NewEvent("Job", bytes(size), id=shared) for shared in [uuid4() for _ in range(count // 2)] for _ in range(2)
    ]


@asynccontextmanager
async def opened(version, protocol, stream, events=(), **options):
    """Yield a node and a connection. The group "g" starts with these events of the stream "jobs"."""
    async with connected(version, protocol, "admin" if stream == ALL else "shop", **options) as (node, conn):
        await conn.create_persistent(stream, "g", PersistentSettings(start_from=START), credentials=ADMIN)
        if events:
            await conn.append("jobs", events)
        yield node, conn


class Worker:
    """A handler that counts the calls for each event of "jobs", and takes `seconds(number)` for it."""

    def __init__(self, seconds=lambda _: 0.01, calls=None):
        self.seconds = seconds
        self.calls = Counter() if calls is None else calls

    async def __call__(self, event):
        if event.stream == "jobs":
            await trio.sleep(self.seconds(event.number))
            self.calls[event.number] += 1

    async def until(self, count):
        with trio.move_on_after(100):  # noqa: ASYNC912 - it only ends the wait
            while len(self.calls) < count:  # noqa: ASYNC110 - the clock jumps
                await trio.sleep(0.05)

    async def finish(self, conn, stream, count):
        """Handle what the group still delivers, and check that no event is missing."""
        self.seconds = lambda _: 0
        async with running(GroupListener(conn, stream, "g", self, in_flight=1)):
            await self.until(count)
        assert sorted(self.calls) == list(range(count))


def logged(caplog, level):
    return "\n".join(text for _, its_level, text in caplog.record_tuples if its_level == level)


# --- stopping


@each_group
@pytest.mark.parametrize("options", [{}, {"in_flight": 20}, {"concurrency": 3}], ids=str)
async def test_deploys_lose_nothing(version, protocol, stream, options, *, autojump_clock, caplog):
    async with opened(version, protocol, stream, pairs(80)) as (node, conn):
        node.faults.delay(0.03)
        worker = Worker(lambda _: 0.1)
        for seconds in (0.05, 0.25, 0.4, 0.55):
            async with run_listeners(GroupListener(conn, stream, "g", worker, **options)):
                await trio.sleep(seconds)
        await worker.finish(conn, stream, 80)
    assert not logged(caplog, logging.ERROR)
    assert "message_timeout" not in caplog.text


@each_group
async def test_a_stop_handles_no_further_event_if_ids_are_unique(version, protocol, stream, autojump_clock, caplog):
    async with opened(version, protocol, stream, new_events(40)) as (_, conn):
        worker = Worker(lambda _: 1)
        async with run_listeners(GroupListener(conn, stream, "g", worker, in_flight=10)):
            await trio.sleep(1.5)
        assert worker.calls == {0: 1, 1: 1}
        await worker.finish(conn, stream, 40)
    assert set(worker.calls.values()) == {1}
    assert not logged(caplog, logging.WARNING)


@each_group
@pytest.mark.parametrize("slow", [0, 1], ids=["the first", "the second"])
async def test_a_stop_loses_no_event_whose_id_another_replica_has_acked(
    version, protocol, stream, slow, autojump_clock
):
    async with opened(version, protocol, stream) as (_, conn), AsyncExitStack() as stack:
        calls = Counter()
        replicas = [Worker(lambda _, number=number: 3 * (number == slow), calls) for number in range(2)]
        listeners = [GroupListener(conn, stream, "g", worker, in_flight=10) for worker in replicas]
        for listener in listeners:
            await stack.enter_async_context(running(listener))
        await trio.sleep(1)
        await conn.append("jobs", pairs(8))
        await trio.sleep(1)
        listeners[slow].stop()
        await replicas[0].until(8)
    assert sorted(calls) == list(range(8))


@each_group
async def test_a_handler_that_returns_stop_loses_nothing(version, protocol, stream, autojump_clock):
    async def handle(event):
        if (event.stream, event.number) == ("jobs", 3) and not stops:
            stops.append(event)
            return STOP
        return await worker(event)

    stops, worker = [], Worker()
    async with opened(version, protocol, stream, pairs(20)) as (_, conn):
        await GroupListener(conn, stream, "g", handle, in_flight=30).run()
        await worker.finish(conn, stream, 20)


@each_protocol
async def test_a_stop_during_a_slow_join_loses_nothing(version, protocol, autojump_clock):
    async with opened(version, protocol, "jobs", pairs(4)) as (node, conn):
        node.faults.answer_late(0.8, Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION)
        worker = Worker()
        listener = GroupListener(conn, "jobs", "g", worker)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listener.run)
            await trio.sleep(0.1)
            listener.stop()
        await worker.finish(conn, "jobs", 4)


@each_protocol
@pytest.mark.parametrize("acks_first", [True, False])
@pytest.mark.parametrize("lists", [True, False])
async def test_a_cancelled_loop_yields_the_events_at_risk(
    version, protocol, acks_first, lists, *, autojump_clock, caplog
):
    async with opened(version, protocol, "jobs", [*new_events(2), *pairs(2), *new_events(2)]) as (_, conn):
        rest = []
        async with conn.subscribe_persistent("jobs", "g") as events:
            first = await anext(events)
            events.cancel()
            if acks_first:
                await events.ack(first)
            async for item in events.batches() if lists else events:
                rest += item if lists else [item]
                await events.ack(item if lists else item.ack_id)
    assert [event.number for event in rest] == [2, 3]
    assert "has left the group with 2 events whose ids" in logged(caplog, logging.WARNING)
    assert not logged(caplog, logging.ERROR)


@each_protocol
async def test_links_that_share_an_id_are_resolved(version, protocol, autojump_clock):
    shared = uuid4()
    async with opened(version, protocol, "links", new_events(3)) as (_, conn):
        await conn.append("links", [NewEvent("$>", b"%d@jobs" % number, id=shared) for number in (2, 1, 0)])
        async with conn.subscribe_persistent("links", "g") as events:
            await events.ack(await anext(events))
            events.cancel()
            rest = [(event.stream, event.number, event.checkpoint, event.ack_id) async for event in events]
    assert rest == [("jobs", 1, 1, shared), ("jobs", 0, 2, shared)]


async def stop_while_pairs_are_written(node, conn, stream, worker, moment):
    node.faults.delay(0.03)
    listener = GroupListener(conn, stream, "g", worker, in_flight=50)
    async with running(listener):
        await trio.sleep(1)
        listener.stop()
        await trio.sleep(moment)
        await conn.append("jobs", pairs(2))
        await trio.sleep(1)


@each_group
@pytest.mark.parametrize("moment", [0, 0.04, 0.06, 0.075, 0.1])
async def test_events_that_are_written_during_a_stop_are_not_lost(version, protocol, stream, moment, autojump_clock):
    async with opened(version, protocol, stream) as (node, conn):
        worker = Worker()
        await stop_while_pairs_are_written(node, conn, stream, worker, moment)
        await worker.finish(conn, stream, 2)


async def test_an_unseen_event_is_only_named_if_the_group_has_a_filter(autojump_clock, caplog):
    async with connected("26.1", "grpc", "admin") as (node, conn):
        await conn.create_persistent(ALL, "g", filter=Filter.by_stream("other"))
        worker = Worker()
        await stop_while_pairs_are_written(node, conn, ALL, worker, 0.06)
    assert not worker.calls
    assert "'jobs/0', 'jobs/1' were written while a consumer left" in logged(caplog, logging.WARNING)


# --- other ways to leave


@each_group
@pytest.mark.parametrize("seconds", [1.5, 3])
async def test_a_slow_join_loses_nothing(version, protocol, stream, seconds, autojump_clock):
    async with opened(version, protocol, stream, pairs(40)) as (node, conn):
        node.faults.delay(seconds, lasting=2 * seconds)
        worker = Worker()
        async with running(GroupListener(conn, stream, "g", worker, in_flight=10)):
            await worker.until(40)
    assert sorted(worker.calls) == list(range(40))


@each_protocol
@pytest.mark.parametrize("size", [2000, 200_000])
async def test_a_full_buffer_loses_nothing(version, protocol, size, autojump_clock, caplog):
    async with opened(version, protocol, "jobs") as (node, conn):
        for _ in range(15):
            await conn.append("jobs", pairs(2, size))
        settings = settings_for(node, protocol, "shop").replace(buffer_bytes=5 * size)
        worker = Worker(lambda _: 0.2)
        async with (
            open_connection(settings, connect=node.connect) as other,
            running(GroupListener(other, "jobs", "g", worker, in_flight=30)),
        ):
            await worker.until(30)
    assert sorted(worker.calls) == list(range(30))
    assert "That is more than buffer_bytes" in caplog.text
    assert "message_timeout" not in caplog.text


@each_group
async def test_a_slow_replica_loses_nothing_if_the_other_frees_its_window(version, protocol, stream, autojump_clock):
    async with opened(version, protocol, stream) as (_, conn):
        quick = Worker(lambda _: 0.001)
        slow = Worker(lambda _: 1, quick.calls)
        async with running(GroupListener(conn, stream, "g", quick)), running(GroupListener(conn, stream, "g", slow)):
            for _ in range(15):
                await conn.append("jobs", pairs(2))
                await trio.sleep(0.01)
            await quick.until(30)
    assert sorted(quick.calls) == list(range(30))


@pytest.mark.parametrize("seconds", [0.01, 4], ids=["after its last ack", "before it"])
async def test_the_end_of_a_full_call_loses_nothing(seconds, monkeypatch, autojump_clock):
    monkeypatch.setattr(consuming, "MAX_BODY", 100)
    async with opened("26.1", "grpc", "jobs", [*new_events(6), *pairs(20)]) as (_, conn):
        worker = Worker(lambda number: seconds if number < 10 else 0.01)
        async with running(GroupListener(conn, "jobs", "g", worker, in_flight=12)):
            await worker.until(26)
    assert sorted(worker.calls) == list(range(26))


# --- the window


@pytest.mark.parametrize("replicas", [1, 2])
async def test_nothing_is_lost_if_ids_begin_to_repeat_in_a_window_that_has_grown(replicas, autojump_clock):
    async with opened("26.1", "grpc", "jobs", new_events(400)) as (node, conn), AsyncExitStack() as stack:
        node.faults.delay(0.03)
        worker = Worker(lambda number: 3 if number == 401 else 0.001)
        for _ in range(replicas):
            await stack.enter_async_context(running(GroupListener(conn, "jobs", "g", worker)))
        await worker.until(400)
        await conn.append("jobs", pairs(100))
        await worker.until(500)
    assert sorted(worker.calls) == list(range(500))


async def test_the_window_does_not_grow_once_ids_have_repeated(autojump_clock, caplog):
    async def handle(event):
        retry_counts.add(event.retry_count)
        await worker(event)

    caplog.set_level(logging.INFO)
    retry_counts, worker = set(), Worker(lambda _: 0)
    async with opened("26.1", "grpc", "jobs", [*pairs(2), *new_events(200)]) as (node, conn):
        node.faults.delay(0.03)
        async with running(GroupListener(conn, "jobs", "g", handle)):
            await worker.until(202)
    assert retry_counts == {0}
    assert "because some of its events share an id" in caplog.text


# --- what cannot be saved is logged


@each_protocol
@pytest.mark.parametrize("how", ["break", "nak", "no ack", "truncation"])
async def test_an_event_that_may_be_lost_is_named(version, protocol, how, autojump_clock, caplog):
    async with (
        opened(version, protocol, "jobs", [*new_events(1), *pairs(2)]) as (_, conn),
        conn.subscribe_persistent("jobs", "g") as events,
    ):
        await events.ack(await anext(events))
        if how == "truncation":
            await conn.delete_stream("jobs", expected=ANY)
        if how != "break":
            events.cancel()
            async for event in events:
                if how == "nak":
                    await events.nak(event, action=NakAction.PARK)
    assert "'jobs/2'" in logged(caplog, logging.ERROR)


@each_protocol
async def test_a_stop_says_so_if_the_server_does_not_answer_the_check(version, protocol, autojump_clock, caplog):
    async with opened(version, protocol, "jobs", new_events(2)) as (node, conn):
        async with conn.subscribe_persistent("jobs", "g") as events:
            await events.ack(await anext(events))
            node.faults.pause()
            events.cancel()
            with trio.fail_after(60):
                assert [event async for event in events] == []
        node.faults.resume()
    assert "with the events 'jobs/1'. They are lost if other events have their ids" in logged(caplog, logging.WARNING)


async def test_a_running_consumer_repeats_the_check_after_an_outage(autojump_clock):
    async with opened("26.1", "grpc", "jobs", pairs(4)) as (node, conn):
        node.faults.answer_late(1.5, Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION)
        worker = Worker()
        async with running(GroupListener(conn, "jobs", "g", worker)):
            node.faults.drop_reply(Command.READ_STREAM_EVENTS_FORWARD, count=1000)
            await trio.sleep(45)
            node.faults.clear()
            await worker.until(4)
    assert sorted(worker.calls) == list(range(4))


async def test_a_category_is_not_searched(autojump_clock):
    """Its links get their ids from the server."""
    async with opened("26.1", "grpc", "$ce-job", projections=True) as (node, conn):
        await conn.append("job-1", pairs(4))
        async with conn.subscribe_persistent("$ce-job", "g", credentials=ADMIN) as events:
            await events.ack(await anext(events))
            node.faults.pause()
            events.cancel()
            with trio.fail_after(0.01):
                assert [event async for event in events] == []
            node.faults.resume()


# --- each API


@each_api
@pytest.mark.parametrize("version", ["22.10", "26.1"], ids=["tcp", "grpc"])
@pytest.mark.parametrize("how", ["stop", "cancel", "slow join", "full buffer"])
def test_each_api_loses_nothing(face, version, how, caplog):
    count, seen = 20, set()

    async def handle(event):
        seen.add(event.number)
        if how == "stop" or len(seen) == count:
            listener.stop()

    async def loop(conn):
        async with face.block(conn.subscribe_persistent("jobs", "g", in_flight=count)) as events:
            async for event in face.each(events):
                seen.add(event.number)
                await face.do(events.ack(event))
                if how == "cancel" or len(seen) == count:
                    events.cancel()

    async def main(server):
        nonlocal listener
        settings = server.settings.replace(buffer_bytes=5000) if how == "full buffer" else server.settings
        async with face.block(face.module.open_connection(settings)) as conn:
            await face.do(conn.create_persistent("jobs", "g"))
            await face.do(conn.append("jobs", pairs(count, 1000)))
            if how in ("cancel", "slow join"):
                await loop(conn)
            else:
                listener = face.module.GroupListener(conn, "jobs", "g", face.function(handle), in_flight=count)
                await face.do(listener.run())

    listener = None
    with serve_event_store(version=version) as server:
        assert server.settings.grpc is (version == "26.1")
        if how == "slow join":
            server.call(lambda node: node.faults.answer_late(1.3, Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION))
        face.run(main(server))
    assert seen == set(range(count))
    assert "message_timeout" not in caplog.text


@each_api
@pytest.mark.parametrize(("version", "grows"), [("22.10", False), ("26.1", True)], ids=["tcp", "grpc"])
def test_in_each_api_only_a_window_over_grpc_grows_and_its_overflow_is_explained(face, version, grows, caplog):
    small, large, seen = 600, 100, set()

    async def handle(event):
        seen.add(event.number)
        if event.number == small:
            # The other large events pile up meanwhile.
            await face.sleep(0.3)
        if len(seen) == small + large:
            listener.stop()

    async def main(settings):
        nonlocal listener
        async with face.block(face.module.open_connection(settings.replace(buffer_bytes=100_000))) as conn:
            await face.do(conn.create_persistent("jobs", "g"))
            await face.do(
                conn.append("jobs", [*new_events(small), *[NewEvent("Large", bytes(9000)) for _ in range(large)]])
            )
            listener = face.module.GroupListener(conn, "jobs", "g", face.function(handle))
            await face.do(listener.run())

    listener = None
    with serve_event_store(version=version) as server:
        server.call(lambda node: node.faults.delay(0.002))
        face.run(main(server.settings))
    assert ("That is more than buffer_bytes" in caplog.text) is grows
    assert "message_timeout" not in caplog.text
