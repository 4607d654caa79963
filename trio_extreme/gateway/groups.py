"""Persistent subscriptions: consumers, and requests that change groups."""

from __future__ import annotations

from typing import Any

import trio
from google.protobuf.message import Message

from trio_extreme.gateway.calls import Call, CallFailed
from trio_extreme.gateway.events import fill_resolved, set_id
from trio_extreme.gateway.exchange import Exchange, Request
from trio_extreme.gateway.pages import Pages
from trio_extreme.gateway.refusals import drop
from trio_extreme.grpc.messages import persistent_subscriptions as messages
from trio_extreme.model.values import ALL
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command
from trio_extreme.wire.framing import encode_frame

_SERVICE = "persistent_subscriptions.PersistentSubscriptions"

CHANGES = {
    Command.CREATE_PERSISTENT_SUBSCRIPTION: "Create",
    Command.UPDATE_PERSISTENT_SUBSCRIPTION: "Update",
    Command.DELETE_PERSISTENT_SUBSCRIPTION: "Delete",
}
"""The method for each request that changes a group."""

_LEAVING = 0.5
"""Seconds in which a server may still count a consumer that has just left. The engine asks again after one second."""

_STRATEGIES = ("DispatchToSingle", "RoundRobin", "Pinned")


class Consumer:
    """One consumer of a group. `run` serves it until the server ends it or it is cancelled."""

    def __init__(self, exchange: Exchange, pages: Pages, request: Request) -> None:
        self._exchange = exchange
        self._pages = pages
        self._last_number = -1
        self._request = request
        self._call: Call
        #: True once an ack or nak was sent.
        self.has_settled = False

    async def run(self) -> None:
        """Connect, then pass the events on. Raises `CallFailed` if the server refuses, and `RequestReset`."""
        message = schema.ConnectToPersistentSubscription.FromString(self._request.body)
        wanted = messages.ReadReq()
        _name(wanted.options, message.event_stream_id)
        wanted.options.group_name = message.subscription_id
        wanted.options.buffer_size = message.allowed_in_flight_messages
        wanted.options.uuid_option.structured.SetInParent()
        if message.event_stream_id != ALL:
            self._last_number = await self._pages.last_number(self._request, message.event_stream_id)
        patience = trio.current_time() + _LEAVING
        bodies: list[bytes] = []
        while not bodies:
            self._call = await self._exchange.call(f"{_SERVICE}/Read", self._request)
            await self._call.send(wanted)
            try:
                bodies = await self._call.receive()
                if not bodies:
                    break
            except CallFailed as failure:
                if failure.exception != "maximum-subscribers-reached" or trio.current_time() > patience:
                    raise
                await trio.sleep(_LEAVING / 10)
        ended = None
        try:
            while bodies:
                self._pass_on(bodies)
                bodies = await self._call.receive()
        except CallFailed as failure:
            ended = failure
        self._exchange.reply(self._request.correlation, Command.SUBSCRIPTION_DROPPED, drop(ended))

    def _pass_on(self, bodies: list[bytes]) -> None:
        correlation = self._request.correlation
        frames = []
        for body in bodies:
            response = messages.ReadResp.FromString(body)
            if response.HasField("event"):
                appeared = schema.PersistentSubscriptionStreamEventAppeared()
                fill_resolved(appeared.event, response.event)
                appeared.retryCount = response.event.retry_count
                command, payload = Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED, appeared.SerializeToString()
            else:
                confirmation = schema.PersistentSubscriptionConfirmation(
                    last_commit_position=0,
                    last_event_number=self._last_number,
                    subscription_id=response.subscription_confirmation.subscription_id,
                )
                command, payload = Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION, confirmation.SerializeToString()
            frames.append(encode_frame(command, correlation, payload))
        self._exchange.reply_frames(frames)

    async def settle(self, request: Request) -> None:
        """Send acks or naks."""
        self.has_settled = True
        wanted = messages.ReadReq()
        if request.command == Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS:
            acks = schema.PersistentSubscriptionAckEvents.FromString(request.body)
            wanted.ack.id = acks.subscription_id.encode()
            for event_id in acks.processed_event_ids:
                set_id(wanted.ack.ids.add(), event_id)
        else:
            naks = schema.PersistentSubscriptionNakEvents.FromString(request.body)
            wanted.nack.id = naks.subscription_id.encode()
            for event_id in naks.processed_event_ids:
                set_id(wanted.nack.ids.add(), event_id)
            wanted.nack.action = naks.action
            wanted.nack.reason = naks.message
        await self._call.send(wanted)


def _name(options: Any, stream: str) -> None:
    """Set the group's stream."""
    if stream == ALL:
        options.all.SetInParent()
    else:
        options.stream_identifier.stream_name = stream.encode()


def encode_change(request: Request) -> tuple[str, Any, Any]:
    """Return the method for a request that changes a group, its message, and the class of its answer."""
    name = CHANGES[Command(request.command)]
    wanted = getattr(messages, f"{name}Req")()
    options = wanted.options
    message: Any = MESSAGES[request.command].FromString(request.body)
    options.group_name = message.subscription_group_name
    if name == "Delete":
        _name(options, message.event_stream_id)
    else:
        _fill_options(options, message)
    return f"{_SERVICE}/{name}", wanted, getattr(messages, f"{name}Resp")


def _fill_options(options: Any, message: Any) -> None:
    stream, start = message.event_stream_id, message.start_from
    if stream == ALL:
        place = options.all
        (place.start if start >= 0 else place.end).SetInParent()
    else:
        options.stream_identifier.stream_name = stream.encode()
        options.stream.stream_identifier.stream_name = stream.encode()
        if start < 0:
            options.stream.end.SetInParent()
        else:
            options.stream.revision = start
    settings = options.settings
    settings.resolve_links = message.resolve_link_tos
    settings.extra_statistics = message.record_statistics
    settings.message_timeout_ms = message.message_timeout_milliseconds
    settings.max_retry_count = message.max_retry_count
    settings.checkpoint_after_ms = message.checkpoint_after_time
    settings.min_checkpoint_count = message.checkpoint_min_count
    settings.max_checkpoint_count = message.checkpoint_max_count
    settings.max_subscriber_count = message.subscriber_max_count
    settings.live_buffer_size = message.live_buffer_size
    settings.read_batch_size = message.read_batch_size
    settings.history_buffer_size = message.buffer_size
    strategy = message.named_consumer_strategy
    if strategy in _STRATEGIES:
        settings.named_consumer_strategy = _STRATEGIES.index(strategy)
    if "consumer_strategy" in settings.DESCRIPTOR.fields_by_name:
        settings.consumer_strategy = strategy


def changed(command: int) -> Message:
    """Return the answer to a change that was carried out."""
    answer: Any = MESSAGES[command + 1]()
    answer.result = 0
    return answer  # type: ignore[no-any-return]
