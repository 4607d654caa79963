"""Without `in_flight`, a `GroupListener` holds about a second's work. The node is 30 ms away."""

import logging
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
import trio

from tests.behaviours.consuming import connected, read_numbers
from tests.support.helpers import new_events
from tests.support.listening import logged, running
from tests.support.service_user import ADMIN, SERVICE, open_service_cluster
from trio_extreme import (
    ALL,
    START,
    ConsumerStrategy,
    GroupListener,
    GroupNotFound,
    NakAction,
    NewEvent,
    Park,
    PersistentSettings,
    Settings,
    open_admin,
    open_connection,
)
from trio_extreme.grpc.transport import HANDLERS
from trio_extreme.operations.group_settings import ReadInfo

pytestmark = pytest.mark.service_user

ROUND_TRIP = 0.03
PARKED = "$persistentsubscription-jobs::g-parked"


@pytest.fixture
def version():
    """The window grows only over gRPC."""
    return "26.1"


class Worker:
    """A handler whose call takes `seconds(number)`."""

    def __init__(self, seconds=lambda _: 0):
        self.seconds = seconds
        self.begun = []
        self.done = set()
        self.retry_counts = Counter()

    async def __call__(self, event):
        self.begun.append(event.number)
        self.retry_counts[event.retry_count or 0] += 1
        if seconds := self.seconds(event.number):
            await trio.sleep(seconds)
        self.done.add(event.number)

    @property
    def duplicates(self):
        return len(self.begun) - len(set(self.begun))

    async def until_done(self, count, within):
        with trio.fail_after(within):  # noqa: ASYNC912 - it only ends the wait
            while len(self.done) < count:  # noqa: ASYNC110 - the clock jumps
                await trio.sleep(0.02)


async def queue(node, conn, count, **settings):
    await conn.create_persistent("jobs", "g", PersistentSettings(start_from=START, **settings), credentials=ADMIN)
    if count:
        await conn.append("jobs", new_events(count))
    node.faults.delay(ROUND_TRIP)


def listen(conn, handle, **options):
    return GroupListener(conn, "jobs", "g", handle, **options)


@asynccontextmanager
async def replicas(node, count, handle, **options):
    async with AsyncExitStack() as stack:
        for _ in range(count):
            conn = await stack.enter_async_context(connected(node))
            await stack.enter_async_context(running(listen(conn, handle, **options)))
        yield


async def windows(node):
    """Return the window of each consumer."""
    async with open_admin(node.settings, connect=node.connect) as admin:
        return [each.available + each.in_flight for each in (await admin.group("jobs", "g")).connections]


async def parked(node):
    async with connected(node, username=ADMIN.login) as conn:
        return await read_numbers(conn, PARKED, missing_ok=True)


# --- growing


async def test_a_backlog_takes_few_round_trips_and_keeps_its_order(node, conn, caplog):
    await queue(node, conn, 3000)
    worker = Worker()
    async with running(listen(conn, worker)):
        await worker.until_done(3000, within=20 * ROUND_TRIP)
    assert worker.begun == list(range(3000))
    assert worker.retry_counts.keys() == {0, 1}
    assert worker.retry_counts[1] <= 4
    assert logged(caplog, logging.WARNING) == []


@pytest.mark.parametrize(("count", "options"), [(2, {}), (1, {"concurrency": 4})])
async def test_replicas_and_tasks_share_a_backlog(node, conn, count, options):
    await queue(node, conn, 3000)
    worker = Worker()
    async with replicas(node, count, worker, **options):
        await worker.until_done(3000, within=1)
        await trio.sleep(40)
    assert (worker.duplicates, await parked(node)) == (0, [])


@pytest.mark.parametrize(("version", "stream"), [("26.1", ALL), ("20.10", "jobs"), ("3.9.4", "jobs")])
async def test_the_window_grows_neither_on_the_log_nor_over_tcp(node, conn, stream):
    await conn.create_persistent(stream, "g", PersistentSettings(start_from=START), credentials=ADMIN)
    await conn.append("jobs", new_events(300))
    node.faults.delay(ROUND_TRIP)
    worker = Worker()
    async with running(GroupListener(conn, stream, "g", worker)):
        await worker.until_done(300, within=10)
    assert worker.retry_counts.keys() == {0}
    assert trio.current_time() > 150 * ROUND_TRIP


@pytest.mark.parametrize(("seconds", "concurrency", "window"), [(0.01, 1, 100), (0.04, 4, 100), (0.1, 1, 2)])
async def test_the_window_is_the_work_of_a_second(node, conn, seconds, concurrency, window):
    await queue(node, conn, 1000)
    async with running(listen(conn, Worker(lambda _: seconds), concurrency=concurrency)):
        await trio.sleep(5)
        assert await windows(node) == [pytest.approx(window, rel=0.02)]


async def test_in_flight_fixes_the_window(node, conn):
    await queue(node, conn, 300)
    worker = Worker()
    async with running(listen(conn, worker, in_flight=2)):
        await worker.until_done(300, within=10)
    assert worker.retry_counts == {0: 300}


async def test_a_listener_that_keeps_up_never_leaves(node, conn):
    await queue(node, conn, 0)
    worker = Worker()
    async with running(listen(conn, worker)):
        for _ in range(10):
            await conn.append("jobs", new_events(30))
            await trio.sleep(1)
    assert worker.retry_counts == {0: 300}


async def test_the_window_follows_a_steady_flow_and_the_end_of_that(node, conn):
    await queue(node, conn, 0)
    worker = Worker()
    async with running(listen(conn, worker)):
        for step in range(100):
            await conn.append("jobs", new_events(20))
            await trio.sleep(0.07)
            if step == 50:
                redelivered = worker.retry_counts[1]
        await worker.until_done(2000, within=0.2)
        assert worker.retry_counts[1] == redelivered
        await trio.sleep(4)
        assert await windows(node) == [2]


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"max_retry_count": 9}, "its group has a max_retry_count below 10"),
        ({"message_timeout": 29}, "its group has a message_timeout below 30"),
        ({"subscriber_max_count": 5}, "its group has a subscriber_max_count"),
        ({"named_consumer_strategy": ConsumerStrategy.PINNED}, "its group is not round-robin"),
    ],
)
async def test_settings_without_room_keep_the_window_small(node, conn, caplog, settings, reason):
    caplog.set_level(logging.INFO)
    await queue(node, conn, 300, **settings)
    worker = Worker()
    async with running(listen(conn, worker)):
        await worker.until_done(300, within=10)
    assert worker.retry_counts == {0: 300}
    assert sum(f"2 events per round trip, because {reason}." in text for text in logged(caplog, logging.INFO)) == 1


async def test_unknown_settings_keep_the_window_small(node, conn, caplog, monkeypatch):
    async def show_nothing(*_):
        await trio.lowlevel.checkpoint()

    # That is the answer of servers before 22.10.
    monkeypatch.setitem(HANDLERS, ReadInfo, show_nothing)
    caplog.set_level(logging.INFO)
    await queue(node, conn, 300)
    worker = Worker()
    async with running(listen(conn, worker)):
        await worker.until_done(300, within=10)
    assert worker.retry_counts == {0: 300}
    assert "because the settings of its group are unknown." in caplog.text


async def test_redeliveries_do_not_make_the_window_grow(node, conn):
    """One of them may be an event that ends the process."""
    await queue(node, conn, 300)
    async with conn.subscribe_persistent("jobs", "g", in_flight=300):
        await trio.sleep(1)
    worker = Worker()
    async with running(listen(conn, worker)):
        await worker.until_done(300, within=10)
    assert worker.retry_counts == {1: 300}


@pytest.mark.parametrize(("small", "overflows"), [(0, 0), (100, 1)])
@pytest.mark.parametrize("part", ["data", "metadata"])
async def test_large_events_get_a_window_that_fits_the_buffer(node, conn, caplog, *, small, overflows, part):
    await queue(node, conn, small)
    await conn.append("jobs", [NewEvent("Large", **{part: bytes(1000)}) for _ in range(700)])
    worker = Worker(lambda _: 0.001)
    async with connected(node, buffer_bytes=200_000) as other, running(listen(other, worker)):
        await worker.until_done(small + 700, within=20)
    assert caplog.text.count("waited for their consumer. That is more than buffer_bytes (200,000)") == overflows
    assert "message_timeout" not in caplog.text
    assert worker.duplicates == 0


# --- handlers that turn slow


@pytest.mark.parametrize(("count", "options"), [(1, {}), (2, {}), (2, {"concurrency": 3})])
@pytest.mark.parametrize(
    "seconds",
    [
        pytest.param(lambda number: number >= 400, id="for good"),
        pytest.param(lambda number: 27 * (number == 400), id="once"),
        pytest.param(lambda number: max(0, number - 100) ** 2 / 200_000, id="gradually"),
    ],
)
async def test_a_handler_that_turns_slow_gets_each_event_once(node, conn, count, options, seconds):
    await queue(node, conn, 600)
    worker = Worker(seconds)
    async with replicas(node, count, worker, **options):
        await worker.until_done(600, within=300)
        await trio.sleep(40)
    assert (worker.duplicates, await parked(node)) == (0, [])
    assert max(worker.retry_counts) <= 3 * count


@pytest.mark.parametrize("seconds", [0.2, 12])
async def test_a_handler_that_begins_to_block_trio_gets_each_event_once(node, conn, autojump_clock, seconds):
    def block(number):
        if 400 <= number < 400 + 60 / seconds:
            autojump_clock.jump(seconds)

    await queue(node, conn, 1500)
    worker = Worker(block)
    async with running(listen(conn, worker)):
        await worker.until_done(1500, within=200)
    assert worker.begun == list(range(1500))


async def test_other_tasks_run_between_calls_that_block_trio(node, conn, nursery, autojump_clock):
    def block(number):
        if 400 <= number < 420:
            autojump_clock.jump(0.02)

    async def watch():
        while True:
            await trio.sleep(0.001)
            noticed.add(len(worker.begun))

    noticed = set()
    await queue(node, conn, 1500)
    worker = Worker(block)
    nursery.start_soon(watch)
    async with running(listen(conn, worker)):
        await worker.until_done(1500, within=5)
    assert len(noticed & set(range(400, 420))) >= 5


async def test_a_stuck_call_parks_nothing_and_is_not_repeated(node, conn):
    await queue(node, conn, 600)
    worker = Worker(lambda number: 400 * (number == 400))
    async with running(listen(conn, worker)):
        await trio.sleep(400)
        await worker.until_done(600, within=10)
    assert (worker.duplicates, await parked(node)) == (0, [])


async def test_a_stuck_call_that_fails_is_parked_without_another_call(node, conn):
    async def handle(event):
        await worker(event)
        if event.number == 400:
            raise KeyError

    await queue(node, conn, 600)
    worker = Worker(lambda number: 45 * (number == 400))
    async with running(listen(conn, handle, on_error=Park())):
        await worker.until_done(600, within=60)
    assert (worker.duplicates, await parked(node)) == (0, [400])


async def test_the_ack_of_a_stuck_call_counts_for_the_redelivery_to_another_consumer(node, conn):
    await queue(node, conn, 600)
    worker = Worker(lambda number: 45 * (number == 400))
    async with running(listen(conn, worker)):
        await worker.until_done(400, within=1)
        await trio.sleep(35)
        async with conn.subscribe_persistent("jobs", "g", in_flight=1) as events:
            assert (await anext(events)).number == 400
            await worker.until_done(401, within=11)
            with trio.fail_after(1):
                assert (await anext(events)).number > 400


@pytest.mark.parametrize("ending", ["stop", "cancel"])
async def test_a_stuck_call_parks_nothing_while_the_listener_ends(node, conn, ending):
    async def handle(event):
        with trio.CancelScope(shield=True):
            await worker(event)

    await queue(node, conn, 600)
    worker = Worker(lambda number: 400 * (number == 400))
    listener = listen(conn, handle)
    async with trio.open_nursery() as nursery:
        await nursery.start(listener.run)
        await worker.until_done(400, within=1)
        listener.stop() if ending == "stop" else nursery.cancel_scope.cancel()
    assert (worker.begun, await parked(node)) == (list(range(401)), [])


@pytest.mark.parametrize("slow", [3, 600], ids=["before the growth", "after it"])
async def test_one_slow_call_holds_back_no_other_event(node, conn, slow):
    await queue(node, conn, 1500)
    worker = Worker(lambda number: 25 if number == slow else 0.005)
    async with running(listen(conn, worker, concurrency=4)):
        await worker.until_done(1499, within=15)
        await trio.sleep(4)
        await conn.append("jobs", new_events(20))
        await worker.until_done(1519, within=1)
        await worker.until_done(1520, within=25)
    assert worker.duplicates == 0


async def test_free_tasks_move_on_to_the_next_stay_without_exceeding_the_concurrency(node, conn):
    async def handle(event):
        at_once.append(len(worker.begun) - len(worker.done) + 1)
        await worker(event)

    at_once = []
    await queue(node, conn, 1500)
    worker = Worker(lambda number: 25 if number == 400 else 0.5 if number > 400 else 0.005)
    async with running(listen(conn, handle, concurrency=4)):
        await worker.until_done(500, within=20)
        await worker.until_done(1500, within=200)
    assert (worker.duplicates, max(at_once)) == (0, 4)


async def test_an_event_that_is_nacked_with_retry_is_handled_again_in_the_next_stay(node, conn):
    async def handle(event):
        await worker(event)
        if event.number == 400 and worker.begun.count(400) == 1:
            raise KeyError

    await queue(node, conn, 600)
    worker = Worker(lambda number: 5 * (number == 400))
    async with running(listen(conn, handle, on_error=NakAction.RETRY)):
        await trio.sleep(20)
    assert (worker.begun.count(400), worker.duplicates, len(worker.done)) == (2, 1, 600)


# --- the server


async def test_lost_connections_repeat_and_park_nothing(node, conn):
    await queue(node, conn, 1500)
    worker = Worker(lambda _: 0.001)
    async with running(listen(conn, worker)):
        await worker.until_done(400, within=2)
        node.faults.kill_connections()
        await trio.sleep(1)
        assert (await windows(node), worker.duplicates) == ([2], 0)
        for _ in range(12):
            node.faults.kill_connections()
            await trio.sleep(0.5)
        await worker.until_done(1500, within=60)
    assert await parked(node) == []


async def test_the_settings_of_an_update_apply_to_a_window_that_has_grown(node, conn):
    await queue(node, conn, 3000)
    worker = Worker(lambda _: 0.002)
    async with running(listen(conn, worker)):
        await worker.until_done(400, within=2)
        await conn.update_persistent("jobs", "g", PersistentSettings(max_retry_count=0), credentials=ADMIN)
        await trio.sleep(3)
        assert await windows(node) == [2]


async def test_the_events_of_a_recreated_group_are_handled_again(node, conn, nursery):
    await queue(node, conn, 600)
    worker = Worker()
    async with running(listen(conn, worker)):
        await trio.sleep(5)
        nursery.start_soon(partial(conn.delete_persistent, "jobs", "g", credentials=ADMIN))
        await trio.sleep(0.01)
        await conn.create_persistent("jobs", "g", PersistentSettings(start_from=550), credentials=ADMIN)
        await trio.sleep(5)
    assert worker.begun == [*range(600), *range(550, 600)]


async def test_a_deleted_group_ends_a_listener_whose_window_has_grown(node, conn):
    async def handle(event):
        if event.number == 400:
            await conn.delete_persistent("jobs", "g", credentials=ADMIN)

    await queue(node, conn, 3000)
    with pytest.raises(GroupNotFound), trio.fail_after(10):
        await listen(conn, handle).run()


async def test_it_gets_through_a_slow_start_of_the_server(node, conn):
    await queue(node, conn, 2000)
    worker = Worker(lambda _: 0.001)
    async with running(listen(conn, worker)):
        await worker.until_done(400, within=2)
        node.faults.restart(100)
        await trio.sleep(99.99)
        node.faults.starting()
        await worker.until_done(2000, within=60)


async def test_it_gets_through_an_election(version, autojump_clock):
    async with open_service_cluster(port=None, version=version) as cluster:
        leader = cluster.master
        nodes = [node.settings.web_endpoint for node in cluster.nodes]
        settings = Settings(nodes=nodes, grpc=version == "26.1", username=SERVICE.login, password=SERVICE.password)
        async with open_connection(settings, connect=cluster.connect) as conn:
            await queue(leader, conn, 2000)
            worker = Worker(lambda _: 0.001)
            async with running(listen(conn, worker)):
                await worker.until_done(400, within=2)
                leader.faults.kill()
                await worker.until_done(2000, within=60)
