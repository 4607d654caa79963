"""Subscriptions to a stream or to the log over gRPC.

A subscription always names the event after which it begins. So if a proxy resets its call, or its connection is about
to close, another call goes on from there, and the subscriber notices nothing, unless the server is a new one.
"""

from __future__ import annotations

from math import inf
from typing import Any

import trio
from google.protobuf.message import DecodeError

from trio_extreme.engine.pending import OPEN
from trio_extreme.engine.pending_subscription import PendingSubscription
from trio_extreme.errors import AccessDenied, ProtocolError
from trio_extreme.grpc.calls import CallCut, CallFailed, CallNotProcessed, Status
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.cursor import encode_filter, encode_position, find_end, read_log_now, real_position
from trio_extreme.grpc.events import decode_all, number_of, position_of, split_events, stream_at
from trio_extreme.grpc.exchange import Exchange
from trio_extreme.grpc.messages import streams
from trio_extreme.grpc.reading import explain_log_failure, find_last_number, raise_if_deleted
from trio_extreme.model.notices import CaughtUp
from trio_extreme.model.values import Position
from trio_extreme.operations.base import INDEXES
from trio_extreme.operations.filtering import SubscribeFiltered
from trio_extreme.operations.subscribing import Confirmation, Subscribe

SHORT_LIFE = 1.0
"""A call that breaks off sooner, without an event, is reported, so that the engine waits before the next."""

MIN_STAY = 10.0
"""Seconds that a call stays on a connection that is about to close. Moving at once could close the next one too."""


async def subscribe(exchange: Exchange, operation: Subscribe) -> None:
    """Confirm the subscription and pass on what is pushed, until the server ends it."""
    feed = Feed(exchange, operation)
    try:
        await feed.run()
    except AccessDenied:
        raise operation.denied() from None
    except CallFailed as failure:
        if failure.exception == "access-denied":
            raise operation.denied() from None
        if operation.stream:
            await raise_if_deleted(exchange, operation.stream, failure)  # noqa: ASYNC120 - a cancellation makes the error moot
        start = operation.after if isinstance(operation.after, Position) else None
        raise await explain_log_failure(exchange, failure, start, feed.filter) from None


class Feed:
    """One subscription, over one call after another."""

    def __init__(self, exchange: Exchange, operation: Subscribe) -> None:
        assert isinstance(exchange.request, PendingSubscription)
        self._exchange = exchange
        self._request = exchange.request
        self._stream = operation.stream
        self.filter, interval = None, 0
        if isinstance(operation, SubscribeFiltered):
            self.filter, interval = operation.filter, operation.checkpoint_interval
        self._options = encode_filter(self.filter, interval) | {
            "subscription": {},
            "uuid_option": {"structured": {}},
            "resolve_links": operation.resolve_links,
        }
        # Where the next call begins: after this number or position, or after the event in `_last_body`.
        self._after: Any = operation.after
        self._last_body: bytes | None = None
        # The end of the log before a search of stored events began.
        self._log_end: Position | None = None
        self._is_searching = False
        self._call: ClientCall
        self._changed = trio.Event()
        self._error: ProtocolError | None = None

    async def run(self) -> None:
        """Return when the server ends the subscription. Raises the error of a call that cannot be replaced."""
        exchange, attempts = self._exchange, 1
        await exchange.session.watch.confirm()
        is_index = self.filter is not None and self.filter.by == "index"
        if is_index:
            await exchange.require(INDEXES)
        self._is_searching = self.filter is not None and self._after is not None
        if self._after is None:
            # Servers confirm before they listen, so "from the end" could miss an event that follows the confirmation.
            self._after = await (find_last_number(exchange, self._stream) if self._stream else find_end(exchange))
        elif self.filter is not None and not is_index:
            # An index lags behind the log: it may catch up without the last events.
            self._log_end = await find_end(exchange)
        while True:
            self._call = call = exchange.call("Streams/Read", streams.ReadReq(options=await self._locate()))
            call.on_receive = self._receive
            began = trio.current_time()
            await self._wait_for_end(began + MIN_STAY)
            error = self._error or (call.error if call.is_done else CallCut("its connection is about to close"))
            exchange.close(call)
            if error is None:
                return
            has_lived = self._last_body is not None or trio.current_time() >= began + SHORT_LIFE
            if isinstance(error, CallNotProcessed) and exchange.may_call_again(attempts):
                attempts += 1
            elif type(error) is CallCut and has_lived and self._request.state is OPEN:
                attempts = 1
            else:
                raise error
            # A new server ends the subscription here, because its position may mean nothing there.
            exchange.session.watch.doubt()
            await exchange.session.watch.confirm()

    async def _wait_for_end(self, stay_until: float) -> None:
        """Wait until the call ends, or it is time to leave its connection."""
        while not (self._call.is_done or self._error):
            if self._call.is_retiring and trio.current_time() >= stay_until:
                return
            self._changed = trio.Event()
            with trio.move_on_at(stay_until if self._call.is_retiring else inf):
                await self._changed.wait()

    async def _locate(self) -> dict[str, Any]:
        """Return the options of the next call."""
        if self._last_body is not None:
            (last,) = decode_all([self._last_body])
            self._after, self._last_body = number_of(last) if self._stream else position_of(last), None
        if self._stream:
            return self._options | {"stream": stream_at(self._stream, self._after, otherwise="start")}
        after = real_position(self._after)
        if not after.inclusive:
            return self._options | {"all": encode_position(Position(after.commit, after.prepare, past=True))}
        # Subscriptions leave out the event at their position, so this one has to begin at the event before.
        before = await self._find_event_before(after) if after.commit or after.prepare else None
        return self._options | {"all": {"start": {}} if before is None else encode_position(before)}

    async def _find_event_before(self, position: Position) -> Position | None:
        try:
            event = await read_log_now(self._exchange, position, backwards=True)
        except CallFailed as failure:
            # Nothing can be read at a position beyond the end, and nothing stored is after it.
            end = await find_end(self._exchange)  # noqa: ASYNC120 - a cancellation makes the error moot
            if failure.status != Status.UNKNOWN or end > position:
                raise
            return end if end.past else None
        return None if event is None else position_of(event, past=True)

    def _receive(self) -> None:
        messages = self._call.take_nowait()
        self._exchange.session.count(received=len(messages))
        try:
            for item in split_events(messages):
                if isinstance(item, list):
                    self._last_body = item[-1]
                    self._request.push(item)
                else:
                    self._take_notice(streams.ReadResp.FromString(item))
        except DecodeError:
            self._error = ProtocolError("the peer sent a subscription a message that cannot be decoded")
        if self._call.is_done or self._call.is_retiring or self._error:
            self._changed.set()

    def _take_notice(self, response: Any) -> None:
        kind = response.WhichOneof("content")
        if kind == "confirmation":
            self._request.confirm((Confirmation(-1, self._after if self._stream else None), None))
        elif kind == "checkpoint" and self.filter is not None:
            # It is inclusive, because an event may still be written exactly there (KurrentDB#4970).
            reached = Position(
                response.checkpoint.commit_position, response.checkpoint.prepare_position, inclusive=True
            )
            self._after, self._last_body = reached, None
            self._request.mark(reached)
        elif kind == "caught_up" and self._is_searching:
            if self._log_end is not None:
                self._request.mark(self._log_end)
            self._request.mark(CaughtUp())
            self._is_searching = False
