"""A read model whose handler fails for chosen streams. It records each event, so a repeat or a wrong order shows."""

from collections import defaultdict

import trio

from tests.support.listening import running
from trio_extreme import ALL, DeadLetter, Filter, Handlers, Listener, NewEvent
from trio_extreme.listeners.transactions import TransactionalProgress

SETUP = "CREATE TABLE IF NOT EXISTS booked (turn INTEGER, stream TEXT, number INTEGER)"
TABLE = "trio_extreme_dead_letters"
# A logged traceback shows source lines, so the message must not be in the line that raises it.
SECRET = "the card 4111 is unknown"
ACCOUNTS = Filter.by_stream("account-")


class Bank:
    """Writes to accounts, and makes listeners that book their events. `bad` has the `(stream, number)` that fail."""

    def __init__(self, conn, store, query):
        self.conn, self.store, self.query = conn, store, query
        self.bad = set()
        self.error = KeyError
        self.written = defaultdict(list)
        #: The time, the stream and the number of each failure.
        self.failures = []
        self._turn = 0

    async def book(self, given, db):
        for event in given if isinstance(given, list) else [given]:
            self._turn += 1
            await db.execute(f"INSERT INTO booked VALUES ({self._turn}, '{event.stream}', {event.number})")  # noqa: S608
            if (event.stream, event.number) in self.bad:
                self.failures.append((trio.current_time(), event.stream, event.number))
                raise self.error(SECRET)

    @property
    def handlers(self):
        handlers = Handlers()
        handlers.otherwise(self.book)
        return handlers

    async def clear(self, db):
        await db.execute("DELETE FROM booked")

    def listener(self, handle=None, stream=ALL, **options):
        defaults = {"checkpoints": self.store(), "name": "balances", "on_error": DeadLetter()}
        defaults["adds_to"] = {"other": ["booked"]}
        defaults |= {"filter": ACCOUNTS} if stream == ALL else {}
        return Listener(self.conn, stream, handle or self.book, **defaults | options)

    async def write(self, accounts="abc", rounds=3):
        """Append one event to each account, several times."""
        for _ in range(rounds):
            for account in accounts:
                numbers = self.written[f"account-{account}"]
                await self.conn.append(f"account-{account}", NewEvent.json("Paid", {"card": "4111"}))
                numbers.append(len(numbers))

    async def catch_up(self, listener):
        await listener.reached(await self.conn.head())

    def booked(self):
        numbers = defaultdict(list)
        for stream, number in self.query("SELECT stream, number FROM booked ORDER BY turn"):
            numbers[stream].append(number)
        return dict(numbers)

    def but(self, **numbers):
        """Return the complete model, with only these numbers for some accounts."""
        changed = self.written | {f"account-{account}": each for account, each in numbers.items()}
        return {stream: each for stream, each in changed.items() if each}

    async def until_whole(self, listener, seconds=30):
        with trio.fail_after(seconds):
            await self.catch_up(listener)
            while self.query(f"SELECT 1 FROM {TABLE}") or listener.status.dead_letters:  # noqa: ASYNC110, S608 - no event
                await trio.sleep(0.05)
        assert self.booked() == self.written


async def entries_of(listener):
    return [(entry.stream, entry.number, entry.error) for entry in await listener.dead_letters()]


async def counts_while_draining(bank, monkeypatch, after_commit, **options):
    """Return the count in the status at each retry. `after_commit(listener)` delays the news of each commit."""

    async def handle_again(*arguments):
        outcome = await original(*arguments)
        await after_commit(listener)
        return outcome

    async def handle(event, db):
        counts.append(listener.status.dead_letters)
        await bank.book(event, db)

    original, counts = TransactionalProgress.handle_again, []
    monkeypatch.setattr(TransactionalProgress, "handle_again", handle_again)
    bank.bad.clear()
    async with running(listener := bank.listener(handle, **options)):
        await bank.until_whole(listener)
    return counts
