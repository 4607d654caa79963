"""A replica in a process of its own: `python -m tests.listeners.partitions.partitioned_replica URL DSN NUMBER`."""

import argparse
import os
import time
from random import random

import trio

from tests.listeners.partitions.partitioned import INSERT, ORDERS, SETUP
from tests.listeners.runners.replica import HALTS
from trio_extreme import ALL, DeadLetter, Handlers, Listener, PostgresCheckpoints, Settings, Skip, open_connection
from trio_extreme.checkpoints.sql.dead_letters import DeadLetterTable
from trio_extreme.checkpoints.sql.session import session_in
from trio_extreme.checkpoints.sql.statements import BY_DIALECT, POSTGRES
from trio_extreme.listeners.dead_letters.queues import KeyQueues
from trio_extreme.listeners.partitions import replica
from trio_extreme.listeners.partitions.feeds import Feeds
from trio_extreme.listeners.partitions.locks import Locks
from trio_extreme.listeners.partitions.rebalancing import plan


def plant_shared_locks():
    """Let every replica believe that it owns partitions which another has. The rows alone must keep the model exact."""
    take_census = Locks.take_census

    async def try_take(self, number):
        self.owned.add(number)
        return True

    async def see_no_owner(self, stored):
        return (await take_census(self, stored))._replace(owned=set())

    def take_all(pid, asked, stored, census):
        return plan(pid, asked, stored, census)._replace(share=stored.partitions)

    async def release(self, number):
        self.owned.remove(number)

    replica.plan = take_all
    Locks.try_take, Locks.take_census, Locks.release = try_take, see_no_owner, release


def plant_two_owners():
    """The same, and a transaction moves a row from any text."""
    plant_shared_locks()
    blind = POSTGRES.compare_and_swap.replace("AND checkpoint = %s", "AND checkpoint || %s <> ''")
    BY_DIALECT["postgresql"] = POSTGRES._replace(compare_and_swap=blind)


def plant_passed_event():
    """Let a partition that is taken over join the running feed, past the events that came while it was another's."""
    find_feed = Feeds._find_feed
    Feeds._find_feed = lambda self, after: next((f for f in self._running if f.queues), None) or find_feed(self, after)


def plant_overtaking():
    """Let a partition that is taken over forget its blocked keys."""
    load = KeyQueues.load

    async def load_nothing(self, *arguments):
        await load(self, *arguments)
        self.note_cleared()

    KeyQueues.load = load_nothing


def plant_early_removal():
    """Let a retry remove its entry in a transaction before that of the handler."""
    retry = KeyQueues._retry

    async def remove_and_retry(self, head, event):
        await self._progress.handle_again(lambda _, db: DeadLetterTable(session_in(db)).remove_head(head), None)
        return await retry(self, head, event)

    KeyQueues._retry = remove_and_retry
    KeyQueues._remove_and_handle = lambda self, head, given, db: self._handle(given, db)


BUGS = {
    "shared_locks": plant_shared_locks,
    "two_owners": plant_two_owners,
    "passed_event": plant_passed_event,
    "overtaking": plant_overtaking,
    "early_removal": plant_early_removal,
}
BROKEN, FLAKY = ({f"order-{number}" for number in numbers} for numbers in (range(4), range(4, 10)))
"""With dead letters, the broken handler rejects every fifth event of these, and both fail now and then for those."""
PARENTS, CHILDREN = ({f"order-{number}" for number in numbers} for numbers in (range(10, 16), range(16, 24)))
"""With dead letters, each event of a child names an event of a parent, whose row its handler requires."""
PARENT = "SELECT FROM handled WHERE stream = %s AND number = %s"
KEYS = {0: {}, 1: {"key": lambda event: event.stream[::-1]}}


async def main(arguments):
    handlers, halts = Handlers(), [HALTS[arguments.halt]] if arguments.halt else []

    @handlers.otherwise
    async def insert(event, db):
        if event.number % 2:
            db.defer(INSERT, [event.stream, event.number, os.getpid()])
        else:
            await db.execute(INSERT, [event.stream, event.number, os.getpid()])
        if halts:
            await db.run(halts.pop())
        if arguments.handler == "disastrous":
            raise NameError
        if event.data and not await db.run(lambda raw: raw.execute(PARENT, event.json()).fetchall()):
            raise LookupError
        if arguments.handler == "broken" and event.stream in BROKEN and event.number % 5 == 1:
            raise KeyError
        if arguments.handler and event.stream in FLAKY and random() < 0.1:
            raise TimeoutError
        # So that faults often hit an open transaction, though not during a whole rebuild.
        if time.time() - event.created.timestamp() < (5 if arguments.handler else 1):
            await trio.sleep(0.05)

    store = PostgresCheckpoints(
        arguments.dsn, setup=f"{SETUP}; CREATE TABLE IF NOT EXISTS seen (number INTEGER, pid INTEGER)", timeout=2
    )
    settings = Settings.from_url(arguments.url).replace(max_reconnect_delay=0.5, opening_timeout=600)
    # With Skip, a lost database that is taken for the handler's fault loses an event.
    options = {"name": "sales", "filter": ORDERS, "batch": 20, "on_error": Skip(), "concurrency": 3}
    async with open_connection(settings) as conn, trio.open_nursery() as nursery:
        options |= KEYS[arguments.key] | ({"on_error": DeadLetter()} if arguments.handler else {})
        await nursery.start(
            Listener(conn, ALL, handlers, checkpoints=store, partitions=arguments.number, **options).run
        )
        print("started", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("url")
    parser.add_argument("dsn")
    parser.add_argument("number", type=int, help="of partitions")
    parser.add_argument("--key", type=int, choices=KEYS, default=0)
    parser.add_argument("--handler", choices=["broken", "disastrous", "fixed"], help="use dead letters")
    parser.add_argument("--halt", choices=HALTS, help="where the first transaction stands still")
    parser.add_argument("--bug", choices=BUGS, help="a bug to plant")
    given = parser.parse_args()
    if given.bug:
        BUGS[given.bug]()
    trio.run(main, given)
