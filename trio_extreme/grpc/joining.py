"""Joining a group over gRPC, so that no consumer stays behind.

Rule 1: a join is cancelled only after its answer. Servers miss an earlier cancellation: they keep the consumer and give
it events until they load the group again. So a join that nobody needs stays open in a task of the session.
Rule 2: a starting server drops joins silently, and looks like a slow one. So a few more are sent beside the first, and
the first to be confirmed is used. The events of the others are given back.
Rule 3: a join without an answer after `JOIN_LIFE` counts as dropped.
"""

from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Self

import trio

from trio_extreme.engine.pending_subscription import PendingSubscription
from trio_extreme.errors import OperationTimedOut
from trio_extreme.grpc.calls import CallCut, CallFailed, CallNotProcessed
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.exchange import Exchange
from trio_extreme.grpc.leaving import give_back, leave
from trio_extreme.grpc.refusals import CALL_ERRORS, hides_its_cause
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.persistent import Connect

METHOD = "PersistentSubscriptions/Read"

MORE_JOINS = (1.0, 2.5, 5.0, 9.0, 16.0, 28.0, 60.0)
"""Seconds after the first join at which another one is sent."""

JOIN_LIFE = 120.0
"""Seconds for which a join stays open without an answer."""

LAST_WAIT = 1.0
"""Seconds after a join was given up in which closing the connection, and the next join, wait for its answer."""

DISCONNECT_LAG = 0.5
"""Seconds in which a server may still count a consumer that has just left."""


class Joins:
    """The joins for one consumer. Entering sends the first, and leaving gives up those that were not used."""

    def __init__(self, exchange: Exchange, operation: Connect, request: Any) -> None:
        self._exchange = exchange
        self._operation = operation
        self._group = operation.stream, operation.group
        self._request = request
        self._began = trio.current_time()
        # The open joins, oldest first, each with the time at which it was sent.
        self._open: dict[ClientCall, float] = {}
        self._unprocessed = 0
        # The refusal because the group is full, and when it first came.
        self._full: CallFailed | None = None
        self._full_since = inf
        # When the newest of the answered joins was sent.
        self._answered = -inf
        self._changed = trio.Event()

    def __enter__(self) -> Self:
        self._send()
        return self

    def __exit__(self, *_: object) -> None:
        for call, sent in self._open.items():
            self._give_up(call, sent)

    async def confirmed(self) -> tuple[ClientCall, list[bytes]]:
        """Return a join that the group has confirmed, and its first messages. It ends with the exchange."""
        session = self._exchange.session
        times = [self._began + seconds for seconds in (*MORE_JOINS, JOIN_LIFE)]
        while True:
            await trio.lowlevel.checkpoint()
            self._changed = trio.Event()
            for call in self._open:
                if messages := call.take_nowait():
                    self._answered = max(self._answered, self._open.pop(call))
                    self._exchange.adopt(call)
                    return call, messages
            if ended := next((call for call in self._open if call.is_done), None):
                await self._handle_refusal(ended)
                continue
            patience = self._full_since + session.settings.attempt_timeout
            with trio.move_on_at(min(times[0], patience)):
                await self._changed.wait()
                continue
            if self._full is not None and trio.current_time() >= patience:
                raise self._full
            del times[0]
            if not times:
                msg = f"no request to join the group was answered within {JOIN_LIFE:g} s"
                raise RetryLater(OperationTimedOut(msg), executed=False)
            # Joins must not pile up before a frozen server.
            await session.watch.confirm()
            if not self._changed.is_set():
                self._send()

    async def _handle_refusal(self, call: ClientCall) -> None:  # noqa: ASYNC910 - the refusal was waited for
        """Raise the error of a join that has ended, unless another join may still succeed."""
        error = call.error
        sent = self._open.pop(call)
        if isinstance(error, CallNotProcessed):
            self._unprocessed += 1
            if not self._exchange.may_call_again(self._unprocessed):
                raise error
            self._send()
            return
        if not isinstance(error, CallFailed):
            raise error or CallCut("the call ended without a confirmation")
        self._answered = max(self._answered, sent)
        is_full = error.exception == "maximum-subscribers-reached"
        if not (is_full or hides_its_cause(error, self._operation.stream, self._operation.group)):
            raise error
        self._full = error
        self._full_since = min(self._full_since, trio.current_time())
        if self._open:
            # One of these may have filled the group.
            return
        if not is_full or trio.current_time() > self._full_since + DISCONNECT_LAG:
            raise error
        await trio.sleep(DISCONNECT_LAG / 10)
        self._send()

    def _send(self) -> None:
        call = self._exchange.call(METHOD, self._request, end=False)
        self._exchange.release(call)
        call.on_receive = lambda: self._changed.set()  # noqa: PLW0108 - the event is replaced
        self._open[call] = trio.current_time()

    def _give_up(self, call: ClientCall, sent: float) -> None:
        call.on_receive = None
        if call.is_done or not call.stream_id:
            call.cancel()
            return
        session = self._exchange.session
        answered = trio.Event()
        seconds = max(0.0, sent + JOIN_LIFE - trio.current_time())
        session.wind_up(partial(self._leave_when_answered, call, answered), seconds=seconds)
        if isinstance(request := self._exchange.request, PendingSubscription) and request.mailbox.returns is not None:
            request.mailbox.returns.expect_join(answered)
        # If a later join was answered, this one was probably dropped.
        if sent >= self._answered or call.bytes_received:
            session.wind_up(answered.wait, group=self._group, seconds=LAST_WAIT)

    async def _leave_when_answered(self, call: ClientCall, answered: trio.Event) -> None:
        session, request = self._exchange.session, self._exchange.request
        assert isinstance(request, PendingSubscription)
        is_leaving = False
        try:
            with suppress(*CALL_ERRORS):
                messages = await call.receive()
                if (returns := request.mailbox.returns) is not None:
                    give_back(returns, messages)
                    leaving = partial(leave, self._exchange, self._operation.stream, call, returns)
                    session.wind_up(leaving, group=self._group)
                    is_leaving = True
        finally:
            if not is_leaving:
                call.cancel()
            answered.set()
