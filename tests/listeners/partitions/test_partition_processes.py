"""Three replicas with partitions, in processes of their own, through random faults and rolling deploys under load."""

import json
from collections import defaultdict
from contextlib import suppress
from random import Random

import pytest
import trio

from tests.listeners.partitions.partitioned import Shop, clear, handled, rows, until_shared
from tests.listeners.partitions.partitioned_replica import BROKEN, CHILDREN, FLAKY, KEYS, PARENTS
from tests.listeners.runners.patching import Patcher
from tests.sessions.steps import GRPC, TCP
from tests.support.listening import running
from tests.support.postgres import free_port, query
from tests.support.read_models import until
from tests.support.replica_processes import node, start, suffer, url_of
from trio_extreme import (
    ConnectionLost,
    NewEvent,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    PostgresCheckpoints,
    Settings,
    StreamMetadata,
    open_connection,
)

__all__ = ["node", "start"]

pytestmark = pytest.mark.postgres

DEAD_LETTERS = "SELECT 1 FROM trio_extreme_dead_letters"
REPLICA = "tests.listeners.partitions.partitioned_replica"
FAULTS = [
    *((target, fault) for target in ("replica", "database", "server") for fault in ("kill", "freeze", "stop")),
    *(("replica", "kill"), ("replica", "freeze"), ("deploy", "number"), ("deploy", "number"), ("deploy", "key")),
    *(("table", "rebuild"), ("host", "fail_over")),
]
# While there are entries, another key is rejected.
WITH_DEAD_LETTERS = [*(each for each in FAULTS if each != ("deploy", "key")), *[("deploy", "handler")] * 3]
NEXT_HANDLER = {"broken": "disastrous", "disastrous": "fixed", "fixed": "broken"}


class Inexact(AssertionError):
    """An event was repeated, skipped or out of order."""


class Day:
    """The programs of one run, and the orders that were written."""

    def __init__(self, start, dsn, url, random, options, *, handler):
        self.written = defaultdict(list)
        self.should_end = False
        self.layouts = set()
        self.number, self.key, self.handler = 6, 0, handler
        self.most_dead_letters = 0
        self._dsn = dsn
        self._random = random
        self._start = lambda: start(
            REPLICA, url, dsn, self.number, "--key", self.key, *options, *[f"--handler={self.handler}"] * bool(handler)
        )
        self.replicas = [self._start() for _ in range(3)]

    async def write(self, conn):
        """Append one event after another, each exactly once, whatever happens to the server."""
        random = Random(self._random.random())
        while not self.should_end:
            stream, event = f"order-{random.randrange(24)}", NewEvent("Placed")
            parents = sorted(each for each in PARENTS if self.written.get(each))
            if self.handler and stream in CHILDREN and parents:
                parent = random.choice(parents)
                event = NewEvent.json("Placed", [parent, self.written[parent][-1]])
            number = len(self.written[stream])
            while len(self.written[stream]) == number:
                with suppress(ConnectionLost, NotReady, OperationTimedOut, OutcomeUnknown):
                    await conn.append(stream, event, expected=number - 1)
                    self.written[stream].append(number)
                await trio.sleep(0.02)

    async def deploy(self, change):
        """Replace one replica after another, each when its successor has started."""
        if change == "key":
            self.key = 1 - self.key
        elif change == "handler":
            self.most_dead_letters = max(self.most_dead_letters, len(query(self._dsn, DEAD_LETTERS)))
            self.handler = NEXT_HANDLER[self.handler]
        else:
            self.number = self._random.choice([each for each in (2, 3, 5, 8, 13) if each != self.number])
        for index, old in enumerate(self.replicas):
            self.replicas[index] = self._start()
            await self.replicas[index].started()
            old.kill()
        await until(lambda: len(rows(self._dsn)) == self.number, 0.1)

    def check(self):
        """Return the model. Each order must have its first events, once and in order."""
        assert [replica.process.poll() for replica in self.replicas] == [None] * 3
        self.layouts.add(rows(self._dsn)["sales"].partition(": ")[0])
        model = handled(self._dsn)
        for stream, numbers in model.items():
            if numbers != list(range(len(numbers))):
                raise Inexact(stream, numbers)
        return model

    async def catch_up(self):
        """Wait until what has been written is handled. A rebuild may take any time, as long as it moves."""
        counts = {stream: len(numbers) for stream, numbers in self.written.items()}
        counts |= dict.fromkeys({"broken": BROKEN, "disastrous": counts}.get(self.handler, ()), 0)
        model = self.check()
        while any(len(model.get(stream, [])) < count for stream, count in counts.items()):
            await until(lambda: self.check() != model, 0.1)  # noqa: B023 - it is called at once
            model = self.check()


async def fail_over(postgres, day):
    """Change to a replica of the database that lacks the last commits, and is read-only at first."""
    await trio.to_thread.run_sync(postgres.copy_to_replica)
    await trio.sleep(1)
    await day.catch_up()
    await trio.to_thread.run_sync(postgres.fail_over)
    try:
        await trio.sleep(2)
    finally:
        query(postgres.dsn, "SELECT pg_promote()")


@pytest.fixture
def live(start, postgres, dsn, tmp_path):
    """A function that runs a day with this many faults."""

    async def run(version, count, *options, faults=FAULTS, handler=None):
        random, port, http_port = Random(f"{version} {count}"), free_port(), free_port()
        where = ["--port", port, "--http-port", http_port, "--persist", tmp_path / "events.db"]
        server = start("trio_extreme", "serve", "--as", version, *where, "--json")
        assert json.loads(await server.started())["http_port"] == http_port
        url = url_of(port if version == TCP else http_port, version)
        day = Day(start, dsn, url, random, options, handler=handler)
        for replica in day.replicas:
            await replica.started()
        chosen = [each for _ in range(count // len(faults)) for each in random.sample(faults, len(faults))]
        async with open_connection(Settings.from_url(url).replace(max_reconnect_delay=0.5)) as conn:
            script = Shop(conn, dsn).listener()
            patcher = Patcher(dsn, "SELECT stream, number FROM handled")
            for stream in sorted(BROKEN | FLAKY)[::2] if handler else ():
                await conn.set_metadata(stream, StreamMetadata(max_count=2))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(day.write, conn)
                nursery.start_soon(patcher.run, lambda: Shop(conn, dsn).listener(**KEYS[day.key]))
                for target, fault in chosen:
                    print(target, fault)
                    if target == "table":
                        await day.catch_up()
                        await script.rebuild(clear)
                    elif target == "host":
                        await fail_over(postgres, day)
                    elif target == "deploy":
                        await day.catch_up()
                        await day.deploy(fault)
                    else:
                        victims = {"replica": random.choice(day.replicas), "database": postgres, "server": server}
                        await suffer(victims[target], fault, random)
                    # Otherwise the next fault hits them while they recover.
                    if random.random() < 0.7:
                        await day.catch_up()
                while day.handler not in (None, "fixed"):
                    await day.deploy("handler")
                day.should_end = True
                patcher.stop()
            await day.catch_up()
            await script.reached(await conn.head())
            assert day.check() == day.written
            await patcher.check(Shop(conn, dsn).listener(**KEYS[day.key]))
        return day

    return run


async def test_each_event_is_applied_once_and_in_order_through_a_kill_a_restart_and_a_deploy(live):
    day = await live(TCP, 3, faults=[("replica", "kill"), ("database", "stop"), ("deploy", "number")])
    assert day.number != 6
    assert any(f" {day.number} partitions " in layout for layout in day.layouts)


@pytest.mark.long
@pytest.mark.parametrize("version", [TCP, GRPC])
async def test_each_event_counts_once_and_in_order_through_faults_and_deploys(live, dsn, version):
    day = await live(version, 2 * len(FAULTS))
    assert len(day.layouts) >= 4
    assert len(query(dsn, "SELECT DISTINCT pid FROM handled")) >= 2


@pytest.mark.parametrize(
    ("version", "faults"),
    [
        (TCP, [("replica", "kill"), ("deploy", "number")]),
        *(pytest.param(version, WITH_DEAD_LETTERS, marks=pytest.mark.long) for version in (TCP, GRPC)),
    ],
)
async def test_dead_letters_leave_the_model_of_a_day_without_failures(live, dsn, version, faults):
    day = await live(version, len(faults), faults=faults, handler="broken")
    assert day.most_dead_letters > 4
    assert query(dsn, DEAD_LETTERS) == []


@pytest.mark.long
@pytest.mark.parametrize("bug", ["overtaking", "early_removal"])
async def test_a_planted_bug_of_the_dead_letters_is_caught(live, bug):
    with pytest.RaisesGroup(Inexact, flatten_subgroups=True, allow_unwrapped=True):
        await live(TCP, 12, f"--bug={bug}", faults=[("replica", "kill"), ("deploy", "number")], handler="broken")


@pytest.mark.long
async def test_the_rows_keep_the_model_exact_even_if_the_locks_fail(live):
    await live(TCP, 3, "--bug=shared_locks", faults=[("replica", "freeze"), ("replica", "kill"), ("database", "stop")])


@pytest.mark.long
@pytest.mark.parametrize("bug", ["two_owners", "passed_event"])
async def test_a_planted_bug_is_caught(live, bug):
    with pytest.RaisesGroup(Inexact, flatten_subgroups=True, allow_unwrapped=True):
        await live(TCP, 30, f"--bug={bug}", faults=[("replica", "kill"), ("replica", "freeze")])


@pytest.mark.long
@pytest.mark.parametrize("place", ["transaction", "pipeline", "copy"])
async def test_the_partitions_of_a_frozen_replica_are_taken_over(conn, node, start, dsn, place):
    shop = Shop(conn, dsn)
    frozen = start(REPLICA, url_of(node.port), dsn, 4, "--halt", place)
    await frozen.started()
    await shop.write()
    await until(frozen.is_frozen)
    async with running(listener := shop.listener(checkpoints=PostgresCheckpoints(dsn, timeout=2))):
        with trio.fail_after(15):
            await shop.check(listener)
        frozen.thaw()
        await until_shared([listener], 2)
        await shop.write()
        await shop.check(listener)
