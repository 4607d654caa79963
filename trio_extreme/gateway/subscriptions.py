"""Subscriptions to a stream or to the log: the events after the last one that was there when they began."""

from __future__ import annotations

from typing import Any

from trio_extreme.gateway.calls import Call, CallFailed
from trio_extreme.gateway.events import fill_with_positions
from trio_extreme.gateway.exchange import Exchange, Request
from trio_extreme.gateway.pages import Pages, set_filter, set_log_place
from trio_extreme.gateway.refusals import drop
from trio_extreme.grpc.messages import streams
from trio_extreme.model.values import MAX_NUMBER
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import encode_frame


class Subscription:
    """One subscription. `run` serves it until the server ends it or it is cancelled.

    The engine wants to know the last event before the subscription. So that is read first, and the subscription begins
    after it: nothing can be missing, and nothing comes twice.
    """

    def __init__(self, exchange: Exchange, pages: Pages, request: Request) -> None:
        self._exchange = exchange
        self._pages = pages
        self._request = request

    async def run(self) -> None:
        """Confirm, then pass the events on. Raises `CallFailed` if the server refuses, and `RequestReset`."""
        wanted = streams.ReadReq()
        options = wanted.options
        options.subscription.SetInParent()
        options.uuid_option.structured.SetInParent()
        options.no_filter.SetInParent()
        correlation, body = self._request.correlation, self._request.body
        if self._request.command == Command.FILTERED_SUBSCRIBE_TO_STREAM:
            filtered = schema.FilteredSubscribeToStream.FromString(body)
            stream, options.resolve_links = filtered.event_stream_id, filtered.resolve_link_tos
            set_filter(options.filter, filtered.filter, filtered.checkpoint_interval)
        else:
            plain = schema.SubscribeToStream.FromString(body)
            stream, options.resolve_links = plain.event_stream_id, plain.resolve_link_tos
        confirmation = schema.SubscriptionConfirmation(last_commit_position=0)
        if stream:
            confirmation.last_event_number = await self._set_start(options.stream, stream)
            if confirmation.last_event_number == MAX_NUMBER:
                # Over TCP, servers confirm a subscription to a hard-deleted stream, and send nothing.
                self._exchange.reply(correlation, Command.SUBSCRIPTION_CONFIRMATION, confirmation)
                return
        else:
            end = await self._pages.find_end(self._request)
            set_log_place(options.all, end)
            confirmation.last_commit_position = end.commit
        call = await self._exchange.call("streams.Streams/Read", self._request)
        await call.send(wanted, end=True)
        await self._pass_on(call, confirmation)

    async def _set_start(self, options: Any, stream: str) -> int:
        """Begin after the last event of the stream, and return its number, or -1 for a missing stream."""
        options.stream_identifier.stream_name = stream.encode()
        last = await self._pages.last_number(self._request, stream)
        if last < 0:
            options.start.SetInParent()
        else:
            options.revision = last
        return last

    async def _pass_on(self, call: Call, confirmation: schema.SubscriptionConfirmation) -> None:
        exchange, correlation = self._exchange, self._request.correlation
        is_confirmed = False
        try:
            while bodies := await call.receive():
                frames = []
                for body in bodies:
                    response = streams.ReadResp.FromString(body)
                    kind = response.WhichOneof("content")
                    if kind == "event":
                        appeared = schema.StreamEventsAppeared()
                        fill_with_positions(appeared.event, [response.event])
                        frames.append(
                            encode_frame(Command.STREAM_EVENT_APPEARED, correlation, appeared.SerializeToString())
                        )
                    elif kind == "checkpoint":
                        reached = schema.CheckpointReached(
                            commit_position=response.checkpoint.commit_position,
                            prepare_position=response.checkpoint.prepare_position,
                        )
                        frames.append(
                            encode_frame(Command.CHECKPOINT_REACHED, correlation, reached.SerializeToString())
                        )
                    elif kind == "confirmation":
                        is_confirmed = True
                        exchange.reply(correlation, Command.SUBSCRIPTION_CONFIRMATION, confirmation)
                exchange.reply_frames(frames)
        except CallFailed as failure:
            if failure.exception == "stream-deleted":
                # If it was confirmed, the engine has seen the event that marks the end of the stream.
                if not is_confirmed:
                    confirmation.last_event_number = MAX_NUMBER
                    exchange.reply(correlation, Command.SUBSCRIPTION_CONFIRMATION, confirmation)
                return
            if not is_confirmed:
                raise
        exchange.reply(correlation, Command.SUBSCRIPTION_DROPPED, drop())
