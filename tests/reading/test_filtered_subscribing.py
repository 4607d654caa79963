"""Subscribing to the log with a filter: pages, live events, and checkpoints while nothing matches."""

from typing import Any

import pytest
import trio

from tests.support.following import NO_GAP, Consumer, followed, take, take_until
from tests.support.log_server import (
    CHECKPOINT,
    FILTERED,
    READ,
    SUBSCRIBE,
    SUBSCRIBE_FILTERED,
    UNSUBSCRIBE,
    LogServer,
    open_to_servers,
)
from tests.support.lost import lose, settle
from tests.support.peer import open_to
from trio_extreme import END, AheadOfServer, CaughtUp, Checkpoint, CheckpointBeyondEnd, Filter, Position, ProtocolError
from trio_extreme.operations.filtering import CHECKPOINT_INTERVAL
from trio_extreme.reading.catch_up import END_TIMEOUT
from trio_extreme.reading.paging import MAX_SUBSCRIPTION_LOSSES
from trio_extreme.wire import schema

YES = Filter.by_stream("yes")

each_server = pytest.mark.parametrize("filters", [True, False], ids=["filters", "does not"])


def between(commit, prepare=None):
    """Return the notice of a checkpoint between events."""
    return Checkpoint(Position(commit, commit if prepare is None else prepare, inclusive=True))


def subscribe(conn, **options):
    return conn.subscribe_all(filter=YES, **options)


async def write(server, *streams):
    """Push events in one chunk, and wait until the client has reacted."""
    server.write(*streams)
    await settle()


# --- pages, then live


@each_server
async def test_matches_are_read_and_then_pushed(filters):
    server = LogServer(["no", "yes", "no", "yes", "no"], filters=filters)
    async with open_to(server) as conn, followed(subscribe(conn)) as consumer:
        await settle()
        assert consumer.seen == [10, 30, between(50, 0), CaughtUp()]
        await write(server, "yes", "no")
        await write(server, "no", "yes")
        assert consumer.seen[4:] == [50, 80]
        assert server.probes == 1
    assert [page.start for page in server.pages] == ([0] if filters else [0, 50])
    assert server.commands()[-2:] == [SUBSCRIBE_FILTERED if filters else SUBSCRIBE, UNSUBSCRIBE]


@each_server
async def test_options_go_with_every_request(filters):
    server = LogServer(["yes"], filters=filters)
    options = {"resolve_links": True, "require_master": True, "page_size": 5, "after": Position(0, 0, inclusive=True)}
    async with open_to(server) as conn, followed(subscribe(conn, **options)):
        await settle()
    requests = {request.command: request for request in server.log}
    page = requests[FILTERED if filters else READ].message
    assert (page.resolve_link_tos, page.require_master, page.max_count) == (True, True, 5)
    subscription = requests[SUBSCRIBE_FILTERED if filters else SUBSCRIBE].message
    assert (subscription.event_stream_id, subscription.resolve_link_tos) == ("", True)
    if filters:
        assert page.filter == subscription.filter == schema.Filter(context=0, type=1, data=["yes"])
        assert subscription.checkpoint_interval == CHECKPOINT_INTERVAL


# --- checkpoints while reading


@each_server
@pytest.mark.slow
async def test_checkpoints_come_at_intervals_while_nothing_matches(filters):
    server = LogServer(["no"] * 45_000, filters=filters)
    async with open_to(server) as conn, followed(subscribe(conn)) as consumer:
        await settle()
        positions = [notice.position.commit // 10 for notice in consumer.notices if isinstance(notice, Checkpoint)]
        assert consumer.seen[-1] == CaughtUp()
        assert len(consumer.seen) == len(positions) + 1 == 6
    assert positions[-1] == 45_000
    distances = [after - before for before, after in zip([0, *positions], positions, strict=False)]
    assert all(CHECKPOINT_INTERVAL <= distance < CHECKPOINT_INTERVAL + 500 for distance in distances[:-1])


async def test_starting_at_the_end_reports_it_as_a_checkpoint():
    server = LogServer(["yes", "no"])
    async with open_to(server) as conn, followed(subscribe(conn, start=END)) as consumer:
        await settle()
        assert consumer.seen == [between(20), CaughtUp()]
        await write(server, "yes")
        assert consumer.seen[2:] == [20]


# --- checkpoints while live


async def test_checkpoints_of_the_server_are_reported():
    server = LogServer(["yes"])
    async with open_to(server) as conn, followed(subscribe(conn)) as consumer:
        await settle()
        (subscription,) = server.subscriptions
        server.write("no", "no")
        server.send_bytes(server.checkpoint(subscription, 20))
        await settle()
        assert consumer.seen == [0, between(10, 0), CaughtUp(), between(20)]
        # A checkpoint at a delivered event is not reported.
        server.write("yes")
        server.send_bytes(server.checkpoint(subscription, 30))
        await settle()
        assert consumer.seen[4:] == [30]


async def test_only_the_last_checkpoint_of_a_chunk_is_reported_after_its_events():
    server = LogServer(["yes"])
    async with open_to(server) as conn, followed(subscribe(conn)) as consumer:
        await settle()
        server.set_interval(2)
        await write(server, "no", "no", "yes", "no", "no", "no", "yes")
        assert consumer.seen[3:] == [30, 70]
        await write(server, "yes", "no", "no", "no", "no", "no")
        assert consumer.seen[5:] == [80, between(120)]


async def test_local_filtering_reports_checkpoints_too(monkeypatch):
    monkeypatch.setattr("trio_extreme.reading.filtered.CHECKPOINT_INTERVAL", 5)
    server = LogServer(["yes"], filters=False)
    async with open_to(server) as conn, followed(subscribe(conn)) as consumer:
        await settle()
        for _ in range(6):
            await write(server, "no", "no")
        assert consumer.seen[3:] == [between(60), between(120)]
        await write(server, "no", "no")
        await write(server, "yes")
        await write(server, "no", "no", "no", "no")
        assert consumer.seen[5:] == [150]


async def test_an_invalid_checkpoint_is_a_protocol_error():
    server = LogServer(["yes"])
    async with open_to_servers(server, LogServer(["yes"])) as conn, followed(subscribe(conn)) as consumer:
        await settle()
        server.send(CHECKPOINT, server.forget(), b"\xff")
        await settle()
        assert isinstance(consumer.error, ProtocolError)
    assert server.closed


async def test_an_invalid_checkpoint_from_a_lost_session_does_not_end_the_next_one():
    first, second = LogServer(["yes"]), LogServer(["yes"])
    async with open_to_servers(first, second) as conn, subscribe(conn) as events:
        items = events.with_notices()
        await take_until(items, CaughtUp())
        first.send(CHECKPOINT, first.forget(), b"\xff")
        await settle()
        await lose(first)
        with pytest.raises(ProtocolError):
            await anext(items)
        await settle()
        assert not second.closed
        assert conn.statistics().reconnects == 1


@each_server
async def test_a_subscription_tolerates_more_lost_sessions_than_a_reader(filters):
    dying = [LogServer(["yes"], filters=filters, drops_pages=True) for _ in range(MAX_SUBSCRIPTION_LOSSES - 1)]
    async with (
        open_to_servers(*dying, LogServer(["yes"], filters=filters)) as conn,
        followed(subscribe(conn, page_size=1)) as consumer,
    ):
        await trio.sleep(60)
        assert consumer.numbers == [0]
        assert consumer.error is None


# --- records that pages show late or never


@each_server
async def test_after_an_unreadable_last_record_pages_are_read_up_to_the_next_push(filters):
    """Even a pushed event that does not match may follow a missing one that does."""
    server = LogServer(["yes", "yes"], filters=filters)
    server.visible = 1
    async with open_to(server) as conn, followed(subscribe(conn)) as consumer:
        await trio.sleep(END_TIMEOUT + 0.3)
        assert consumer.seen == [0, between(10, 0), CaughtUp()]
        server.visible = None
        server.write("no")
        if filters:
            server.send_bytes(server.checkpoint(server.subscriptions[0], 20))
        await settle()
        checkpoints = [between(30, 0)] if filters else []
        assert consumer.seen[3:] == [10, *checkpoints]
        await write(server, "yes")
        assert consumer.seen[3:] == [10, *checkpoints, 30]
    assert server.commands().count(SUBSCRIBE_FILTERED if filters else SUBSCRIBE) == 1


# --- other servers


@each_server
@pytest.mark.parametrize("moment", ["reading", "live"])
async def test_filter_support_can_change_without_a_gap_or_a_duplicate(moment, filters):
    streams = ["no", "yes", "no"] * 30
    servers = [LogServer(streams, filters=each) for each in (filters, not filters, filters)]
    async with open_to_servers(*servers) as conn, subscribe(conn, page_size=3) as events:
        items, seen = events.with_notices(), list[Any]()
        for server in servers:
            seen += await (take(items, 5) if moment == "reading" else take_until(items, CaughtUp()))
            if server is not servers[-1]:
                server.hang_up()
                for other in servers:
                    if not other.closed:
                        other.write("no", "yes")
                await settle()
        if moment == "reading":
            seen += await take_until(items, CaughtUp())
        servers[-1].write("yes")
        seen += await take(items, 1)
    assert [item for item in seen if isinstance(item, int)] == [
        event.commit_position for event in servers[-1].events if event.event.event_stream_id == "yes"
    ]
    assert seen.count(NO_GAP) == 2
    # A read of a single event compares the log.
    used = [{page.command for page in server.pages if page.count > 1} for server in servers]
    assert used == ([{FILTERED}, {READ}, {FILTERED}] if filters else [{READ}, {FILTERED}, {READ}])


# --- failures


@each_server
async def test_a_position_past_the_end_is_reported_or_raised(filters):
    server = LogServer(["no"] * 5, filters=filters)
    position = Position(500, 0, inclusive=True)
    async with open_to(server) as conn:
        async with followed(subscribe(conn, after=position, on_ahead="wait")) as consumer:
            await settle()
            assert consumer.seen == [AheadOfServer(position, Position(50, 50)), CaughtUp()]
            await write(server, *["yes"] * 46)
            assert (consumer.numbers, type(consumer.error)) == ([], CheckpointBeyondEnd)
        async with subscribe(conn, after=Position(900, 900)) as events:
            with pytest.raises(CheckpointBeyondEnd):
                await anext(events)


@each_server
@pytest.mark.parametrize("moment", [FILTERED, SUBSCRIBE_FILTERED, READ])
async def test_leaving_wakes_a_task_that_waits_for_the_server(moment, filters, nursery):
    server = LogServer(["yes", "no"], filters=filters)
    server.handlers.pop(moment)
    async with open_to(server) as conn:
        async with subscribe(conn) as events:
            consumer = Consumer(nursery, events.with_notices())
            await settle()
        await settle()
        assert consumer.error is not None
