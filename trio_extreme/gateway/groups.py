"""Persistent subscriptions: consumers, and requests that change groups."""

from __future__ import annotations

from typing import Any

import trio

from trio_extreme.gateway.events import fill_resolved, name_stream, set_id, stream_at
from trio_extreme.gateway.exchange import Request
from trio_extreme.gateway.reads import find_last_number
from trio_extreme.gateway.refusals import completed, drop
from trio_extreme.grpc.calls import CallFailed
from trio_extreme.model.values import ALL
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command

CHANGES = {
    Command.CREATE_PERSISTENT_SUBSCRIPTION: "Create",
    Command.UPDATE_PERSISTENT_SUBSCRIPTION: "Update",
    Command.DELETE_PERSISTENT_SUBSCRIPTION: "Delete",
}
"""The method for each request that changes a group."""

_DISCONNECT_LAG = 0.5
"""Seconds in which a server may still count a consumer that has just left. The engine asks again after one second."""

_STRATEGIES = ("DispatchToSingle", "RoundRobin", "Pinned")


async def consume(request: Request) -> None:
    """Connect to a group, and pass its events on. Raises `CallFailed` if the server refuses, and `RequestReset`."""
    message = request.decode()
    stream = message.event_stream_id
    options = name_stream(stream) | {"group_name": message.subscription_id}
    options |= {"buffer_size": message.allowed_in_flight_messages, "uuid_option": {"structured": {}}}
    last = await find_last_number(request, stream)
    deadline = trio.current_time() + _DISCONNECT_LAG
    responses: list[Any] = []
    while True:
        call = await request.open_call("PersistentSubscriptions/Read")
        await call.send(call.method.request(options=options))
        try:
            responses = await call.receive()
            break
        except CallFailed as failure:
            if failure.exception != "maximum-subscribers-reached" or trio.current_time() > deadline:
                raise
        await trio.sleep(_DISCONNECT_LAG / 10)
    reply, correlation = request.exchange.reply, request.correlation
    try:
        while responses:
            for response in responses:
                if response.HasField("event"):
                    appeared = schema.PersistentSubscriptionStreamEventAppeared(retryCount=response.event.retry_count)
                    fill_resolved(appeared.event, response.event)
                    reply(correlation, Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED, appeared)
                else:
                    done = schema.PersistentSubscriptionConfirmation(last_commit_position=0, last_event_number=last)
                    done.subscription_id = response.subscription_confirmation.subscription_id
                    request.reply(Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION, done)
            responses = await call.receive()
        request.reply(Command.SUBSCRIPTION_DROPPED, drop())
    except CallFailed as failure:
        request.reply(Command.SUBSCRIPTION_DROPPED, drop(failure.exception))


async def acknowledge(consumer: Request, request: Request) -> None:
    """Send acks or naks through the call that `consume` has opened for `consumer`."""
    consumer.has_acked = True
    call, message = consumer.calls[-1], request.decode()
    outgoing = call.method.request()
    if request.command == Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS:
        content = outgoing.ack
    else:
        content = outgoing.nack
        content.action, content.reason = message.action, message.message
    content.id = message.subscription_id.encode()
    for event_id in message.processed_event_ids:
        set_id(content.ids.add(), event_id)
    await call.send(outgoing)


async def change_group(request: Request) -> None:
    """Create, update or delete a group."""
    method, message = CHANGES[Command(request.command)], request.decode()
    stream = message.event_stream_id
    options: dict[str, Any] = {"all": {}} if stream == ALL else name_stream(stream)
    options["group_name"] = message.subscription_group_name
    if method != "Delete":
        start = message.start_from
        if stream == ALL:
            options["all"] = {"end" if start < 0 else "start": {}}
        else:
            options["stream"] = stream_at(stream, start, otherwise="end")
        strategy = message.named_consumer_strategy
        options["settings"] = {
            "resolve_links": message.resolve_link_tos,
            "extra_statistics": message.record_statistics,
            "message_timeout_ms": message.message_timeout_milliseconds,
            "max_retry_count": message.max_retry_count,
            "checkpoint_after_ms": message.checkpoint_after_time,
            "min_checkpoint_count": message.checkpoint_min_count,
            "max_checkpoint_count": message.checkpoint_max_count,
            "max_subscriber_count": message.subscriber_max_count,
            "live_buffer_size": message.live_buffer_size,
            "read_batch_size": message.read_batch_size,
            "history_buffer_size": message.buffer_size,
            "named_consumer_strategy": strategy if strategy in _STRATEGIES else None,
        }
        if method == "Create":
            options["settings"]["consumer_strategy"] = strategy
    await request.ask(f"PersistentSubscriptions/{method}", options=options)
    answer: Any = MESSAGES[completed(request.command)]
    request.reply(completed(request.command), answer(result="Success"))
