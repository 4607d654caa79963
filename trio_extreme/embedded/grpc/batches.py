"""The method Streams/BatchAppend: appends to any number of streams, each in one or more messages.

Rule 1: the appends of one call are carried out in order. Changes in other calls overtake them, and are overtaken.
Rule 2: an error is the answer to its append. Only a node that knows another leader ends the whole call.
Rule 3: once the client has ended its side, it gets one more answer, although all its appends are carried out.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Any

import trio
from google.protobuf.empty_pb2 import Empty

from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.changes import (
    decode_event,
    decode_expected,
    decode_stream,
    encode_success,
    receive_reply,
    start_append,
)
from trio_extreme.embedded.grpc.core import Core
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.grpc.messages import shared
from trio_extreme.model.values import NO_STREAM
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.wire import schema

_PIECES_TIMEOUT = 2.0
"""Seconds from the first message of an append to its last, unless the client's deadline is earlier."""


@dataclass(eq=False, slots=True)
class _Append:
    """One append, with the events that have arrived so far."""

    correlation: Any
    options: Any
    events: list[schema.NewEvent] = field(default_factory=list)


async def append_batches(core: Core, call: Call) -> None:
    """Serve one call until the client cancels it, or ends its side before an answer."""
    async with open_plain_nursery() as nursery:
        await _Batches(core, call, nursery).receive()


class _Batches:
    """The appends of one call."""

    def __init__(self, core: Core, call: Call, nursery: trio.Nursery) -> None:
        self._core = core
        self._call = call
        self._nursery = nursery
        # Appends whose last message is missing, by correlation id.
        self._incomplete: dict[bytes, _Append] = {}
        # Complete appends that were not carried out yet.
        self._queue: deque[_Append] = deque()
        self._sending = trio.Lock()
        self._client_has_ended = False

    async def receive(self) -> None:
        """Take the client's messages. The last answer cancels this."""
        while (request := await self._call.receive()) is not None:
            self._take(request)
        self._client_has_ended = True
        # Servers leave the call open if the client ends it after their last answer.
        await trio.sleep_forever()

    def _take(self, request: Any) -> None:
        key = request.correlation_id.SerializeToString()
        is_first = key not in self._incomplete
        if is_first and not request.HasField("options"):
            # The rest of an append that has failed.
            return
        append = _Append(request.correlation_id, request.options) if is_first else self._incomplete.pop(key)
        try:
            if is_first:
                seconds = self._time_left(append.options)
                if not request.is_final:
                    self._nursery.start_soon(self._expire, key, append, trio.current_time() + seconds)
            append.events += map(decode_event, request.proposed_messages)
        except CallFailed as failure:
            self._nursery.start_soon(self._fail, append, failure)
            return
        if not request.is_final:
            self._incomplete[key] = append
            return
        if not self._queue:
            self._nursery.start_soon(self._carry_out_soon)
        self._queue.append(append)

    def _time_left(self, options: Any) -> float:
        """Return the seconds that an append has for its other messages. Raises `CallFailed` if its deadline is past."""
        case = options.WhichOneof("deadline_option")
        if case is None:
            return _PIECES_TIMEOUT
        deadline = getattr(options, case)
        seconds: float = deadline.seconds + deadline.nanos / 1e9
        if case == "deadline_21_10_0":
            seconds -= self._core.store.now() / 1e6
        if seconds <= 0:
            raise _timed_out()
        return min(seconds, _PIECES_TIMEOUT)

    async def _expire(self, key: bytes, append: _Append, deadline: float) -> None:
        await trio.sleep_until(deadline)
        if self._incomplete.get(key) is append:
            del self._incomplete[key]
            await self._fail(append, _timed_out())

    async def _carry_out_soon(self) -> None:
        await self._core.let_others_overtake()
        self._carry_out()

    def _carry_out(self) -> None:
        """Pass the complete appends to the node. Each waits for its reply alone, so a late one holds up no other."""
        while self._queue:
            append = self._queue.popleft()
            options = append.options
            stream = decode_stream(options)
            try:
                caller = start_append(self._core, self._call, stream, _expected_of(options), append.events)
            except CallFailed as failure:
                self._nursery.start_soon(self._fail, append, failure)
            else:
                self._nursery.start_soon(self._pass_reply_on, append, stream, caller)

    async def _pass_reply_on(self, append: _Append, stream: str, caller: Caller) -> None:
        try:
            reply = await receive_reply(caller, stream)
        except CallFailed as failure:
            result = _encode_failure(failure, append.options)
        else:
            if reply.result == schema.OperationResult.Success:
                result = {"success": encode_success(reply)}
            else:
                result = _encode_conflict(append.options, reply.current_version)
        await self._answer(append, result)

    async def _fail(self, append: _Append, failure: CallFailed) -> None:
        await self._answer(append, _encode_failure(failure, append.options))

    async def _answer(self, append: _Append, result: dict[str, Any]) -> None:
        async with self._sending:
            is_last = self._client_has_ended
            stream = append.options.stream_identifier
            await self._call.send(correlation_id=append.correlation, stream_identifier=stream, **result)
            if is_last:
                self._carry_out()
                self._nursery.cancel_scope.cancel()


def _expected_of(options: Any) -> int:
    case = options.WhichOneof("expected_stream_position")
    if case is None:
        raise CallFailed(Status.INVALID_ARGUMENT, "The expected stream position is missing.")
    return decode_expected(options, case)


def _timed_out() -> CallFailed:
    return CallFailed(Status.ABORTED, "Operation timed out")


def _encode_failure(failure: CallFailed, options: Any) -> dict[str, Any]:
    """Return the error of an append. Raise it if it concerns the whole call: the node is not the leader."""
    match failure.status:
        case Status.UNAVAILABLE:
            # Servers leave the code of this error at 0.
            return _encode_error(Status.OK, Empty(), failure.details)
        case Status.ABORTED:
            return _encode_error(Status.DEADLINE_EXCEEDED, shared.Timeout())
        case Status.PERMISSION_DENIED:
            return _encode_error(failure.status, shared.AccessDenied())
        case Status.FAILED_PRECONDITION:
            return _encode_error(Status.NOT_FOUND, shared.StreamDeleted(stream_identifier=options.stream_identifier))
        case Status.INVALID_ARGUMENT if "maximum-append-size" in failure.trailers:
            limit = int(failure.trailers["maximum-append-size"])
            return _encode_error(failure.status, shared.MaximumAppendSizeExceeded(maxAppendSize=limit))
        case Status.INVALID_ARGUMENT | Status.UNKNOWN:
            return _encode_error(Status.INVALID_ARGUMENT, shared.BadRequest(message=failure.details))
    raise failure


def _encode_conflict(options: Any, actual: int) -> dict[str, Any]:
    case = options.WhichOneof("expected_stream_position")
    fields = {f"expected_{case}": getattr(options, case)}
    if actual == NO_STREAM:
        fields["current_no_stream"] = {}
    else:
        fields["current_stream_revision"] = actual
    return _encode_error(Status.ALREADY_EXISTS, shared.WrongExpectedVersion(**fields))


def _encode_error(code: int, details: Any, text: str = "") -> dict[str, Any]:
    packed = {"type_url": f"type.googleapis.com/{details.DESCRIPTOR.full_name}", "value": details.SerializeToString()}
    return {"error": {"code": code, "message": text or details.DESCRIPTOR.name, "details": packed}}
