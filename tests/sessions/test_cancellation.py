"""Each method is cancelled at each of its checkpoints, and at each step of any other task.

Afterwards the next request gets its own answer, no correlation id is in use, and the server keeps nothing for us.
"""

from contextlib import suppress
from itertools import count

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.sessions.steps import GRPC, TCP, cancelled_at
from tests.sessions.story import client_tasks
from trio_extreme import (
    ANY,
    END,
    START,
    AheadOfServer,
    CaughtUp,
    DefaultAcl,
    Filter,
    GroupExists,
    NewEvent,
    Notice,
    PersistentSettings,
    StreamMetadata,
    StreamMissing,
    messages,
    open_connection,
)
from trio_extreme.embedded import open_node

PEOPLE = "people"
SIZE = 5
OTHERS = 16
#: An action that takes this many steps is stuck.
TOO_MANY = 2000


async def ping(conn):
    await conn.ping()


async def execute(conn):
    await conn.execute(messages.ReadEvent(event_stream_id=PEOPLE, event_number=0))


async def append(conn):
    await conn.append("appended", [NewEvent("t"), NewEvent("t")])


async def append_much(conn):
    """More than the streams between hold: the writer is in the middle of it."""
    await conn.append("appended", NewEvent("t", bytes(1_000_000)))


async def delete_stream(conn):
    await conn.append("deleted", NewEvent("t"))
    await conn.delete_stream("deleted", expected=ANY)


async def transaction(conn):
    async with conn.transaction("committed", expected=ANY) as tx:
        await tx.write(NewEvent("t"))
        await tx.write([NewEvent("t"), NewEvent("t")])
    assert tx.result is not None
    assert tx.result.last - tx.result.first == 2


async def continue_transaction(conn):
    """Continue a transaction that was left without a commit."""
    begun = await conn.transaction("committed", expected=ANY).__aenter__()
    async with conn.continue_transaction(begun.id) as tx:
        await tx.write(NewEvent("t"))
    assert tx.result is not None


async def set_metadata(conn):
    await conn.set_metadata("limited", StreamMetadata(max_count=3))


async def update_metadata(conn):
    """Both ways, so that there is something to change each time."""
    for most in (1, None):
        assert (await conn.update_metadata("limited", max_count=most)).max_count == most


async def get_metadata(conn):
    assert (await conn.get_metadata(PEOPLE)).max_count == 1000


async def default_acl(conn):
    acl = await conn.get_default_acl()
    await conn.set_default_acl(DefaultAcl(), expected=acl.version)


async def read_event(conn):
    assert (await conn.read_event(PEOPLE, 2)).data == b"2"


async def last_number(conn):
    assert await conn.last_number(PEOPLE) == SIZE - 1


async def head(conn):
    await conn.head()


async def read_stream(conn):
    assert [event.number async for event in conn.read_stream(PEOPLE, page_size=2)] == [0, 1, 2, 3, 4]


async def read_pages(conn):
    reader = conn.read_stream(PEOPLE, backwards=True, page_size=2)
    assert [[event.number for event in page] async for page in reader.pages()] == [[4, 3], [2, 1], [0]]


async def read_ahead(conn):
    async with conn.read_stream(PEOPLE, page_size=2) as reader:
        async for event in reader:
            assert event.data == b"%d" % event.number
            await trio.lowlevel.checkpoint()


async def read_ahead_and_break(conn):
    async with conn.read_stream(PEOPLE, page_size=2) as reader:
        async for _ in reader:
            break


async def read_all(conn):
    assert len([event async for event in conn.read_all(count=5, page_size=2)]) == 5


async def read_filtered(conn):
    """Each session first asks whether the server filters."""
    reader = conn.read_all(filter=Filter.by_stream(PEOPLE), count=SIZE)
    assert [event.number async for event in reader] == [0, 1, 2, 3, 4]


async def read_filtered_ahead(conn):
    async with conn.read_all(filter=Filter.by_stream(PEOPLE), count=2, page_size=2) as reader:
        assert [event.number async for event in reader] == [0, 1]


async def subscribe_live(conn):
    async with conn.subscribe_live("live") as events:
        written = await conn.append("live", [NewEvent("t"), NewEvent("t")])
        assert (await anext(events)).number == written.first
        assert (await anext(events)).number == written.last


async def subscribe_live_batches(conn):
    async with conn.subscribe_live("live") as events:
        await conn.append("live", NewEvent("t"))
        async for _ in events.batches():
            break


async def subscribe_live_notices(conn):
    async with conn.subscribe_live("live") as events:
        await conn.append("live", NewEvent("t"))
        await anext(events.with_notices())


async def subscribe_all_live(conn):
    async with conn.subscribe_all_live() as events:
        await conn.append("live", NewEvent("t"))
        await anext(events)


async def subscribe(conn):
    async with conn.subscribe(PEOPLE, page_size=2) as events:
        items = events.with_notices()
        assert [getattr(await anext(items), "number", None) for _ in range(SIZE + 1)] == [0, 1, 2, 3, 4, None]


async def subscribe_and_break(conn):
    """The next page is under way then."""
    async with conn.subscribe(PEOPLE, page_size=2) as events:
        async for event in events:
            assert event.number == 0
            break


async def subscribe_batches(conn):
    async with conn.subscribe(PEOPLE, after=0, page_size=2) as events:
        batches = events.batches()
        assert [[event.number for event in await anext(batches)] for _ in range(2)] == [[1, 2], [3, 4]]


async def subscribe_from_end(conn):
    """Left with more to come."""
    async with conn.subscribe("live", start=END) as events:
        assert await anext(events.with_notices()) in (CaughtUp(), StreamMissing("live"))
        written = await conn.append("live", [NewEvent("t"), NewEvent("t"), NewEvent("t")])
        assert (await anext(events)).number == written.first


async def subscribe_beyond_end(conn):
    """The master is asked."""
    async with conn.subscribe(PEOPLE, after=100) as events:
        assert await anext(events.with_notices()) == AheadOfServer(100, SIZE - 1)


async def subscribe_all(conn):
    async with conn.subscribe_all(start=END, page_size=2) as events:
        written = await conn.append("live", NewEvent("t"))
        # Others may write too.
        while (await anext(events)).position != written.position:
            pass


async def subscribe_filtered(conn):
    """Checkpoints may arrive before the event."""
    async with conn.subscribe_all(filter=Filter.by_stream("live"), start=END) as events:
        items = events.with_notices()
        written = await conn.append("live", NewEvent("t"))
        while isinstance(item := await anext(items), Notice) or item.position != written.position:
            pass


GROUP = PersistentSettings(start_from=START, message_timeout=3600.0, max_retry_count=10_000)


async def change_groups(conn):
    with suppress(GroupExists):
        await conn.create_persistent(PEOPLE, "changed", GROUP)
    await conn.ensure_persistent(PEOPLE, "changed", GROUP, update=True)
    await conn.update_persistent(PEOPLE, "changed", GROUP)
    await conn.delete_persistent(PEOPLE, "changed")


async def consume(conn):
    """Events that an earlier attempt did not ack arrive too."""
    async with conn.subscribe_persistent("live", "group", in_flight=1) as events:
        await conn.append("live", NewEvent("t"))
        await events.nak(await anext(events))
        await events.ack(await anext(events))


async def consume_batches(conn):
    async with conn.subscribe_persistent(PEOPLE, "group") as events:
        batch = await anext(events.batches())
        await events.nak(*batch, message="again")


async def consume_notices(conn):
    async with conn.subscribe_persistent("live", "group", auto_ack=True) as events:
        items = events.with_notices()
        await conn.append("live", NewEvent("t"))
        while isinstance(await anext(items), Notice):
            pass


ACTIONS = [
    ping,
    execute,
    append,
    append_much,
    delete_stream,
    transaction,
    continue_transaction,
    set_metadata,
    update_metadata,
    get_metadata,
    default_acl,
    read_event,
    last_number,
    head,
    read_stream,
    read_pages,
    read_ahead,
    read_ahead_and_break,
    read_all,
    read_filtered,
    read_filtered_ahead,
    subscribe_live,
    subscribe_live_batches,
    subscribe_live_notices,
    subscribe_all_live,
    subscribe,
    subscribe_and_break,
    subscribe_batches,
    subscribe_from_end,
    subscribe_beyond_end,
    subscribe_all,
    subscribe_filtered,
    change_groups,
    consume,
    consume_batches,
    consume_notices,
]
TYPICAL = [append, transaction, read_ahead, read_filtered, subscribe_live, subscribe, consume]


def each_action(*, tcp, grpc=()):
    """Run a test with each action over both protocols: with these by default, and with the others in the long run."""
    cases = [
        pytest.param(version, action, marks=() if action in usual else pytest.mark.long)
        for version, usual in ((TCP, tcp), (GRPC, grpc))
        for action in ACTIONS
        if version == TCP or action not in (transaction, continue_transaction)
    ]
    return pytest.mark.parametrize(("version", "action"), cases)


async def fill(conn):
    await conn.append(PEOPLE, [NewEvent("t", b"%d" % number) for number in range(SIZE)])
    await conn.set_metadata(PEOPLE, StreamMetadata(max_count=1000))
    await conn.append("marker", NewEvent("t", b"marker"))
    for stream in (PEOPLE, "live"):
        await conn.create_persistent(stream, "group", GROUP)


async def nothing_before():
    await trio.lowlevel.checkpoint()


async def cancel_at_each_step(
    conn,
    action,
    check,
    before=nothing_before,
):
    """Repeat an action, cancelled one step later each time, until it completes. Return its number of steps."""
    of_all = check is check_all_quiet
    for step in count(1):
        assert step < TOO_MANY
        try:
            await before()
            with cancelled_at(step, of_all=of_all) as cancelled:
                await action(conn)
            await check(conn)
        except BaseException as error:
            error.add_note(f"{action.__name__} cancelled at step {step}")
            raise
        if not cancelled.reached:
            return step
    raise AssertionError


async def check_own_answer(conn):
    with trio.fail_after(1):
        await conn.ping()
        assert (await conn.read_event("marker", 0)).data == b"marker"


async def check_all_quiet(conn):
    await check_own_answer(conn)
    # Over gRPC, answers can overtake each other.
    await wait_all_tasks_blocked()
    statistics = conn.statistics()
    assert (statistics.in_flight, statistics.waiting, statistics.queued_bytes) == (0, 0, 0)
    assert statistics.subscriptions == ()
    # Once the server has answered this, it has seen all earlier frames.
    await conn.append("live", NewEvent("t"))
    await wait_all_tasks_blocked()
    assert conn.statistics().stray_frames - statistics.stray_frames == 0


@each_action(tcp=ACTIONS, grpc=[append, read_event, subscribe_live, consume_batches])
async def test_alone_at_each_step_of_anything(version, action, autojump_clock):
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        await fill(conn)
        tasks = client_tasks()
        assert await cancel_at_each_step(conn, action, check_all_quiet) > 3
        assert client_tasks() == tasks


@each_action(tcp=TYPICAL)
async def test_begun_while_offline_at_each_step_of_anything(version, action, autojump_clock):
    """It waits for the next session, to which nothing is sent for a caller that has gone."""
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):

        async def lose_connection():
            node.faults.kill_connections()
            await wait_all_tasks_blocked()

        await fill(conn)
        tasks = client_tasks()
        assert await cancel_at_each_step(conn, action, check_all_quiet, lose_connection) > 3
        assert client_tasks() == tasks


@each_action(tcp=TYPICAL)
@pytest.mark.parametrize("max_in_flight", [5000, 4])
async def test_beside_others_at_each_own_step(version, action, max_in_flight, autojump_clock):
    """With the lower limit, most requests wait in the limiter."""
    async with open_node(port=None, version=version) as node:
        settings = node.settings.replace(max_in_flight=max_in_flight)
        async with open_connection(settings, connect=node.connect) as conn:
            await cancel_beside_others(conn, action)


async def cancel_beside_others(conn, action):
    await fill(conn)
    tasks = client_tasks()
    async with trio.open_nursery() as nursery:
        others = [Other(conn, number) for number in range(OTHERS)]
        for other in others:
            nursery.start_soon(other.run)
        steps = await cancel_at_each_step(conn, action, check_own_answer)
        for other in others:
            other.stopping = True
    assert steps > 1
    # They had their turns, and their own answers.
    assert min(other.done for other in others) >= 1
    await check_all_quiet(conn)
    assert client_tasks() == tasks


class Other:
    """A task that appends and reads back, and checks that it gets its own answers."""

    def __init__(self, conn, number):
        self._conn = conn
        self._stream = f"other-{number}"
        self.done = 0
        self.stopping = False

    async def run(self):
        while not self.stopping:
            data = f"{self._stream} {self.done}".encode()
            written = await self._conn.append(self._stream, NewEvent("t", data))
            assert written.last == self.done
            event = await self._conn.read_event(self._stream, self.done)
            assert event.data == data
            self.done += 1


async def whole_session(node):
    async with open_connection(node.settings, connect=node.connect) as conn, conn.subscribe_live("live") as events:
        await conn.append("live", NewEvent("t"))
        await anext(events)


@pytest.mark.parametrize("of_all", [False, True])
async def test_open_connection_at_each_step(version, *, of_all, autojump_clock):
    """Nothing is left within a second, whether it was opening, open or closing."""
    async with open_node(port=None, version=version) as node:
        for step in count(1):
            assert step < TOO_MANY
            started = trio.current_time()
            with cancelled_at(step, of_all=of_all) as cancelled:
                await whole_session(node)
            assert trio.current_time() - started < 1
            assert client_tasks() == [], step
            await wait_all_tasks_blocked()
            assert repr(node).endswith(" 0 connections>"), step
            if not cancelled.reached:
                break
        assert step > 5
        # The node still works.
        await whole_session(node)


@pytest.mark.parametrize("of_all", [False, True])
async def test_open_node_at_each_step(version, *, of_all, autojump_clock):
    """The node is part of users' tests, which are cancelled too."""
    for step in count(1):
        assert step < TOO_MANY
        with cancelled_at(step, of_all=of_all) as cancelled:
            async with open_node(port=None, version=version) as node:
                await whole_session(node)
        await wait_all_tasks_blocked()
        if not cancelled.reached:
            break


async def test_a_request_cancelled_in_the_outbox_is_never_sent(version, autojump_clock):
    async with (
        open_node(port=None, version=version) as node,
        open_connection(node.settings, connect=node.connect) as conn,
    ):
        # Trio runs the caller and the writer in random order.
        for _ in range(20):
            with trio.CancelScope() as scope:
                scope.cancel()
                await conn.append("never", NewEvent("t"))
            assert scope.cancelled_caught
        assert await conn.last_number("never") is None
