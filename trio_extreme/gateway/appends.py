"""Appends and deletes. Appends of one user go through one call, in order, and are answered by their ids."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import trio
from google.protobuf.message import Message

from trio_extreme.gateway.calls import Call
from trio_extreme.gateway.events import decode_id, set_id, stream_at
from trio_extreme.gateway.exchange import Exchange, Request
from trio_extreme.gateway.refusals import in_doubt, refuse
from trio_extreme.gateway.unanswered import UnansweredAppends
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.grpc.messages import shared, streams
from trio_extreme.model.events import JSON_CONTENT
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_Result = schema.OperationResult
_EXPECTED: dict[int, str] = {ANY: "any", NO_STREAM: "no_stream", STREAM_EXISTS: "stream_exists"}
_MAX_PIECE = 4 * 1024 * 1024
"""Bytes of an append after which another message begins: servers take 16 MiB in one."""


class Appends:
    """The open call for the appends of one user."""

    def __init__(self, exchange: Exchange, call: Call, unanswered: UnansweredAppends) -> None:
        self._unanswered = unanswered
        self._exchange = exchange
        self._call = call
        # The number of events of each append without an answer.
        self._pending: dict[bytes, int] = {}
        self._has_answered = self._is_ending = False
        self._scope = trio.CancelScope()

    def end_when_idle(self, seconds: float) -> None:
        """Let `run` return after the last answer, or after this many seconds."""
        self._is_ending = True
        self._scope.deadline = trio.current_time() + (seconds if self._pending else 0)

    async def send(self, correlation: bytes, message: schema.WriteEvents) -> None:
        batch = streams.BatchAppendReq()
        set_id(batch.correlation_id, correlation)
        options = batch.options
        options.stream_identifier.stream_name = message.event_stream_id.encode()
        expected = message.expected_version
        if expected >= 0:
            options.stream_position = expected
        else:
            getattr(options, _EXPECTED[expected]).SetInParent()
        pieces, size = [batch], 0
        add = batch.proposed_messages.add
        for event in message.events:
            data, metadata = event.data, event.metadata
            event_size = len(data) + len(metadata)
            size += event_size
            if size > _MAX_PIECE and size > event_size:
                pieces.append(streams.BatchAppendReq(correlation_id=batch.correlation_id))
                add, size = pieces[-1].proposed_messages.add, event_size
            new = add(data=data, custom_metadata=metadata)
            new.MergeFromString(_encode_metadata(event.event_type, event.data_content_type))
            set_id(new.id, event.event_id)
        pieces[-1].is_final = True
        self._pending[correlation] = len(message.events)
        self._unanswered.add(correlation, message.event_stream_id)
        for piece in pieces:
            await self._call.send(piece)

    async def run(self) -> None:
        """Pass the answers on until the call ends. Raises `RequestReset`."""
        answer: tuple[int, Message | bytes] = in_doubt(Command.WRITE_EVENTS, "the call ended without an answer")
        try:
            with self._scope:
                while (self._pending or not self._is_ending) and (responses := await self._call.receive()):
                    for response in responses:
                        self._relay(response)
        except CallFailed as failure:
            # Unless the call was refused as a whole, the error may be about only one of the appends.
            if len(self._pending) == 1 or not (self._has_answered or failure.status == Status.UNAVAILABLE):
                answer = refuse(Command.WRITE_EVENTS, failure)
        for correlation in self._pending:
            self._exchange.reply(correlation, *answer)

    def _relay(self, response: Any) -> None:
        self._has_answered = True
        correlation = decode_id(response.correlation_id)
        count = self._pending.pop(correlation, 0)
        if response.HasField("success"):
            done = _success(response.success, count)
        else:
            error = response.error
            # The results of the TCP protocol have the same names.
            match name := error.details.type_url.rpartition(".")[2]:
                case "StreamDeleted" | "AccessDenied":
                    done = schema.WriteEventsCompleted(result=name)
                case "WrongExpectedVersion":
                    wrong = shared.WrongExpectedVersion.FromString(error.details.value)
                    current = wrong.current_stream_revision if wrong.HasField("current_stream_revision") else NO_STREAM
                    done = schema.WriteEventsCompleted(result=name, current_version=current)
                case "MaximumAppendSizeExceeded":
                    limit = shared.MaximumAppendSizeExceeded.FromString(error.details.value).maxAppendSize
                    text = f"the server's limit for an append is {limit:,} bytes: append less at a time"
                    self._exchange.reply(correlation, Command.BAD_REQUEST, text.encode())
                    return
                case _:
                    failure = CallFailed(error.code or Status.UNKNOWN, error.message)
                    self._exchange.reply(correlation, *refuse(Command.WRITE_EVENTS, failure))
                    return
        self._unanswered.remove(correlation)
        self._exchange.reply(correlation, Command.WRITE_EVENTS_COMPLETED, done)


@lru_cache(256)
def _encode_metadata(type: str, content_type: int) -> bytes:
    """Encode the metadata of an event. Filling a protobuf map for each event takes longer."""
    media_type = "application/json" if content_type == JSON_CONTENT else "application/octet-stream"
    metadata = {"type": type, "content-type": media_type}
    return bytes(streams.BatchAppendReq.ProposedMessage(metadata=metadata).SerializeToString())


def _success(success: Any, count: int) -> Message:
    last = success.current_revision if success.HasField("current_revision") else -1
    done = schema.WriteEventsCompleted(
        result=_Result.Success, first_event_number=last - count + 1, last_event_number=last
    )
    if success.HasField("position"):
        done.commit_position = success.position.commit_position
        done.prepare_position = success.position.prepare_position
    else:
        done.commit_position = done.prepare_position = -1
    return done


async def delete_stream(request: Request, message: schema.DeleteStream) -> Message:
    expected = message.expected_version
    options = stream_at(message.event_stream_id, expected, otherwise=_EXPECTED.get(expected, ""))
    method = "Streams/Tombstone" if message.hard_delete else "Streams/Delete"
    response = await request.ask(method, options=options, requires_leader=message.require_master)
    done = schema.DeleteStreamCompleted(result=_Result.Success)
    if response.HasField("position"):
        done.commit_position = response.position.commit_position
        done.prepare_position = response.position.prepare_position
    return done
