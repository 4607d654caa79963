"""The consumer of a group over gRPC.

Its acks are the body of its call, which proxies limit. So before that is full it takes no more events, waits until
those it has are acked or nacked, and joins the group again. The group sends the events that it did not take once more,
with a retry count that is higher by 1, and the user sees each of them once, unless they share an id (`Returns`).
"""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

import trio

from trio_extreme.engine.pending_subscription import PendingSubscription
from trio_extreme.errors import AccessDenied, GroupNotFound, TooManyConsumers
from trio_extreme.grpc.calls import CallCut, CallFailed, prefixed
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.events import name_stream, set_id, split_events
from trio_extreme.grpc.exchange import MAX_BODY, Exchange
from trio_extreme.grpc.groups import group_exists, name_group
from trio_extreme.grpc.joining import METHOD, Joins
from trio_extreme.grpc.leaving import give_back, leave
from trio_extreme.grpc.messages import METHODS
from trio_extreme.grpc.reading import find_last_number
from trio_extreme.grpc.refusals import hides_its_cause
from trio_extreme.grpc.subscribing import MIN_CALL_TIME, SHORT_LIFE
from trio_extreme.model.values import ALL
from trio_extreme.operations.checks import NO_GROUP, CheckLeader
from trio_extreme.operations.persistent import Connect, Settlement
from trio_extreme.operations.subscribing import Confirmation

_Request = METHODS[METHOD].request

DRAIN_TIME = 10.0
"""Seconds to wait for the last acks of a full call. After that, the group delivers their events again."""

_ACK_SIZE = 64
"""Bytes of an ack that is sent alone, with room to spare."""


async def consume(exchange: Exchange, operation: Connect) -> None:
    """Join the group, pass on its events and send the acks, until the server ends that."""
    try:
        await Consumer(exchange, operation).run()
    except AccessDenied:
        raise operation.denied() from None
    except CallFailed as failure:
        stream = operation.stream
        group = operation.group
        is_full = failure.exception == "maximum-subscribers-reached"
        is_missing = failure.exception == "persistent-subscription-does-not-exist"
        if failure.exception == "access-denied":
            raise operation.denied() from None
        if hides_its_cause(failure, stream, group):
            is_full = bool(await group_exists(exchange, stream, group))  # noqa: ASYNC120
            is_missing = not is_full
        if is_full or is_missing:
            raise (TooManyConsumers if is_full else GroupNotFound)(stream, group) from None
        raise


async def check_leader(exchange: Exchange, check: CheckLeader) -> None:
    call = exchange.call(METHOD, _join_request(name_stream(check.stream) | {"group_name": NO_GROUP}, 1), end=False)
    try:
        await call.receive()
    except CallFailed as failure:
        is_missing = failure.exception == "persistent-subscription-does-not-exist"
        if not (is_missing or hides_its_cause(failure, check.stream)):
            raise


def _join_request(group: dict[str, Any], in_flight: int) -> Any:
    return _Request(options=group | {"buffer_size": in_flight, "uuid_option": {"structured": {}}})


class Consumer:
    """One consumer, over one call after another."""

    def __init__(self, exchange: Exchange, operation: Connect) -> None:
        assert isinstance(exchange.request, PendingSubscription)
        self._exchange = exchange
        self._request = exchange.request
        self._operation = operation
        self._group = operation.stream, operation.group
        # The acks of all events in flight must still fit, and a nak with a long reason.
        self._full_at = max(MAX_BODY // 8, MAX_BODY * 7 // 8 - operation.in_flight * _ACK_SIZE)
        self._call: ClientCall
        self._subscription_id = b""
        # The session's `acks_queued` after this call's last acks.
        self._last_acks = 0
        # The time by which a full call is left; infinite while it takes events.
        self._drain_until = inf
        self._changed = trio.Event()

    async def run(self) -> None:
        """Return when the server ends the subscription, or its events must be delivered again."""
        exchange = self._exchange
        stream = self._operation.stream
        # The engine would begin another attempt after a second. `Joins` sends more by itself, and keeps the first.
        exchange.extend_attempt()
        await exchange.session.watch.confirm()
        joining = _join_request(await name_group(exchange, stream, self._operation.group), self._operation.in_flight)
        # A consumer of this connection that is still leaving would get the next events.
        await exchange.session.wound_up(self._group)
        with Joins(exchange, self._operation, joining) as joins:
            last_number = None if stream == ALL else await find_last_number(exchange, stream)
            exchange.lift_attempt_timeout()
            first = await self._join(joins)
        exchange.acknowledge = self._acknowledge
        self._request.confirm((Confirmation(-1, last_number), None))
        while await self._serve(first):
            await exchange.session.wound_up(self._group)
            try:
                with Joins(exchange, self._operation, joining) as joins:
                    first = await self._join(joins)
            except CallFailed:
                # The engine tries again, and knows which refusals may pass.
                return

    async def _join(self, joins: Joins) -> list[bytes]:
        """Wait for the group's confirmation, and return the first messages."""
        call, messages = await joins.confirmed()
        for item in split_events(messages):
            if isinstance(item, bytes):
                confirmation = call.method.response.FromString(item).subscription_confirmation
                self._subscription_id = confirmation.subscription_id.encode()
        self._call = call
        self._last_acks = 0
        self._drain_until = inf
        return messages

    async def _serve(self, first: list[bytes]) -> bool:
        """Pass events on until the call ends or is left. Return whether to go on with another, unnoticed."""
        call = self._call
        began = trio.current_time()
        self._exchange.release(call)
        try:
            self._push(first)
            call.on_receive = self._receive
            self._receive()
            while not call.is_done and trio.current_time() < self._drain_until:
                is_due = self._drain_until < inf or (call.is_retiring and trio.current_time() >= began + MIN_CALL_TIME)
                if is_due and self._request.mailbox.is_settled:
                    return True
                is_early = call.is_retiring and not is_due
                await self._wait_until(began + MIN_CALL_TIME if is_early else self._drain_until)
            if type(call.error) is CallCut and trio.current_time() >= began + SHORT_LIFE:
                # A proxy ends a call that is silent for long.
                return self._request.mailbox.is_settled
            if call.error is not None:
                raise call.error
            if not call.is_done and (returns := self._request.mailbox.returns) is not None:
                returns.give_back_waiting()
            return False
        finally:
            self._leave(call)

    async def _wait_until(self, deadline: float) -> None:
        """Wait for a change. Ack nothing if the call is idle: Traefik reports a broken one only when more is sent."""
        self._changed = trio.Event()
        sent = self._call.bytes_sent
        idle_at = trio.current_time() + self._exchange.session.settings.heartbeat_interval
        with trio.move_on_at(min(deadline, idle_at)):
            await self._changed.wait()
        if trio.current_time() >= idle_at and self._call.bytes_sent == sent and not self._call.has_data:
            self._call.send_later(partial(self._make_acks, lambda: [((), None)]))

    def _receive(self) -> None:
        self._push(self._call.take_nowait())
        if self._call.is_done or self._call.is_retiring:
            self._changed.set()

    def _push(self, messages: list[bytes]) -> None:
        self._exchange.session.count(received=len(messages))
        if self._drain_until == inf and not self._exchange.scope.cancel_called:
            for item in split_events(messages):
                if isinstance(item, list):
                    self._request.push(item)
        elif (returns := self._request.mailbox.returns) is not None:
            give_back(returns, messages)

    def _acknowledge(self, take: Callable[[], list[Settlement]]) -> None:
        self._exchange.session.acks_queued += 1
        self._last_acks = self._exchange.session.acks_queued
        self._call.send_later(partial(self._make_acks, take))

    def _make_acks(self, take: Callable[[], list[Settlement]]) -> bytes:
        messages = [self._encode(settlement) for settlement in take()]
        self._exchange.session.count(sent=len(messages))
        data = b"".join(messages)
        if self._drain_until == inf and self._call.bytes_sent + len(data) >= self._full_at:
            self._drain_until = trio.current_time() + DRAIN_TIME
        if self._drain_until < inf or self._call.is_retiring:
            self._changed.set()
        return data

    def _encode(self, settlement: Settlement) -> bytes:
        (ids, nak) = settlement
        message = _Request()
        content = message.ack if nak is None else message.nack
        content.id = self._subscription_id
        if nak is not None:
            content.action, content.reason = nak
        add = content.ids.add
        for event_id in ids:
            set_id(add(), event_id)
        return prefixed(message)

    def _leave(self, call: ClientCall) -> None:
        call.on_receive = None
        session = self._exchange.session
        returns = self._request.mailbox.returns
        # The wait of another consumer may have covered these acks.
        if call.is_done or (returns is None and self._last_acks <= session.acks_arrived):
            call.cancel()
        else:
            session.wind_up(partial(leave, self._exchange, self._operation.stream, call, returns), group=self._group)
