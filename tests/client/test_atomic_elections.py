"""Seeded days of a cluster with elections, on which tasks transfer between accounts and others follow the result.

Every acknowledged transfer is in both accounts exactly once, a refused one in neither, and one in doubt in both or in
neither. A subscription to an index has every event once and in order, and a group on `$all` has every event.
"""

from collections import Counter
from random import Random

import pytest
import trio

from tests.support.service_user import ADMIN, SERVICE, open_service_cluster
from trio_extreme import (
    ALL,
    ANY,
    NO_STREAM,
    START,
    AppendConflict,
    Filter,
    NewAppend,
    NewEvent,
    NotMaster,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    PersistentSettings,
    open_connection,
)
from trio_extreme.wire.commands import Command

ACCOUNTS = [f"account-{letter}" for letter in "abc"]
NOT_DONE = (AppendConflict, NotMaster, NotReady, OperationTimedOut)
MIN_ELECTIONS, MAX_ELECTIONS = 2, 10
FEW_TRANSFERS = 10


class Day:
    def __init__(self, cluster, random):
        self.cluster = cluster
        self.random = random
        self.is_over = False
        #: By the type of a transfer's two events: their streams and numbers, or the class of the error.
        self.outcomes = {}
        self.indexed = []
        self.grouped = set()

    def connect(self):
        seeds = ",".join(f"{node.host}:{node.http_port}" for node in self.cluster.nodes)
        return open_connection(f"esdb://{SERVICE.login}:changeit@{seeds}?tls=false", connect=self.cluster.connect)

    async def transfer(self, conn):
        while not self.is_over:
            await trio.sleep(self.random.uniform(0, 0.5))
            name, appends = f"Transfer{len(self.outcomes)}", []
            self.outcomes[name] = OperationTimedOut
            try:
                for stream in self.random.sample(ACCOUNTS, 2):
                    expected = ANY if self.random.random() < 0.6 else await conn.last_number(stream)
                    appends.append(NewAppend(stream, NewEvent(name), NO_STREAM if expected is None else expected))
                results = await conn.append_atomically(appends)
                self.outcomes[name] = {(one.stream, result.last) for one, result in zip(appends, results, strict=True)}
            except (*NOT_DONE, OutcomeUnknown) as error:
                self.outcomes[name] = type(error)

    async def follow_index(self, conn):
        async with conn.subscribe_all(filter=Filter.by_index("$idx-ce-account")) as events:
            async for event in events:
                self.indexed.append(event.id)

    async def consume(self, conn):
        async with conn.subscribe_persistent(ALL, "audit") as events:
            async for event in events:
                self.grouped.add(event.id)
                await events.ack(event)

    async def break_things(self):
        for elections in range(1, MAX_ELECTIONS + 1):
            await trio.sleep(self.random.uniform(0.2, 0.5))
            master = await self.cluster.wait_for_master()
            master.faults.drop_reply(Command.WRITE_EVENTS, kill=self.random.random() < 0.5)
            await trio.sleep(self.random.uniform(0, 0.3))
            if self.random.random() < 0.7:
                self.cluster.resign(late=self.random.choice([0, 2]))
                await trio.sleep(3)
            else:
                self.cluster.kill(master)
                await trio.sleep(3)
                self.cluster.start(master)
            # Trio's random scheduling decides how many transfers succeed between two faults, whatever the seed.
            acknowledged = sum(isinstance(outcome, set) for outcome in self.outcomes.values())
            if elections >= MIN_ELECTIONS and acknowledged > FEW_TRANSFERS:
                break
        self.is_over = True


async def run_day(seed):
    async with open_service_cluster(port=None, version="26.1", random=Random(seed)) as cluster:
        day = Day(cluster, Random(seed))
        async with day.connect() as first, day.connect() as second, trio.open_nursery() as followers:
            settings = PersistentSettings(start_from=START, message_timeout=1)
            await first.create_persistent(
                ALL, "audit", settings, filter=Filter.by_stream("account-"), credentials=ADMIN
            )
            followers.start_soon(day.follow_index, first)
            followers.start_soon(day.consume, second)
            async with trio.open_nursery() as nursery:
                for conn in (first, first, second):
                    nursery.start_soon(day.transfer, conn)
                await day.break_things()
            await trio.sleep(10)
            log = [event async for event in first.read_all(filter=Filter.by_stream("account-"), require_master=True)]
            followers.cancel_scope.cancel()
    return day, log


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 20))])
@pytest.mark.slow
async def test_a_transfer_is_whole_and_written_once_or_not_at_all(seed, autojump_clock):
    day, log = await run_day(seed)
    counts = Counter(event.type for event in log)
    for name, outcome in day.outcomes.items():
        if isinstance(outcome, set):
            assert {(event.stream, event.number) for event in log if event.type == name} == outcome, name
        else:
            assert counts[name] in ((0, 2) if outcome is OutcomeUnknown else (0,)), (name, outcome)
    assert len(counts) > FEW_TRANSFERS
    assert day.indexed == [event.id for event in log]
    assert day.grouped == set(day.indexed)
