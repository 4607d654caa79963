"""One connection to a node, whatever its protocol: the requests that wait on it, and the watch for silence.

Rule 1: the reader waits for the network and nothing else. It hands answers to the requests that wait for them; the
callers' tasks decide what they mean.
Rule 2: only a writer waits for the socket, so that no cancelled caller can cut a message. A request counts as sent from
the moment the writer takes it, and one that was abandoned before is never sent.
Rule 3: errors that are to be expected are not raised here: the session ends, and `cause` says why.
"""

import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Hashable, Sequence
from math import inf
from random import Random
from typing import Any, NamedTuple, TypeVar

import trio

from trio_extreme.engine.batch import Arguments, Batch, RequestBatch
from trio_extreme.engine.codec import Codec, EncodedCredentials
from trio_extreme.engine.failures import Moved, copy_error
from trio_extreme.engine.gossip import Member
from trio_extreme.engine.pending import PendingRequest, SessionRequest, State
from trio_extreme.errors import ConnectionLost, TrioExtremeError
from trio_extreme.model.nodes import Endpoint
from trio_extreme.model.notices import Counters
from trio_extreme.model.settings import Settings
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.polls import SHORT_TICK, tick_before
from trio_extreme.operations.base import Operation
from trio_extreme.operations.persistent import Settlement
from trio_extreme.operations.writing import Append

T = TypeVar("T")

CHECKS_PER_INTERVAL = 4

STALL = 0.5
"""Seconds by which the watch has to be late before an error says that the program blocked."""

LAST_ANSWERS = 1.0
"""Seconds in which a session that is left for another node may still get answers."""

_POLL = 0.005
"""Seconds between two checks whether everything was answered."""


class SessionContext(NamedTuple):
    """The parts of the engine that a session uses. `number` counts the sessions of a connection."""

    settings: Settings
    codec: Codec
    counters: Counters
    rng: Random
    number: int
    #: Called if the session lives on with a new server, as it can behind a proxy.
    on_new_server: Callable[[], None] = lambda: None
    #: The address under which the node's gossip lists it, unless we reach it through a proxy.
    endpoint: Endpoint | None = None


class Session(ABC):
    """The tasks of one connection, and the requests that wait on it. `run` returns when the connection has ended."""

    #: True if the node's gossip can be read within the session, with `next_gossip`.
    has_gossip = False

    def __init__(self, context: SessionContext) -> None:
        self.settings = context.settings
        self.number = context.number
        self._codec = context.codec
        self._counters = context.counters
        #: The requests that were submitted and have no answer, and the open subscriptions, by their ids.
        self.requests: dict[Any, PendingRequest[Any]] = {}
        self._scope = trio.CancelScope()
        # When the watch wants to wake next; how long the program last kept it from doing so, and until when.
        self._wake_at = inf
        self._stalled = 0.0
        self._stalled_until = -inf
        self.ended = trio.Event()
        self.cause: TrioExtremeError | None = None

    # --- what each protocol does in its own way

    @property
    def is_unanswered(self) -> bool:
        """Whether a proxy keeps the session open, although the server behind it does not answer."""
        return False

    @property
    def replica_gossip(self) -> Sequence[Member]:
        """The last gossip if it shows that a read-only replica may answer the requests. Otherwise it is empty."""
        return ()

    @abstractmethod
    async def greet(self, check_credentials: Callable[[], Awaitable[None]], credentials: EncodedCredentials) -> None:
        """Do what the protocol needs before requests. `check_credentials` raises `trio.TooSlowError` after silence."""

    @abstractmethod
    def submit(self, request: PendingRequest[Any]) -> None:
        """Register a request under a new id and send it. The session must not have ended."""

    def submit_batch(self, appends: Sequence[Arguments], credentials: EncodedCredentials) -> Batch:
        """Send these appends in a row. They require the master."""
        operations = [Append(*append, require_master=True) for append in appends]
        return RequestBatch(self, self._codec, operations, credentials)

    @abstractmethod
    def repeat(self, request: PendingRequest[Any]) -> None:
        """Send a request again that seems ignored. If the server was only slow, the first answer counts."""

    def nudge(self, request: PendingRequest[Any]) -> None:  # noqa: B027 - only old servers need it
        """Make the server answer the retry of a write that an election has swallowed."""

    @abstractmethod
    def forget(self, request: PendingRequest[Any]) -> None:
        """Ignore the answer to this request. If the server holds a subscription for it, unsubscribe after its acks."""

    @abstractmethod
    def acknowledge(self, correlation: Hashable, take: Callable[[], list[Settlement]]) -> None:
        """Send acks and naks of the consumer with this id before all requests. The writer calls `take` for them."""

    @abstractmethod
    async def flushed(self, group: tuple[str, str] | None = None) -> None:
        """Wait until all that is queued at this moment is safe from the end of the session.

        With the stream and the name of a `group`, it need not wait for the consumers of other groups.
        """

    @abstractmethod
    async def consumers_left(self, group: tuple[str, str]) -> None:
        """Wait until the consumers that are leaving this group can get no more events."""

    async def next_gossip(self, seconds: float) -> Sequence[Member]:
        """Return the next gossip that the session reads anyway, or read it after this time. Empty if that fails."""
        # It is called only for a session that `has_gossip`.
        raise NotImplementedError

    async def may_have_lacked_users(self, refused_at: float) -> bool:  # noqa: ARG002 - only gRPC passes proxies
        """Return whether a password that was refused at this time may have met a server that is starting.

        A session begins only after its server has accepted the default credentials, but a proxy can lead it to another.
        """
        await trio.lowlevel.checkpoint()
        return False

    def update_counters(self) -> None:  # noqa: B027 - a session may keep them current by itself
        """Add what has not been counted yet."""

    @abstractmethod
    async def _serve(self, nursery: trio.Nursery) -> None:
        """Read and write until that fails, and then call `end`. The nursery ends with the session."""

    @abstractmethod
    async def _close(self) -> None:
        """Release the network, without waiting for the peer."""

    @property
    @abstractmethod
    def _heard_at(self) -> float:
        """When the peer last gave a sign of life."""

    @abstractmethod
    def _send_heartbeat(self) -> None:
        """Ask for a sign of life."""

    def _describe_silence(self, seconds: float) -> str:
        return f"was silent for {seconds:g} s and did not answer a heartbeat"

    def _protocol_hint(self) -> str:
        """Return an addition to an error if the peer seems to speak another protocol."""
        return ""

    # --- the same for all

    @property
    def connection_name(self) -> str:
        return self.settings.connection_name or f"{socket.gethostname()}:{os.getpid()}"

    async def ask(self, operation: Operation[T], credentials: EncodedCredentials) -> T:
        """Return the answer to a request of the engine's own. Raises its error, also if the session ends."""
        if self.cause is not None:
            raise copy_error(self.cause)
        request = SessionRequest(operation, credentials, self._codec)
        self.submit(request)
        try:
            await request.event.wait()
            if request.answer is None:
                raise request.failure()
            return self._codec.decide(operation, request.command, request.answer)
        finally:
            self.forget(request)
            request.abandon()

    def end(self, cause: TrioExtremeError) -> None:
        """End the session. The first cause stays, and each request learns of it at once."""
        if self.cause is None:
            self.cause = cause
            self._scope.cancel()
            self.ended.set()
            requests, self.requests = self.requests, {}
            for request in requests.values():
                request.lose(cause)

    async def leave(self) -> None:
        """End the session for a move to another node, once every request has its answer or `LAST_ANSWERS` is over."""
        with trio.move_on_after(LAST_ANSWERS):  # noqa: ASYNC912 - there may be nothing to wait for
            # Not an event, because the reader would have to check for each answer whether it is the last.
            while any(each.state in (State.QUEUED, State.SENT) for each in self.requests.values()):  # noqa: ASYNC110
                await trio.sleep(_POLL)
        await trio.lowlevel.checkpoint()
        self.end(Moved("the connection was moved to another node before there was an answer"))

    async def run(self) -> None:
        """Serve until the connection ends or this is cancelled. Closes the network and leaves no task."""
        try:
            with self._scope:
                async with open_plain_nursery() as nursery:
                    nursery.start_soon(self._watch)
                    await self._serve(nursery)
        finally:
            self.end(ConnectionLost("the session was cancelled"))
            # Shielded, because the engine cancels this task when the session ends, which would hide an error.
            with trio.CancelScope(shield=True):
                await self._close()

    async def _watch(self) -> None:
        """Ask for a sign of life after a silence, and end the session if none comes.

        A blocked program cannot read, so that time does not count as the peer's silence. Only time that was meant
        to be slept counts: a program that blocks again and again notices a dead peer later, but it does.
        """
        interval, timeout = self.settings.heartbeat_interval, self.settings.heartbeat_timeout
        heard, silence, limit = self._heard_at, 0.0, interval
        heartbeat_sent = False
        # The checks share their wake-ups with the polls of listeners.
        step = tick_before(interval / CHECKS_PER_INTERVAL, SHORT_TICK) or interval / CHECKS_PER_INTERVAL
        while True:
            now = trio.current_time()
            seconds = max(0.0, min(limit - silence, tick_before(now, step) + step - now))
            await self._sleep_noting_stalls(seconds)
            silence += seconds
            if self._heard_at != heard:
                heard, limit, heartbeat_sent = self._heard_at, interval, False
                silence = trio.current_time() - heard
            elif heartbeat_sent and silence >= limit:
                self.end(self._lost(f"the server {self._describe_silence(interval + timeout)}"))
            elif silence >= limit:
                self._send_heartbeat()
                limit, heartbeat_sent = silence + timeout, True

    async def _sleep_noting_stalls(self, seconds: float) -> None:
        self._wake_at = trio.current_time() + seconds
        await trio.sleep_until(self._wake_at)
        now = trio.current_time()
        if now - self._wake_at >= STALL:
            self._stalled, self._stalled_until = now - self._wake_at, now
            # The peer's latest bytes are still in the socket, so let the reader run first. Two checkpoints, because
            # the order of tasks within a turn is random.
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()

    def _lost(self, why: str, cause: BaseException | None = None) -> ConnectionLost:
        # Servers take a blocked program for a dead one. The watch may not have run yet after it.
        now = trio.current_time()
        recent = now - self._stalled_until < self.settings.heartbeat_interval + self.settings.heartbeat_timeout
        seconds = max(now - self._wake_at, self._stalled if recent else 0.0)
        if seconds >= STALL:
            why += (
                f"; this program blocked all tasks for {seconds:.1f} s, and servers disconnect silent clients: "
                "await something in long work, or move it to a thread"
            )
        error = ConnectionLost(f"the connection is lost: {why}{self._protocol_hint()}")
        error.__cause__ = cause
        return error
