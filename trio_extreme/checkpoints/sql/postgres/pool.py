"""The connections on which partitions run their transactions. All listeners of a store share them.

Rule 1: a connection is borrowed for one transaction. It goes to the waiting listener that has the fewest.
Rule 2: connections are opened one at a time, while somebody waits. A borrower takes the first one that is free: behind
a full PgBouncer, the new one would wait for as long as the others stay open.
Rule 3: a listener that has had none for a second opens one above the limit, so hanging handlers starve nobody. Above
the limit, only a listener without a connection gets one.
Rule 4: the pool has no task. A borrower sends the heartbeats of its own connections, so it can end without waiting for
another listener. An idle connection gets none, and is closed before the server would end it.
Rule 5: after a login was refused, the pool is smaller for a while, so that others can log in.
Rule 6: retries that will probably fail get a quarter of the pool, and a quarter of each listener's limit.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass, field
from math import inf

import trio

from trio_extreme.checkpoints.base import DatabaseUnavailable
from trio_extreme.checkpoints.drivers.base import Connection, Database
from trio_extreme.checkpoints.drivers.callers import find_loop
from trio_extreme.checkpoints.sql.errors import is_conflict
from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.transactional import StalePlan
from trio_extreme.net.cleanup import defers_ctrl_c
from trio_extreme.net.nursery import open_plain_nursery

_CONNECTION_WAIT = 1.0
"""Seconds that a listener goes without any connection."""
_REFUSAL_DELAY = 10.0
_LONGEST_IDLE = 5.0

_RETRY_SHARE = 0.25


@dataclass
class _Registry:
    #: By the `id` of their store and by their loop, to which the connections of an async driver belong.
    pools: dict[tuple[int, object], Pool] = field(default_factory=dict)
    #: The indispensable connections that are being prepared, and since when.
    logins: dict[Connection, float] = field(default_factory=dict)


_registries = trio.lowlevel.RunVar[_Registry]("trio_extreme pools")


def _registry() -> _Registry:
    try:
        return _registries.get()
    except LookupError:
        _registries.set(_Registry())
        return _registries.get()


def make_room(database: Database) -> None:
    """Let the pools of all stores for a database give connections back, because it has refused a login."""
    for pool in _registry().pools.values():
        if repr(pool.database) == repr(database):
            pool.shrink()


@contextmanager
def logging_in(connection: Connection) -> Iterator[None]:
    """Make room for a connection whose first statement gets no answer in the block, as behind a full PgBouncer."""
    logins = _registry().logins
    logins[connection] = trio.current_time()
    try:
        yield
    finally:
        del logins[connection]


@contextmanager
def using_pool(store: object, database: Database, limit: int | None) -> Iterator[Pool]:
    """Yield the pool of a store, which exists for as long as somebody uses it."""
    pools = _registry().pools
    key = (id(store), find_loop())
    pool = pools.get(key) or Pool(database, limit)
    pools[key] = pool
    pool.users += 1
    try:
        yield pool
    finally:
        pool.users -= 1
        if not pool.users:
            del pools[key]


def _retry_slots(limit: float) -> trio.CapacityLimiter:
    return trio.CapacityLimiter(inf if limit == inf else max(1, int(limit * _RETRY_SHARE)))


class _Request:
    __slots__ = ("answered", "result", "since")

    def __init__(self) -> None:
        self.since = trio.current_time()
        self.answered = trio.Event()
        self.result: PostgresSession | Exception | None = None


class Pool:
    """The connections of one store."""

    def __init__(self, database: Database, limit: int | None) -> None:
        self.database = database
        self.users = 0
        #: The number of open connections.
        self.size = 0
        self.borrowers: list[PoolShare] = []
        #: The borrowers' keepers wait here while there is no connection.
        self.first_opened = trio.lowlevel.ParkingLot()
        self._limit = inf if limit is None else limit
        self.retry_slots = _retry_slots(self._limit)
        self._reserved = 0
        # A lower limit, and the time at which it ends.
        self._cap = inf
        self._cap_ends = -inf
        # With the time of its return, the newest last.
        self._idle: list[tuple[float, PostgresSession]] = []
        self._last_return: tuple[float, PostgresSession | None] = -inf, None
        #: Seconds after which an idle connection is closed.
        self.idle_time = min(_LONGEST_IDLE, database.timeout / 2)

    @property
    def _room(self) -> float:
        """How many more connections the limit allows. It is negative above the limit."""
        is_capped = trio.current_time() < self._cap_ends
        return min(self._limit - self._reserved, self._cap if is_capped else inf) - self.size

    @asynccontextmanager
    async def reserve(self) -> AsyncIterator[None]:
        """Count a connection that the caller opens itself. Wait at most a second for room."""
        deadline = trio.current_time() + _CONNECTION_WAIT
        self._reserved += 1
        try:
            while self._room < 0 and trio.current_time() < deadline:
                if self._idle:
                    self.close(self._idle.pop(0)[1])
                await trio.sleep(_CONNECTION_WAIT / 50)
            yield
        finally:
            self._reserved -= 1
            self.dispatch()

    def dispatch(self) -> None:
        """Give idle connections to those who wait, and begin to open another if that is not enough."""
        while (borrower := self._next_borrower()) is not None:
            if not self._idle:
                if self._room > 0 and not any(each.is_opening for each in self.borrowers):
                    borrower.start_opening()
                return
            since, session = self._idle.pop()
            if session.is_lost or trio.current_time() - since > self.idle_time:
                self.close(session)
            else:
                borrower.give(session)

    def _next_borrower(self) -> PoolShare | None:
        waiting = [each for each in self.borrowers if each.requests and len(each.held) < each.limit]
        if not waiting:
            return None
        chosen = min(waiting, key=lambda each: (len(each.held), each.requests[0].since))
        return chosen if not chosen.held or self._room + len(self._idle) > 0 else None

    def put(self, session: PostgresSession, *, is_new: bool = False) -> None:
        now = trio.current_time()
        (returned_at, returned) = self._last_return
        if is_new:
            self.size += 1
            self.first_opened.unpark_all()
        # A connection above the limit exists so that no listener starves. If another connection has just come back,
        # that one serves the waiting listeners, and this one can be closed.
        if not is_new and self._room < 0 and returned is not session and now - returned_at < _CONNECTION_WAIT / 2:
            self.close(session)
        else:
            self._idle.append((now, session))
            self._last_return = self._last_return if is_new else (now, session)
        self.dispatch()

    def close(self, session: PostgresSession) -> None:
        self.size -= 1
        self.borrowers[0].close_soon(session)

    def shrink(self) -> None:
        """Keep fewer connections for a while."""
        if self.size:
            self._cap = max(1, min(self.size + self._room, self.size - max(1, self.size // 4)))
            self._cap_ends = trio.current_time() + _REFUSAL_DELAY
            self.close_idle(0)

    def close_idle(self, seconds: float) -> None:
        while self._idle and trio.current_time() - self._idle[0][0] >= seconds:
            self.close(self._idle.pop(0)[1])

    def tidy(self) -> None:
        """Do what is due after some time."""
        self.close_idle(_CONNECTION_WAIT if self._room < 0 else self.idle_time)
        logins = _registry().logins
        now = trio.current_time()
        for connection, since in logins.items():
            if not connection.pid and now - since > _CONNECTION_WAIT:
                logins[connection] = now
                make_room(connection.database)
        self.dispatch()


class PoolShare:
    """One listener's use of a pool, for as long as it has its own connection, `main`."""

    def __init__(self, pool: Pool, main: PostgresSession, limit: int, on_refusal: Callable[[Exception], None]) -> None:
        self.limit = limit
        self.held: set[PostgresSession] = set()
        self.requests: deque[_Request] = deque()
        self.is_opening = False
        #: The keys of the shared locks that each of its transactions takes.
        self.marks: tuple[int, ...] = ()
        self._pool = pool
        self._main = main
        self._on_refusal = on_refusal
        self._retry_slots = _retry_slots(limit)
        self._returned_at = -inf
        # For each connection with a heartbeat under way, an event for its end.
        self._beating: dict[PostgresSession, trio.Event] = {}

    @asynccontextmanager
    async def joined(self) -> AsyncIterator[PoolShare]:
        """Use the pool during the block. All transactions must have ended before it does."""
        pool = self._pool
        async with open_plain_nursery() as self._nursery:
            pool.borrowers.append(self)
            self._nursery.start_soon(self._keep)
            try:
                yield self
            finally:
                # If the database was lost, the idle connections are probably lost too.
                if pool.borrowers == [self] or self._main.is_lost:
                    pool.close_idle(0)
                pool.borrowers.remove(self)
                self._nursery.cancel_scope.cancel()
                pool.dispatch()

    @asynccontextmanager
    async def borrow(self) -> AsyncIterator[PostgresSession]:
        session = await self._take()
        is_usable = True
        try:
            if session.is_apart_from(self._main):
                await session.part_from(self._main)
            yield session
        except DatabaseUnavailable as error:
            # Some errors end only on a new connection.
            is_usable = is_conflict(error) or isinstance(error, StalePlan)
            raise
        finally:
            try:
                if session in self._beating:
                    # Cancelling the heartbeat later could hit the transaction of another listener.
                    await self._end_heartbeat(session, self._beating[session])  # noqa: ASYNC102 - it is shielded
            finally:
                self._give_back(session, is_usable=is_usable and session.is_idle)

    @contextmanager
    def try_retry_slot(self) -> Iterator[bool]:
        """Yield whether the current task may retry a dead letter that will probably fail. This never waits."""
        limiters = (self._retry_slots, self._pool.retry_slots)
        fewest = 2
        for each, limit in zip(limiters, (self.limit, self._pool.size + self._pool._room), strict=True):
            # With a single slot, one slow retry would hold up all others. New events must keep a connection, and the
            # pool's room varies, so the second slot is decided here.
            if each.total_tokens <= fewest:
                each.total_tokens = fewest if limit > fewest else 1
        if not all(each.available_tokens for each in limiters):
            yield False
            return
        with ExitStack() as stack:
            for each in limiters:
                each.acquire_nowait()
                stack.callback(each.release_on_behalf_of, trio.lowlevel.current_task())
            yield True

    async def _take(self) -> PostgresSession:
        request = _Request()
        self.requests.append(request)
        self._pool.dispatch()
        try:
            while request.result is None:
                with trio.move_on_after(_CONNECTION_WAIT):
                    await request.answered.wait()
                is_starving = not self.held and trio.current_time() - self._returned_at >= _CONNECTION_WAIT
                if request.result is None and is_starving and not self.is_opening:
                    self.start_opening()
        except BaseException:
            if request.result is None:
                self.requests.remove(request)
            elif not isinstance(request.result, Exception):
                self._give_back(request.result, is_usable=True)
            raise
        if isinstance(request.result, Exception):
            raise request.result
        return request.result

    def give(self, session: PostgresSession) -> None:
        self.held.add(session)
        session.work_for(self._main, self.marks)
        self._answer(session)

    def _answer(self, result: PostgresSession | Exception) -> None:
        request = self.requests.popleft()
        request.result = result
        request.answered.set()

    def _give_back(self, session: PostgresSession, *, is_usable: bool) -> None:
        self.held.remove(session)
        self._returned_at = trio.current_time()
        if is_usable:
            self._pool.put(session)
        else:
            self._pool.close(session)
            self._pool.dispatch()

    def start_opening(self) -> None:
        self.is_opening = True
        self._nursery.start_soon(self._open)

    async def _open(self) -> None:
        pool = self._pool
        try:
            connection = await pool.database.connect()
            # Others make room only for a pool that has nothing to work with.
            with nullcontext() if pool.size else logging_in(connection):
                session = await self._main.adopt(connection)
        except Exception as error:  # noqa: BLE001 - a borrower raises it
            self.is_opening = False
            if not isinstance(error, DatabaseUnavailable) or not pool.size:
                if self.requests:
                    self._answer(error)
            else:
                self._on_refusal(error)
            if isinstance(error, DatabaseUnavailable):
                make_room(pool.database)
            pool.dispatch()
            return
        self.is_opening = False
        if self in pool.borrowers:
            pool.put(session, is_new=True)
        else:
            await session.connection.close()

    def close_soon(self, session: PostgresSession) -> None:
        self._nursery.start_soon(session.connection.close)

    async def _keep(self) -> None:
        """Send heartbeats, and close idle connections."""
        pool = self._pool
        main = self._main.connection
        while True:
            if not pool.size:
                await pool.first_opened.park()
            await trio.sleep(min(_CONNECTION_WAIT / 2, pool.database.timeout / 8))
            for session in self.held:
                if main.end_reason is not None:
                    session.connection.cut(main.end_reason)
                elif session.heartbeat.is_due:
                    self._start_heartbeat(session)
            pool.tidy()

    def _start_heartbeat(self, session: PostgresSession) -> None:
        if session not in self._beating:
            self._beating[session] = trio.Event()
            self._nursery.start_soon(self._send_heartbeat, session)

    async def _send_heartbeat(self, session: PostgresSession) -> None:
        try:
            await session.heartbeat.check()
        finally:
            self._beating.pop(session).set()

    @defers_ctrl_c
    async def _end_heartbeat(self, session: PostgresSession, ended: trio.Event) -> None:
        with trio.move_on_after(_CONNECTION_WAIT, shield=True):
            await ended.wait()
            return
        session.connection.cut("a heartbeat got no answer")
