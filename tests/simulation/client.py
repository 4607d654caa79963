"""Wraps the library's connection, to record and time every call."""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from math import inf
from random import Random

import trio

from tests.simulation.determinism import Stalls
from tests.simulation.frame_checker import FrameChecker
from tests.simulation.ledger import Ledger, summarize
from tests.simulation.network import Network
from tests.simulation.trace import Trace
from tests.support.service_user import ADMIN
from trio_extreme import (
    ANY,
    Connection,
    ConnectionClosed,
    ConnectionLost,
    DeleteResult,
    InvalidTransaction,
    NewEvent,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    Settings,
    StreamDeleted,
    StreamNotFound,
    WriteResult,
    WrongExpectedVersion,
)
from trio_extreme.client.connection import open_engine
from trio_extreme.client.transports import transport_for
from trio_extreme.engine.engine import Engine
from trio_extreme.engine.page_sizes import PAGE_BYTES

TRANSIENT_ERRORS = (ConnectionLost, OperationTimedOut, OutcomeUnknown, NotReady)
"""Errors that faults may cause. None may be raised after the faults have ended."""

REFUSALS = (WrongExpectedVersion, StreamDeleted, StreamNotFound, InvalidTransaction)
"""Errors that the state of a stream or an abandoned transaction may cause."""

_PAGE = 0.5
"""Seconds that one page takes at most."""

_OWN = 20
"""Allowance for requests that bypass the limiter: handshake, lookups and resubscribing."""

_TOLERANCE = 0.05
"""Seconds by which the library may be late with a timeout."""


class Client:
    """One connection, named by a letter. Its methods are those of `Connection`, as the workloads use them."""

    def __init__(
        self, name: str, settings: Settings, *, calm_at: float, stalls: Stalls, ledger: Ledger, trace: Trace
    ) -> None:
        self.name = name
        self.stalls = stalls
        self.settings = settings
        self.calm_at = calm_at
        self.trace = trace
        self.wire = FrameChecker(name, settings.attempt_timeout, ledger, trace)
        self.conn: Connection
        #: The credentials for what a service may not do, or None if its own user is the admin.
        self.as_admin = None if settings.username == ADMIN.login else ADMIN
        self._is_open = True
        #: The limits of each stream's subscriptions, in events and in bytes.
        self.bounds: dict[str, tuple[int, int]] = {}
        self.ledger = ledger

    @asynccontextmanager
    async def connected(self, network: Network, random: Random, now: Callable[[], float]) -> AsyncIterator[Client]:
        leaves_at = inf
        try:
            engine = Engine(self.settings, network.connector(self.wire), transport_for(self.settings), random, now)
            async with open_engine(engine) as self.conn:
                self.wire.check_buffers = self._check_bounds
                try:
                    yield self
                finally:
                    self._is_open = False
                    leaves_at = trio.current_time()
        finally:
            took = trio.current_time() - leaves_at - self.stalls.between(leaves_at, trio.current_time())
            if took > self.settings.close_timeout + _TOLERANCE:
                self.trace.problem(f"{self.name}: it took {took:.3f} s to leave")

    @property
    def recovers_from(self) -> float:
        """When `bound` begins for catching up. While data arrives, the client cannot notice that its own is lost."""
        return max(self.calm_at, self.wire.heard_one_way_at)

    @property
    def bound(self) -> float:
        """Seconds within which everything must recover after the last fault."""
        settings = self.settings
        return (
            settings.max_reconnect_delay
            + settings.connect_timeout
            + settings.identify_timeout
            + settings.heartbeat_interval
            + settings.heartbeat_timeout
            + settings.attempt_timeout
            + _PAGE
        )

    async def append(self, stream: str, events: Sequence[NewEvent], expected: int = ANY) -> WriteResult:
        with self.in_time("append"):
            call = self.ledger.begin(self.name, "append", stream, expected, events)
            credentials = self.as_admin if stream.startswith("$$") else None
            appending = self.conn.append(stream, events, expected=expected, credentials=credentials)
            return await self.ledger.record(call, appending)

    async def delete(self, stream: str, *, hard: bool = False) -> DeleteResult:
        with self.in_time("delete"):
            call = self.ledger.begin(self.name, "hard delete" if hard else "delete", stream, ANY)
            deleting = self.conn.delete_stream(stream, expected=ANY, hard=hard, credentials=self.as_admin)
            return await self.ledger.record(call, deleting)

    async def ping(self) -> None:
        with self.in_time("ping"):
            await self.conn.ping()

    async def last_number(self, stream: str) -> int | None:
        with self.in_time("last_number"):
            return await self.conn.last_number(stream)

    def set_limits(self, source: str, events: int, size: int) -> None:
        """Set the buffer limits to check for subscriptions to this source."""
        most = self.bounds.get(source, (0, 0))
        self.bounds[source] = max(most[0], events), max(most[1], size)

    @contextmanager
    def in_time(self, verb: str, calls: int = 1, clients: Sequence[Client] = ()) -> Iterator[None]:
        """Check that a call ends within `operation_timeout`, with a result or an expected error."""
        began, clients = trio.current_time(), clients or (self,)
        try:
            yield
        except (*TRANSIENT_ERRORS, *REFUSALS) as error:
            if began > self.calm_at + max(client.bound for client in clients) and isinstance(error, TRANSIENT_ERRORS):
                self.trace.problem(f"{self.name}: {verb} failed in the calm: {summarize(error)}")
            raise
        except trio.Cancelled:
            raise
        # An unexpected error of any kind belongs into the trace.
        except Exception as error:
            if not self._is_open and isinstance(error, ConnectionClosed):
                raise
            self.trace.problem(f"{self.name}: {verb} raised {summarize(error)}, which it never should")
            raise
        finally:
            took = trio.current_time() - began - self.stalls.between(began, trio.current_time())
            if took > calls * (max(client.settings.operation_timeout for client in clients) + _TOLERANCE):
                self.trace.problem(f"{self.name}: {verb} took {took} s")

    def _check_bounds(self) -> None:
        now, limits = self.conn.statistics(), self.settings
        if now.in_flight > limits.max_in_flight + _OWN:
            self.trace.problem(f"{self.name}: {now.in_flight} requests in flight")
        for held in now.subscriptions:
            events, size = self.bounds[f"{held.stream}::{held.group}" if held.group else held.stream]
            # Besides its buffer, it has the list that is being handed out, and pages.
            size += 0 if held.group else size + 2 * PAGE_BYTES
            if held.buffered_events > events or held.buffered_bytes > size:
                self.trace.problem(f"{self.name}: the memory is not bounded: {held}")
        for subscription in self.conn._engine.observed:
            mailbox = getattr(subscription, "_mailbox", None)
            if mailbox is not None and mailbox.bytes > self.bounds[subscription.stream][1]:
                self.trace.problem(f"{self.name}: the memory is not bounded: {mailbox.bytes} bytes in a buffer")

    def check_idle(self) -> None:
        """Check that nothing is in use after all workloads have ended."""
        now = self.conn.statistics()
        if (now.in_flight, now.waiting, now.queued_bytes, now.subscriptions) != (0, 0, 0, ()):
            self.trace.problem(f"{self.name}: all calls have ended, but it still has: {now}")
