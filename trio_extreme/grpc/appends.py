"""Appends over gRPC. Those of one user share a `BatchAppend` call, because servers keep the order only within one.

Rule 1: a call takes appends until it has `MAX_BODY` bytes, is `MAX_AGE` old, or its connection is about to close.
Rule 2: it is ended, and the next one begun, only when all its answers are there. Servers drop the answers of a call
that is ended earlier, and the next call could overtake it.
Rule 3: if a call fails or an attempt times out, so do the appends that wait behind it, which would otherwise overtake
it in the next call. The engine sends all of them again in their order.
Rule 4: a call that can write nothing for `attempt_timeout` is reset. Behind a proxy, heartbeats do not notice that.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Any

import trio
from google.protobuf.message import DecodeError

from trio_extreme.engine.codec import EncodedCredentials
from trio_extreme.engine.pending import PendingRequest
from trio_extreme.errors import BadRequest, NotReady, OperationTimedOut, ProtocolError, WrongExpectedVersion
from trio_extreme.grpc.calls import PREFIX, CallFailed, CallNotProcessed, Status
from trio_extreme.grpc.client_call import ClientCall
from trio_extreme.grpc.events import set_id
from trio_extreme.grpc.exchange import MAX_BODY, MAX_UNPROCESSED, Carrier
from trio_extreme.grpc.messages import shared, streams
from trio_extreme.grpc.refusals import CALL_ERRORS, cut_off, explain, find_refusal, reason_of, was_not_begun
from trio_extreme.model.events import NewEvent
from trio_extreme.model.values import ANY, MAX_NUMBER, NO_STREAM, STREAM_EXISTS, Position, WriteResult
from trio_extreme.operations.base import RetryLater, right_denied
from trio_extreme.operations.writing import Append, write_timed_out
from trio_extreme.wire.commands import parse

MAX_AGE = 5.0
"""Seconds for which a call takes appends. Servers check a user's password and state only when a call begins."""

CHECK_INTERVAL = 1.0
"""Seconds between two checks whether a call is idle or stuck."""

MAX_MESSAGE = 16 * 1024 * 1024 - 1024
"""The servers' limit. A larger append goes in pieces, all of which must arrive within two seconds."""

BATCH_SIZE = 65_536

EXPECTED: dict[int, str] = {ANY: "any", NO_STREAM: "no_stream", STREAM_EXISTS: "stream_exists"}
"""The option for each expected version that is no number."""


def encode_append(append: Append) -> tuple[int, bytes]:
    """Return the message, without the correlation id."""
    return 0, _encode_piece(append, append.events, is_first=True, is_final=True)


def _encode_piece(append: Append, events: Sequence[NewEvent], *, is_first: bool, is_final: bool) -> bytes:
    message = streams.BatchAppendReq()
    message.is_final = is_final
    if is_first:
        options = message.options
        options.stream_identifier.stream_name = append.stream.encode()
        if append.expected >= 0:
            options.stream_position = append.expected
        else:
            getattr(options, EXPECTED[append.expected]).SetInParent()
    add = message.proposed_messages.add
    for event in events:
        new = add()
        new.MergeFromString(_encode_metadata(event.type, event.is_json))
        new.data = event.data
        new.custom_metadata = event.metadata
        set_id(new.id, event.id_bytes)
    return bytes(message.SerializeToString())


@lru_cache(256)
def _encode_metadata(type: str, is_json: bool) -> bytes:  # noqa: FBT001 - the cache is faster without keywords
    """Encode the type and the content type of an event. Filling a protobuf map for each event takes longer."""
    metadata = {"type": type, "content-type": "application/json" if is_json else "application/octet-stream"}
    return bytes(streams.BatchAppendReq.ProposedMessage(metadata=metadata).SerializeToString())


def _encode_pieces(append: Append) -> Iterator[bytes]:
    events = append.events
    first = 0
    size = len(append.stream.encode())
    for index, event in enumerate(events):
        event_size = len(event.data) + len(event.metadata) + len(_encode_metadata(event.type, event.is_json)) + 64
        if size + event_size > MAX_MESSAGE and index > first:
            yield _encode_piece(append, events[first:index], is_first=not first, is_final=False)
            first = index
            size = 0
        size += event_size
    yield _encode_piece(append, events[first:], is_first=not first, is_final=True)


def read_answer(append: Append, answer: Any) -> WriteResult:
    """Return the result in a `BatchAppendResp`, or raise its error."""
    if answer.HasField("success"):
        success = answer.success
        last = success.current_revision if success.HasField("current_revision") else NO_STREAM.value
        position = None
        if success.HasField("position") and success.position.commit_position < MAX_NUMBER:
            position = Position(success.position.commit_position, success.position.prepare_position)
        return WriteResult(last - len(append.events) + 1, last, position)
    raise _refusal(append, answer.error)


def _kind_of(error: Any) -> str:
    return str(error.details.type_url.rpartition(".")[2])


def _refusal(append: Append, error: Any) -> Exception:  # noqa: PLR0911 - one for each kind
    details = error.details.value
    match _kind_of(error):
        case "WrongExpectedVersion":
            wrong: Any = parse(shared.WrongExpectedVersion, details)
            actual = wrong.current_stream_revision if wrong.HasField("current_stream_revision") else NO_STREAM.value
            return WrongExpectedVersion(append.stream, append.expected, actual)
        case "StreamDeleted":
            return append.deleted()
        case "AccessDenied":
            return right_denied(append.stream, "$w")
        case "Timeout":
            return write_timed_out(append.stream)
        case "MaximumAppendSizeExceeded":
            limit = parse(shared.MaximumAppendSizeExceeded, details).maxAppendSize
            return BadRequest(f"the server's limit for an append is {limit:,} bytes: append less at a time")
        case "BadRequest":
            return BadRequest(reason_of(CallFailed(error.code, parse(shared.BadRequest, details).message)))
    return explain(CallFailed(error.code or Status.UNKNOWN, error.message), append)


class AppendCalls:
    """The appends of one user, in one call after another. It has no task: the channel's writer and reader call it."""

    def __init__(self, session: Carrier, credentials: EncodedCredentials, *, leader: bool) -> None:
        self._session = session
        self._open_call = partial(session.call, "Streams/BatchAppend", credentials, leader=leader)
        # The ids of the appends that wait for the writer, and of those in the call that wait for their answers.
        self._waiting: deque[int] = deque()
        self._unanswered: dict[int, PendingRequest[Any]] = {}
        # The ids of the unanswered appends whose callers were cancelled or timed out.
        self._abandoned: set[int] = set()
        self._call: ClientCall | None = None
        self._expires = 0.0
        self._is_scheduled = False
        self._is_spent = False
        self._has_answered = False
        self._unprocessed = 0
        # How far the call had come at the last check, and for how many seconds it has been there.
        self._progress = (0, 0, 0)
        self._stuck_for = 0.0
        self._head = streams.BatchAppendReq(correlation_id={"structured": {"most_significant_bits": 1}})
        self._head_id = self._head.correlation_id.structured

    def put(self, correlation: int) -> None:
        """Send the append that has this id in the session."""
        self._waiting.append(correlation)
        if not self._is_scheduled:
            self._schedule()

    def forget(self, correlation: int) -> None:
        """Stop waiting for an answer."""
        if request := self._unanswered.pop(correlation, None):
            self._abandoned.add(correlation)
            if request.expires <= trio.current_time() < request.deadline:
                self._refuse_waiting("an earlier append got no answer")
            self._schedule()

    def reset_if_stuck(self) -> None:
        """Apply rule 4. It must be called every `CHECK_INTERVAL`.

        A slow call is left alone: another one would only start the same upload again.
        """
        call = self._call
        before = self._progress
        if call is None or not (call.stream_id and call.has_data):
            self._progress = (0, 0, 0)
            return
        self._progress = call.stream_id, call.bytes_sent - len(call.unsent), call.bytes_received
        self._stuck_for = self._stuck_for + CHECK_INTERVAL if self._progress == before else 0.0
        seconds = self._session.settings.attempt_timeout
        if self._stuck_for >= seconds:
            call.cancel()
            error = OperationTimedOut(f"the peer has read nothing of the call for {seconds:g} s (attempt_timeout)")
            self._fail(RetryLater(error, executed=True))

    def close_if_idle(self) -> bool:
        """End a call that is old and has nothing to do. Return whether nothing is left."""
        if self._waiting or self._unanswered or self._is_scheduled or trio.current_time() < self._expires:
            return False
        if self._call is not None and self._call.has_data:
            return False
        self._end_call()
        return True

    def _schedule(self) -> None:
        if self._is_spent and not (self._unanswered or self._is_scheduled):
            self._end_call()
        if self._waiting and not (self._is_scheduled or self._is_spent):
            if self._call is None:
                self._call = self._open_call()
                self._call.on_receive = self._receive
            self._is_scheduled = True
            self._call.send_later(self._make)

    def _end_call(self) -> None:
        call = self._call
        self._call = None
        self._is_spent = False
        self._has_answered = False
        if call is not None and self._abandoned:
            # An append that was sent is still carried out, which a reset might prevent.
            call.on_receive = None
            call.end()
            self._session.wind_up(partial(_wait_for_answers, call, len(self._abandoned)))
        elif call is not None:
            # Servers leave a call open that is ended after their last answer.
            call.cancel()
        self._abandoned.clear()

    def _make(self) -> bytes:
        """Return the next messages, and mark their appends as sent."""
        assert self._call is not None
        waiting = self._waiting
        requests = self._session.requests
        now = trio.current_time()
        timeout = self._session.settings.attempt_timeout
        sent = self._call.bytes_sent
        size = 0
        if not sent:
            self._expires = now + MAX_AGE
        self._is_spent = bool(sent) and (now >= self._expires or self._call.is_retiring)
        parts: list[bytes] = []
        while waiting and size < BATCH_SIZE and not self._is_spent:
            correlation = waiting[0]
            request = requests.get(correlation)
            if request is not None and sent + size and sent + size + request.size > MAX_BODY:
                self._is_spent = True
                break
            del waiting[0]
            if request is not None and request.send(now, timeout):
                self._unanswered[correlation] = request
                self._head_id.least_significant_bits = correlation
                head = self._head.SerializeToString()
                is_whole = len(request.payload) <= MAX_MESSAGE
                for piece in (request.payload,) if is_whole else _encode_pieces(request.operation):  # type: ignore[arg-type]
                    parts += (PREFIX.pack(0, len(head) + len(piece)), head, piece)
                size += request.size
        self._session.count(sent=len(parts) // 3)
        self._is_scheduled = False
        self._schedule()
        return b"".join(parts)

    def _receive(self) -> None:
        call = self._call
        assert call is not None
        messages = call.take_nowait()
        self._session.count(received=len(messages))
        try:
            for answer in map(streams.BatchAppendResp.FromString, messages):
                self._has_answered = True
                self._unprocessed = 0
                correlation = answer.correlation_id.structured.least_significant_bits
                if correlation not in self._unanswered:
                    self._abandoned.discard(correlation)
                    continue
                del self._unanswered[correlation]
                if answer.HasField("error") and _kind_of(answer.error) == "AccessDenied":
                    self._session.finish_denied(correlation, answer)
                else:
                    self._session.finish(correlation, answer, None)
        except DecodeError:
            call.cancel()
            self._fail(ProtocolError("the peer answered an append with a message that cannot be decoded"))
            return
        if call.is_done:
            self._call_ended(call)
        elif self._is_spent:
            self._schedule()

    def _call_ended(self, call: ClientCall) -> None:
        error = call.error
        self._abandoned.clear()
        if isinstance(error, CallNotProcessed):
            self._unprocessed += 1
            self._take_back()
        if self._session.channel.error is not None:
            # The end of the session decides for all.
            return
        if self._unprocessed >= MAX_UNPROCESSED:
            self._fail(RetryLater(NotReady(f"the peer does not accept calls: {error}"), executed=False))
        elif self._unanswered:
            self._fail(self._explain(error))
        else:
            self._call = None
            self._is_scheduled = False
            self._is_spent = False
            self._has_answered = False
            self._schedule()

    def _take_back(self) -> None:
        """Queue the appends of a call that the peer has not looked at before all others."""
        self._waiting.extendleft(reversed(self._unanswered))
        for correlation in self._unanswered:
            if request := self._session.requests.get(correlation):
                request.unsend()
        self._unanswered.clear()

    def _explain(self, error: Exception | None) -> Exception:
        """Return what the end of the call means for the appends without an answer."""
        if not isinstance(error, CallFailed):
            return cut_off(str(error or "it ended without an answer"))
        refusal = find_refusal(error)
        is_of_size = (
            error.http_status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE or error.status == Status.RESOURCE_EXHAUSTED
        )
        is_of_call = not (self._has_answered or is_of_size or error.status == Status.UNAVAILABLE)
        # Unless the call was refused as a whole, the error may be about only one of the appends.
        if refusal is not None and (len(self._unanswered) == 1 or is_of_call or was_not_begun(error)):
            return refusal
        return RetryLater(NotReady(f"the server did not answer the append: {reason_of(error)}"), executed=True)

    def _fail(self, error: Exception) -> None:
        unanswered = self._unanswered
        self._call = None
        self._unanswered = {}
        self._unprocessed = 0
        self._is_scheduled = False
        self._is_spent = False
        self._has_answered = False
        self._abandoned.clear()
        self._finish(unanswered, error)
        self._refuse_waiting("the call that was to carry the append has failed")

    def _refuse_waiting(self, reason: str) -> None:
        waiting = self._waiting
        self._waiting = deque()
        self._finish(waiting, RetryLater(NotReady(reason), executed=False))

    def _finish(self, correlations: Iterable[int], error: Exception) -> None:
        for correlation in correlations:
            if request := self._session.requests.get(correlation):
                request.has_lost_call = True
                self._session.finish(correlation, None, error)


async def _wait_for_answers(call: ClientCall, missing: int) -> None:
    """Wait until the call ends or its missing answers are there. In that case a server would leave it open."""
    try:
        with suppress(*CALL_ERRORS):
            while missing > 0 and (answers := await call.receive()):
                missing -= len(answers)
    finally:
        call.cancel()
