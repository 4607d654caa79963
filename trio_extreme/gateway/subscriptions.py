"""Subscriptions to a stream or to the log: the events after the last one that was there when they began."""

from __future__ import annotations

from trio_extreme.gateway.calls import Call
from trio_extreme.gateway.events import fill_with_positions, stream_at
from trio_extreme.gateway.exchange import Request
from trio_extreme.gateway.reads import encode_filter, find_end, find_last_number
from trio_extreme.gateway.refusals import drop
from trio_extreme.grpc.calls import CallFailed
from trio_extreme.model.values import MAX_NUMBER
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command


async def subscribe(request: Request) -> None:
    """Confirm, then pass the events on. Raises `CallFailed` if the server refuses, and `RequestReset`.

    The engine wants to know the last event before the subscription. So that is read first, and the subscription begins
    after it: nothing can be missing, and nothing comes twice.
    """
    message = request.decode()
    options = {"subscription": {}, "uuid_option": {"structured": {}}, "resolve_links": message.resolve_link_tos}
    if request.command == Command.FILTERED_SUBSCRIBE_TO_STREAM:
        options["filter"] = encode_filter(message.filter, message.checkpoint_interval)
    else:
        options["no_filter"] = {}
    confirmation = schema.SubscriptionConfirmation(last_commit_position=0)
    if stream := message.event_stream_id:
        last = confirmation.last_event_number = await find_last_number(request, stream)
        if last == MAX_NUMBER:
            # Over TCP, servers confirm a subscription to a hard-deleted stream, and send nothing.
            request.reply(Command.SUBSCRIPTION_CONFIRMATION, confirmation)
            return
        options["stream"] = stream_at(stream, last, otherwise="start")
    else:
        end = await find_end(request)
        options["all"] = end.encode()
        confirmation.last_commit_position = end.commit
    call = await request.open_call("Streams/Read")
    await call.send(call.method.request(options=options), end=True)
    await _relay(request, call, confirmation)


async def _relay(request: Request, call: Call, confirmation: schema.SubscriptionConfirmation) -> None:
    is_confirmed = False
    try:
        while responses := await call.receive():
            for response in responses:
                kind = response.WhichOneof("content")
                if kind == "event":
                    appeared = schema.StreamEventsAppeared()
                    fill_with_positions(appeared.event, [response.event])
                    request.exchange.reply(request.correlation, Command.STREAM_EVENT_APPEARED, appeared)
                elif kind == "checkpoint":
                    commit, prepare = response.checkpoint.commit_position, response.checkpoint.prepare_position
                    reached = schema.CheckpointReached(commit_position=commit, prepare_position=prepare)
                    request.reply(Command.CHECKPOINT_REACHED, reached)
                elif kind == "confirmation":
                    is_confirmed = True
                    request.reply(Command.SUBSCRIPTION_CONFIRMATION, confirmation)
    except CallFailed as failure:
        if failure.exception == "stream-deleted":
            # If it was confirmed, the engine has seen the event that marks the end of the stream.
            if not is_confirmed:
                confirmation.last_event_number = MAX_NUMBER
                request.reply(Command.SUBSCRIPTION_CONFIRMATION, confirmation)
            return
        if not is_confirmed:
            raise
    request.reply(Command.SUBSCRIPTION_DROPPED, drop())
