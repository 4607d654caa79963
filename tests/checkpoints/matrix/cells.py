"""Runs one cell of the matrix: one handler, in one kind of listener, with one store.

Ten events alternate between two streams. Event 5 fails once after its insert, so each cell has a rollback. The listener
is restarted before the last two events. After an error, a handler that behaves takes over, as after a repair, because
some faults raise only after the damage.

The table is right if it has one row for each event, with the event's value, in the order of its stream. An event that
the listener has reported as skipped or parked must have no row.
"""

import asyncio
import logging
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count

import trio

from tests.checkpoints.matrix.calls import Call
from tests.checkpoints.matrix.handlers import HANDLERS, behaves
from tests.support.bridge_apis import BLOCKING, PATIENCE, opened
from trio_extreme import ALL, STOP, DeadLetter, Filter, NewEvent, Park, Retry, Skip, SubscriptionDropped
from trio_extreme.bridge.cancel_scopes import Cancelled

FAILS_ONCE = 5
BEFORE_RESTART = range(8)
AFTER_RESTART = range(8, 10)
OLD = range(6)
"""The events that the listener ignores, if a patch or a rebuild inserts their rows."""

MOST_CALLS = 12
"""A listener that calls the handler this often for one event would go on for ever."""

MOST_RUNS = 10
RETRY = Retry(3, backoff=0)

KINDS = {
    "retry": ("!memory", {"on_error": RETRY}),
    "dead": ("sqlite|postgres", {"on_error": DeadLetter()}),
    "skip": ("!memory", {"on_error": Skip()}),
    # The handler gets lists. With any other `batch`, it is in a `Handlers` object.
    "batch-list-retry": ("!memory", {"on_error": RETRY, "batch": 8}),
    "batch-dead": ("sqlite|postgres", {"on_error": DeadLetter(), "batch": 8}),
    "batch-park": ("!memory", {"on_error": Park("parked"), "batch": 8}),
    "batch-standby-retry": ("!memory", {"on_error": RETRY, "batch": 8, "standby": True}),
    "partitions-batch-dead": ("postgres", {"on_error": DeadLetter(), "batch": 8, "partitions": 2}),
    # The partitions take turns on one connection.
    "partitions-concurrency-retry": ("postgres", {"on_error": RETRY, "partitions": 2, "concurrency": 1}),
    "concurrency-retry": ("memory", {"on_error": RETRY, "concurrency": 3, "key": lambda event: event.stream}),
    "concurrency-park": ("memory", {"on_error": Park("parked"), "concurrency": 3, "key": lambda event: event.stream}),
    "patch": ("!memory", {}),
    "patch-atomic": ("!memory", {}),
    "rebuild": ("!memory", {}),
}
"""For each kind of listener, the condition for its stores, and its options. The words of its name are its tags."""

_GIVEN_UP = re.compile(r"(?:skipped|parked in \S+) <\w+ cell\d+-(\d)/(\d+) Counted>, whose handler raised (\w+)")


@dataclass
class Outcome:
    """The result of a cell."""

    #: The class name of the first exception that has ended a run, or that the handler has not raised on purpose.
    error: str | None = None
    #: Whether the listener has repeated an event until the handler was repaired.
    is_endless: bool = False
    #: A description of each fault in the tables.
    damage: list[str] = field(default_factory=list)


class Cell(logging.Handler):
    """A cell. It reads the listener's log, which alone tells which events were skipped."""

    _numbers = count()

    def __init__(self, handler, kind, store, settings):
        super().__init__(logging.ERROR)
        self.store = store
        self.tags = {*store.tags, *kind.split("-")}
        self.calls = Counter()
        self.kept = {}
        #: The events whose last call has failed on purpose.
        self.failed_on_purpose = set()
        self.tasks = []
        self.threads = ThreadPoolExecutor(2)
        self._handler = HANDLERS[handler][0]
        self._options = KINDS[kind][1]
        self._settings = settings
        self._api = store.api
        self._name = f"cell{next(self._numbers)}"
        self._outcome = Outcome()
        self._last_error = None
        # The events that the listener's own handler has seen, and the first that a patch has yet to insert.
        self._events = {}
        self._first = 0
        self._last_call = 0
        self._has_failed = False
        self._has_stopped = False
        self._given_up = set()
        self._rows_in_memory = []

    def run(self):
        """Run the cell, and return its outcome."""
        logger = logging.getLogger("trio_extreme.listeners")
        self.store.clear()
        logger.addHandler(self)
        try:
            with self.threads:
                self._api.run(self._run())
        finally:
            logger.removeHandler(self)
        self._check_tables()
        assert self._has_failed or FAILS_ONCE in self._given_up or self._outcome.damage, "the cell has had no rollback"
        return self._outcome

    def emit(self, record):
        """Note an event that the log reports as skipped or parked."""
        if found := _GIVEN_UP.search(record.getMessage()):
            n = int(found[1]) + 2 * int(found[2])
            self._given_up.add(n)
            self._note_failure_of(n, found[3])

    async def _run(self):
        async with opened(self._api, self._settings) as self._conn:
            self._start = await self._api.do(self._conn.head())
            self._memory = self.store.make() if "memory" in self.tags else None
            await self._append(BEFORE_RESTART)
            if self._is_maintenance:
                await self._restart_until_done(self._maintain)
            else:
                await self._try_run(partial(self._listen, drains=False))
            await self._append(AFTER_RESTART)
            await self._restart_until_done(self._listen)
            if self.tasks:
                for task in self.tasks:
                    task.cancel()
                await asyncio.gather(*self.tasks, return_exceptions=True)

    async def _append(self, numbers):
        for n in numbers:
            event = NewEvent.json("Counted", {"n": n, "value": 100 + n})
            self._written = await self._api.do(self._conn.append(f"{self._name}-{n % 2}", event))

    # --- the handler

    @property
    def _is_maintenance(self):
        return bool({"patch", "rebuild"} & self.tags)

    async def _handle(self, given, db=None):
        for event in given if isinstance(given, list) else [given]:
            if await self._handle_one(event, db) is STOP:
                self._has_stopped = True
                return STOP
        return None

    async def _handle_one(self, event, db):
        n = event.json()["n"]
        self.calls[n] += 1
        self.failed_on_purpose.discard(n)
        self._last_call = n
        if self.calls[n] == MOST_CALLS:
            self._outcome.is_endless = True
            self._handler = behaves
        call = Call(self, event, db)
        await call.audit()
        result = await self._handler(call)
        if n == FAILS_ONCE and not self._has_failed:
            self._has_failed = True
            call.fail()
        if result is not STOP:
            self._rows_in_memory += call.rows
        return result

    async def _handle_new(self, event, db):
        """Be the listener's own handler, while the one under test patches or rebuilds."""
        n = event.json()["n"]
        self._events[n] = event
        if n not in OLD:
            call = Call(self, event, db)
            await call.audit()
            await call.insert()

    def _as_function(self, function):
        """Return a coroutine function in the form that the API takes."""

        def plain(*args):
            try:
                return BLOCKING.run(function(*args))
            except RuntimeError as error:
                # A coroutine cannot raise StopIteration, but a plain function can.
                if isinstance(error.__cause__, StopIteration):
                    raise error.__cause__ from None
                raise

        return plain if self._api is BLOCKING else function

    def _note_error(self, name):
        self._outcome.error = self._outcome.error or name
        self._handler = behaves

    def _note_failure_of(self, n, name):
        if n not in self.failed_on_purpose:
            self._note_error(name)

    # --- listening

    @asynccontextmanager
    async def _running(self):
        module = self._api.module
        handle = self._as_function(self._handle_new if self._is_maintenance else self._handle)
        if "batch" in self.tags and "list" not in self.tags:
            handlers = module.Handlers()
            handlers.on("Counted")(handle)
            handle = handlers
        listener = module.Listener(
            self._conn,
            ALL,
            handle,
            checkpoints=self._memory or self.store.make(),
            name=self._name,
            filter=Filter.by_stream(f"{self._name}-"),
            start=self._start,
            **self._options,
        )
        async with self._api.block(module.run_listeners(listener)):
            yield listener

    async def _try_run(self, run):
        """Return the result of a run of the listener, or False if an exception ends it."""
        self._has_stopped = False
        async with self._api.fail_after(PATIENCE):
            try:
                return await run()
            except BaseException as error:  # noqa: ASYNC103 - a cancellation is raised again
                if self._is_interruption(error):
                    raise
                self._last_error = error
                if not (self._has_stopped and isinstance(error, SubscriptionDropped)):
                    self._note_error(type(error).__name__)
                return False  # noqa: ASYNC104 - as above

    async def _restart_until_done(self, run):
        for _ in range(MOST_RUNS):
            if await self._try_run(run):
                return
        raise AssertionError("the listener does not recover") from self._last_error

    async def _listen(self, *, drains=True):
        """Run a new listener up to the last event. Return whether it has no dead letter left."""
        async with self._running() as listener:
            await self._api.do(listener.reached(self._written))
            # A listener retries its dead letters when it starts. One that fails again waits for the next run.
            while drains and self._dead_letters() and listener.status.last_error is None:
                await self._api.sleep(0.01)
        letters = self._dead_letters()
        for stream, number, error in letters:
            if error is not None:
                self._note_failure_of(int(stream[-1]) + 2 * number, error)
        return not letters

    def _is_interruption(self, error):
        """Return whether an exception is meant for the test. A handler's own `CancelledError` is not."""
        if isinstance(error, asyncio.CancelledError):
            return "aio" in self.tags and asyncio.current_task().cancelling()
        return isinstance(error, KeyboardInterrupt | trio.Cancelled | Cancelled)

    def _dead_letters(self):
        if "dead" not in self.tags:
            return []
        sql = f"SELECT stream, event_number, error FROM trio_extreme_dead_letters WHERE listener = '{self._name}'"  # noqa: S608 - ours
        return self.store.database.query(sql)

    # --- patches and rebuilds

    async def _maintain(self):
        """Insert the rows of the old events with a patch or a rebuild. Return whether that is done."""
        async with self._running() as listener:
            await self._api.do(listener.reached(self._written))
            # The same listener tries again, because a failed attempt could leave something in its connection.
            for _ in range(MOST_CALLS):
                if await self._try_maintenance(listener):
                    await self._api.do(listener.reached(self._written))
                    return True
        return False

    async def _try_maintenance(self, listener):
        """Patch or rebuild once. Return whether all old events have their rows."""

        async def patch(event, db):
            return await self._handle(event, db) if event.json()["n"] in OLD else None

        async def clear(db):
            await Call(self, self._events[0], db).execute("DELETE FROM model")
            await self._handle([self._events[n] for n in OLD], db)

        is_atomic = bool({"atomic", "rebuild"} & self.tags)
        before = self._rows()
        calls = self.calls.total()
        self._has_stopped = False
        try:
            if "rebuild" in self.tags:
                await self._api.do(listener.rebuild(self._as_function(clear)))
            else:
                first = self._events[self._first].position
                await self._api.do(listener.patch(self._as_function(patch), first, atomic=is_atomic))
        except BaseException as error:  # noqa: ASYNC103 - a cancellation is raised again
            if not is_atomic:
                self._first = self._last_call
            elif (after := self._rows()) != before:
                self._outcome.damage.append(f"a failed transaction has changed {before} to {after}")
            if self._is_interruption(error) or self.calls.total() == calls:
                raise
            self._note_failure_of(self._last_call, type(error).__name__)
            return False  # noqa: ASYNC104 - as above
        if self._has_stopped:
            # Only an atomic patch commits the call that returns STOP.
            self._first = self._last_call + is_atomic
        return not self._has_stopped

    # --- the tables

    def _rows(self):
        if "memory" in self.tags:
            # Without transactions, an event can be handled again after a restart, even if it was parked.
            return [(n, value) for n, value in dict.fromkeys(self._rows_in_memory) if n not in self._given_up]
        return self.store.database.query("SELECT n, value FROM model ORDER BY id")

    def _check_tables(self):
        handled = [n for n in (*BEFORE_RESTART, *AFTER_RESTART) if n not in self._given_up]
        # A patch inserts its rows after those of later events.
        in_order = (lambda row: row[0]) if "patch" in self.tags else (lambda row: row[0] % 2)
        rows = sorted(self._rows(), key=in_order)
        if rows != sorted([(n, 100 + n) for n in handled], key=in_order):
            shown = [n if value == 100 + n else (n, value) for n, value in rows]
            self._outcome.damage.append(f"the table has {shown}, and {sorted(self._given_up)} were given up")
        if self.store.second is not None:
            # A second bind is outside the transaction, so it gets each event at least once.
            audited = {n for (n,) in self.store.second.query("SELECT n FROM audit")}
            if missing := sorted(set(handled) - audited):
                self._outcome.damage.append(f"the second bind lacks {missing}")
