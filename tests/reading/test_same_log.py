"""Every kind of consumer notices every kind of replaced log, and continues in every kind of unchanged one.

Each consumer first gets events 0 to 3 of `people`. Then something happens to the server, and an event is appended.
"""

from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from itertools import product
from math import inf

import pytest
import trio

from tests.reading.outages import GAP, both_protocols, received
from tests.support.database_clock import jumping_between_statements
from tests.support.failing_reads import failing_reads
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.load_balancer import behind_load_balancer
from tests.support.postgres import dsn, postgres
from tests.support.restored_server import open_servers
from tests.support.scavenged import scavenge
from trio_extreme import (
    ALL,
    END,
    CheckpointError,
    FanoutListener,
    Filter,
    MemoryCheckpoints,
    NewEvent,
    PostgresCheckpoints,
    ServerError,
    open_connection,
    run_listeners,
)
from trio_extreme.copying import move_checkpoints, open_copier
from trio_extreme.embedded import open_node

__all__ = ["dsn", "postgres"]

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.slow]

PEOPLE = Filter.by_stream("people")
LOG = {"stream": ALL, "filter": PEOPLE}
NOTICED = "noticed"
LONG_ENOUGH = 45

# --- what happens to the server. Each yields the consumer's connection, and the function that makes it happen.


@asynccontextmanager
async def replaced(version, write):
    async with open_servers(version) as servers:
        await write(servers)
        yield servers.conn, servers.restore


@asynccontextmanager
async def reset(version):
    async with open_servers(version) as servers, open_node(port=None, version=version) as empty:
        yield servers.conn, partial(servers.switch, empty)


@asynccontextmanager
async def unchanged(version, disturb):
    async def happen():
        await disturb(servers, stack)
        await servers.conn.append("people", new_events(1))
        await servers.switch(servers.original)

    async with open_servers(version) as servers:
        with ExitStack() as stack:
            yield servers.conn, happen


async def reconnect(servers, _):
    await servers.switch(servers.original)


async def truncate(servers, _):
    await servers.conn.update_metadata("people", truncate_before=4)
    await servers.switch(servers.original)


async def remove(servers, _):
    await scavenge(servers.conn, people=4)
    await servers.switch(servers.original)


async def fail_once(servers, stack):
    answers = iter([True])
    stack.enter_context(failing_reads(servers.original, lambda _: next(answers, False)))
    await servers.switch(servers.original)


async def fail_for_long(servers, stack):
    until = trio.current_time() + 25
    stack.enter_context(failing_reads(servers.original, lambda _: trio.current_time() < until))
    await servers.switch(servers.original)


@asynccontextmanager
async def restored_without_loss(version):
    async with open_servers(version) as servers:
        last = servers.conn.read_stream("people", start=2)
        await servers.writer.append("people", [NewEvent(each.type, each.data, id=each.id) async for each in last])
        await servers.grow(1)
        yield servers.conn, servers.restore


@asynccontextmanager
async def lagging_follower(version):
    async def happen():
        balancer.switch()
        await trio.sleep(3)
        await balancer.lag(0)
        await conn.append("people", new_events(1), require_master=False)

    async with behind_load_balancer(version) as (conn, balancer):
        await conn.append("people", new_events(2))
        await balancer.lag(30)
        await conn.append("people", new_events(2))
        yield conn, happen


REPLACED = {
    "reset": reset,
    "shorter": partial(replaced, write=lambda servers: servers.grow(0)),
    "as long": partial(replaced, write=lambda servers: servers.overwrite(0)),
    "longer, with the same positions": partial(replaced, write=lambda servers: servers.overwrite()),
    "longer, with other positions": partial(replaced, write=lambda servers: servers.grow(5)),
}
UNCHANGED = {
    "reconnect": partial(unchanged, disturb=reconnect),
    "truncated": partial(unchanged, disturb=truncate),
    "scavenged": partial(unchanged, disturb=remove),
    "one failed read": partial(unchanged, disturb=fail_once),
    "reads fail for long": partial(unchanged, disturb=fail_for_long),
    "restored without loss": restored_without_loss,
    "lagging follower": lagging_follower,
}

# --- the consumers. Each returns True if it continues as it should. It raises `CheckpointError`, or returns NOTICED.


async def follow(events, happen):
    async with events:
        await received(events, 1)
        await happen()
        return await received(events, LONG_ENOUGH)


async def subscription(conn, happen, **options):
    return await follow(conn.subscribe("people", **options), happen) == [4]


async def log_subscription(conn, happen, **options):
    return await follow(conn.subscribe_all(**options), happen) == [4]


async def resumed_log_subscription(conn, happen):
    *_, last = [event async for event in conn.read_all(filter=PEOPLE)]
    await happen()
    async with conn.subscribe_all(after=last.checkpoint) as events:
        return await received(events, LONG_ENOUGH) == [4]


async def live_subscription(conn, happen, *, of_log=False):
    items = await follow(conn.subscribe_all_live() if of_log else conn.subscribe_live("people"), happen)
    return NOTICED if items == [GAP] else items == [4]


async def filtered_fanout(conn, happen):
    async def handle(event):
        items.append(event.number)

    async def gap():
        items.append(GAP)

    items = []
    async with running(FanoutListener(conn, ALL, handle, filter=PEOPLE, gap=gap)):
        await trio.sleep(1)
        await happen()
        await trio.sleep(LONG_ENOUGH)
    return NOTICED if items == [GAP] else items == [4]


class Handled(list):
    async def __call__(self, event, db=None):
        self.append(event.number)
        if db is not None:
            # Partitions keep no common order.
            self.sort()


async def stopped_listener(conn, **source):
    """Return the options of a listener that has handled the first events."""
    options = {"checkpoints": MemoryCheckpoints(), "name": "it", **source}
    async with run_listeners(listener := listen(conn, Handled(), **options)):
        await listener.catch_up()
    return options


async def running_listener(conn, happen, **source):
    handled = Handled()
    try:
        async with run_listeners(listener := listen(conn, handled, **source)):
            await listener.catch_up()
            await happen()
            await trio.sleep(LONG_ENOUGH)
    except CheckpointError:
        assert handled == [0, 1, 2, 3]
        raise
    return handled == [0, 1, 2, 3, 4]


async def restarted_listener(conn, happen, **source):
    options = await stopped_listener(conn, **source)
    await happen()
    handled = Handled()
    try:
        with trio.move_on_after(LONG_ENOUGH):
            await listen(conn, handled, **options).run()
    except CheckpointError:
        assert handled == []
        raise
    return handled == [4]


async def reached(conn, happen, **source):
    options = await stopped_listener(conn, **source)
    first = await anext(conn.read_all(filter=PEOPLE) if source else conn.read_stream("people"))
    await happen()
    await listen(conn, Handled(), **options).reached(first.checkpoint)
    return True


async def patch(conn, happen, **source):
    options = await stopped_listener(conn, **source)
    await happen()
    patched = Handled()
    async with run_listeners(listener := listen(conn, Handled(), paused=True, **options)):
        try:
            await listener.patch(patched)
        except CheckpointError:
            assert patched == []
            raise
    kept = conn.read_all(filter=PEOPLE) if source else conn.read_stream("people")
    return patched == [event.number async for event in kept if event.number < 4]


async def translate(conn, happen, **source):
    options = await stopped_listener(conn, **source)
    await happen()
    await trio.sleep(LONG_ENOUGH)
    async with (
        open_node(port=None, version="26.1") as node,
        open_connection(node.settings, connect=node.connect) as target,
    ):
        # One failed read stops a copy with the server's error, so the first read of the log is this one.
        with suppress(ServerError):
            await anext(conn.read_all(count=1), None)
        async with open_copier(conn, target, on_notice=lambda _: None) as copier:
            await copier.cut_over()
        await move_checkpoints(conn, target, options["checkpoints"], ["it"])
        async with run_listeners(listener := listen(target, handled := Handled(), **options)):
            await listener.catch_up()
    return handled == [4]


CONSUMERS = {
    "subscribe": subscription,
    "subscribe after a number": partial(subscription, after=3),
    "subscribe from the end": partial(subscription, start=END),
    "subscribe_all": log_subscription,
    "subscribe_all with a filter": partial(log_subscription, filter=PEOPLE),
    "subscribe_all from the end": partial(log_subscription, start=END),
    "subscribe_all after a checkpoint": resumed_log_subscription,
    "subscribe_live": live_subscription,
    "subscribe_all_live": partial(live_subscription, of_log=True),
    "fanout with a filter": filtered_fanout,
    **{
        f"{consumer.__name__} on {name}": partial(consumer, **source)
        for consumer in (running_listener, restarted_listener, reached, patch, translate)
        for name, source in (("a stream", {}), ("the log", LOG))
    },
}


# `translate` follows a copy, which needs the leader.
TABLE = [
    (log, consumer)
    for log, consumer in product(REPLACED | UNCHANGED, CONSUMERS)
    if not (log == "lagging follower" and consumer.startswith("translate"))
]


async def check(version, log, consume):
    open_log = (REPLACED | UNCHANGED)[log]
    async with open_log(version) as (conn, happen):
        try:
            outcome = await consume(conn, happen)
        except CheckpointError:
            outcome = NOTICED
    assert outcome == (NOTICED if log in REPLACED else True)


@both_protocols
@pytest.mark.parametrize(("log", "consumer"), TABLE)
async def test_a_consumer_stops_in_another_log_and_in_no_other(version, consumer, log):
    await check(version, log, CONSUMERS[consumer])


@pytest.fixture
async def partitions(dsn, autojump_clock, monkeypatch):
    """Yield the options of a listener with partitions, on a clock that waits for its database."""
    # Each poll is a real query, and a test lasts a minute on the mock clock.
    monkeypatch.setattr("trio_extreme.listeners.partitions.replica._SETTLED_FACTOR", 20)
    autojump_clock.autojump_threshold = inf
    async with jumping_between_statements(autojump_clock, monkeypatch):
        yield {"checkpoints": PostgresCheckpoints(dsn), "partitions": 2, "key": lambda event: event.number}
    autojump_clock.autojump_threshold = 0


@pytest.mark.postgres
@both_protocols
@pytest.mark.parametrize("log", REPLACED | UNCHANGED)
@pytest.mark.parametrize("source", [{}, LOG], ids=["a stream", "the log"])
@pytest.mark.parametrize("consumer", [running_listener, restarted_listener])
async def test_so_does_a_listener_with_partitions(version, consumer, source, log, partitions):
    await check(version, log, partial(consumer, **source, **partitions))
