"""The service Streams: reads, subscriptions, appends and deletes."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

import trio

from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call, CallFailed, Methods, Status, thrown
from trio_extreme.embedded.grpc.core import Core, deleted
from trio_extreme.embedded.grpc.events import JSON, EventWriter, decode_uuid
from trio_extreme.embedded.grpc.filters import decode_filter
from trio_extreme.embedded.grpc.following import (
    LogFollower,
    StreamFollower,
    StreamNotFound,
    log_pages,
    stream_pages,
)
from trio_extreme.embedded.requests.acl import ALL_STREAM
from trio_extreme.embedded.requests.clients import Refusal
from trio_extreme.embedded.requests.filters import make_chooser
from trio_extreme.embedded.storage.log import LogReadError
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.grpc.messages import google, shared, status, streams
from trio_extreme.model.values import ANY, NO_STREAM, STREAM_EXISTS
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_LARGEST = 2**64 - 1
_TYPES = "EventStore.Client.Streams.{}+Types+Options"
_CASES = {"stream": "Stream", "all": "All", "count": "Count", "subscription": "Subscription", "filter": "Filter"}
_EXPECTED = {"any": ANY, "no_stream": NO_STREAM, "stream_exists": STREAM_EXISTS}
_COMMANDS = {
    (True, True): Command.READ_STREAM_EVENTS_FORWARD,
    (False, True): Command.READ_ALL_EVENTS_FORWARD,
    (True, False): Command.SUBSCRIBE_TO_STREAM,
    (False, False): Command.SUBSCRIBE_TO_STREAM,
}
"""The TCP command for a read. The key is (reads one stream, has a count)."""
_SUCCESS = schema.OperationResult.Success
_REQUIRED = ("type", "content-type")
_WINDOW = 32
"""Events that a filter examines at a time, unless the client gives a number."""
_PATIENCE = 1.0
"""Seconds that a live event waits for a slow consumer."""
_TOO_SLOW = "Operation timed out: Consumer too slow to handle event while live. Client resubscription required."


class Streams:
    """The methods of the service. `core` is the node."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._store = core.store
        self.methods: Methods = {
            "Read": self.read,
            "Append": self.append,
            "BatchAppend": self.append_batches,
            "Delete": lambda call: self._delete(call, streams.DeleteReq, streams.DeleteResp, hard=False),
            "Tombstone": lambda call: self._delete(call, streams.TombstoneReq, streams.TombstoneResp, hard=True),
        }

    async def read(self, call: Call) -> None:
        """Read a stream or the log, once or for as long as the client listens."""
        request = await call.receive_only(streams.ReadReq)
        if not request.HasField("options"):
            raise thrown()
        options = request.options
        has_id_option = options.uuid_option.WhichOneof("content") is not None
        if not has_id_option and self._store.version.requires_id_option:
            kind = _TYPES.format("ReadReq") + "+Types+UUIDOption"
            raise CallFailed(Status.INVALID_ARGUMENT, f"'uuidOption' is a required argument of type {kind}")
        _check_combination(options)
        is_stream = options.WhichOneof("stream_option") == "stream"
        name = options.stream.stream_identifier.stream_name.decode() if is_stream else ALL_STREAM
        identity = self._core.require(call, Right.READ, name)
        chooses = _chooser(options)
        if not has_id_option or (not is_stream and options.count == 0 and _is_once(options)):
            # Servers never answer these.
            await trio.sleep_forever()
        await self._core.new_caller(call).check(_COMMANDS[is_stream, _is_once(options)])
        structured = options.uuid_option.WhichOneof("content") == "structured"
        writer = EventWriter(self._store, identity, resolves=options.resolve_links, structured=structured)
        if _is_once(options):
            await self._read_once(call, options, name, chooses, writer)
        else:
            await self._subscribe(call, options, name, chooses, writer)

    async def _read_once(
        self, call: Call, options: Any, name: str, chooses: Callable[[Record], bool], writer: EventWriter
    ) -> None:
        backward = options.read_direction == 1
        await self._core.durable()
        if name is ALL_STREAM:
            pages = log_pages(self._store, self._place(options), options.count, chooses, backward=backward)
        else:
            pages = stream_pages(self._store, name, _number(options), options.count, backward=backward)
        sent, last = 0, self._store.last_number(name)
        try:
            for records in pages:
                if not backward:
                    # As of this page: a client would take events that are written later for deleted ones.
                    last = self._store.last_number(name)
                await call.send_encoded(map(writer.write, records))
                sent += len(records)
                await trio.lowlevel.checkpoint()
        except StreamNotFound:
            missing = streams.ReadResp.StreamNotFound(stream_identifier=options.stream.stream_identifier)
            await call.send(streams.ReadResp(stream_not_found=missing))
            return
        if options.control_option.compatibility and name is not ALL_STREAM:
            if not sent:
                await call.send(streams.ReadResp(first_stream_position=last + 1))
            await call.send(streams.ReadResp(last_stream_position=last))

    async def _subscribe(
        self, call: Call, options: Any, name: str, chooses: Callable[[Record], bool], writer: EventWriter
    ) -> None:
        version = self._store.version
        # Older servers send the first events of a missing stream before they say "caught up", unless asked for its end.
        says_it_at_once = version.has_new_subscriptions or options.stream.WhichOneof("revision_option") == "end"
        follower = await self._confirm(call, options, name, chooses)
        is_live = False
        while True:
            await self._core.durable()
            for records in follower.new():
                began = trio.current_time()
                await call.send_encoded(map(writer.write, records))
                if checkpoint := follower.take_checkpoint():
                    await call.send(streams.ReadResp(checkpoint=checkpoint))
                await trio.lowlevel.checkpoint()
                if trio.current_time() - began > _PATIENCE:
                    if is_live and not version.has_new_subscriptions:
                        raise CallFailed(Status.ABORTED, _TOO_SLOW)
                    is_live = False
            if not is_live and (says_it_at_once or name is ALL_STREAM or self._store.last_number(name) >= 0):
                is_live = True
                if version.says_caught_up:
                    caught_up = streams.ReadResp.CaughtUp()
                    if version.has_new_subscriptions:
                        caught_up.timestamp.FromMicroseconds(self._store.now())
                        follower.say_place(caught_up)
                    await call.send(streams.ReadResp(caught_up=caught_up))
                    # Something may have been written meanwhile.
                    continue
            await self._core.written()

    async def _confirm(
        self, call: Call, options: Any, name: str, chooses: Callable[[Record], bool]
    ) -> LogFollower | StreamFollower:
        """Confirm the subscription and return where its events come from."""
        confirmation = streams.ReadResp.SubscriptionConfirmation(subscription_id=str(self._core.new_id()))
        is_new = self._store.version.has_new_subscriptions
        follower: LogFollower | StreamFollower
        if name is ALL_STREAM:
            place = self._place(options)
            after = place if options.all.WhichOneof("all_option") == "position" else None
            try:
                follower = LogFollower(self._store, place, after, chooses, _checkpoint_interval(options))
            except LogReadError as error:
                if not is_new:
                    raise thrown() from error
                await call.send(streams.ReadResp(confirmation=confirmation))  # noqa: ASYNC120 - the call ends anyway
                raise CallFailed(Status.INVALID_ARGUMENT, "Trying to read from an invalid position.") from error
        else:
            last = self._store.last_number(name)
            start = {"revision": options.stream.revision + 1, "end": last + 1}
            number = start.get(options.stream.WhichOneof("revision_option") or "", 0)
            if last == WIDE_TOMBSTONE and (number <= last or is_new):
                raise deleted(name)
            follower = StreamFollower(self._store, name, number)
        await call.send(streams.ReadResp(confirmation=confirmation))
        return follower

    def _place(self, options: Any) -> LogPosition:
        """Return where a read of the log begins."""
        where = options.all.WhichOneof("all_option")
        if where is None:
            raise thrown()
        position = options.all.position
        if where == "end" or (position.commit_position == _LARGEST and options.read_direction == 1):
            return LogPosition(self._store.log.end, self._store.log.end)
        if where == "start":
            return LogPosition(0, 0)
        if position.commit_position < position.prepare_position:
            raise thrown()
        return LogPosition(position.commit_position, position.prepare_position)

    async def append(self, call: Call) -> None:
        """Append events, which come in a message each, to one stream."""
        request = await call.receive(streams.AppendReq)
        if request is None or request.WhichOneof("content") != "options":
            raise thrown()
        options = request.options
        expected = _expected(options, "AppendReq")
        events = []
        while (request := await call.receive(streams.AppendReq)) is not None:
            if request.WhichOneof("content") != "proposed_message":
                raise thrown()
            events.append(_new_event(request.proposed_message))
        reply = await self._receive_written(self._append(call, options, expected, events), options)
        if reply.result == _SUCCESS:
            await call.send(streams.AppendResp(success=_success(reply, streams.AppendResp)))
        else:
            await call.send(streams.AppendResp(wrong_expected_version=_wrong_version(options, reply.current_version)))

    async def append_batches(self, call: Call) -> None:
        """Append to any number of streams, in batches that may come in several messages each."""
        pending: dict[bytes, tuple[Any, list[schema.NewEvent]]] = {}
        sending = trio.Lock()
        async with open_plain_nursery() as nursery:
            while (request := await call.receive(streams.BatchAppendReq)) is not None:
                key = request.correlation_id.SerializeToString()
                if request.HasField("options"):
                    pending[key] = (request.options, [])
                options, events = pending[key]
                events += [_new_event(message) for message in request.proposed_messages]
                if request.is_final:
                    del pending[key]
                    kind = options.WhichOneof("expected_stream_position")
                    expected = options.stream_position if kind == "stream_position" else _EXPECTED[kind]
                    # Written in order; an answer that is late holds up no other.
                    caller = self._append(call, options, expected, events)
                    nursery.start_soon(self._answer_batch, call, sending, request.correlation_id, options, caller)
            if not nursery.child_tasks:
                # Servers leave the call open if the client ends it after their last answer.
                await trio.sleep_forever()

    async def _answer_batch(
        self, call: Call, sending: trio.Lock, correlation: Any, options: Any, caller: Caller | None
    ) -> None:
        response = streams.BatchAppendResp(correlation_id=correlation, stream_identifier=options.stream_identifier)
        try:
            reply = await self._receive_written(caller, options)
        except CallFailed as failure:
            if failure.status in (Status.NOT_FOUND, Status.UNAVAILABLE):
                # The node is not the leader, or not ready: that concerns the whole call.
                raise
            response.error.CopyFrom(_batch_error(failure, options))
        else:
            if reply.result == _SUCCESS:
                response.success.CopyFrom(_success(reply, streams.BatchAppendResp))
            else:
                response.error.CopyFrom(_batch_wrong_version(options, reply.current_version))
        async with sending:
            await call.send(response)

    def _append(self, call: Call, options: Any, expected: int, events: list[schema.NewEvent]) -> Caller | None:
        """Start an append. Return the caller that gets the reply, or None if the append is too large."""
        if sum(len(event.data) for event in events) > self._store.version.max_append:
            return None
        name = options.stream_identifier.stream_name.decode()
        caller = self._core.new_caller(call)
        message = schema.WriteEvents(event_stream_id=name, expected_version=expected, events=events)
        caller.ask(Command.WRITE_EVENTS, message)
        return caller

    async def _receive_written(self, caller: Caller | None, options: Any) -> Any:
        if caller is None:
            most = self._store.version.max_append
            text = f"Maximum Append Size of {most} Exceeded."
            name = "maximum-append-size-exceeded"
            raise CallFailed(Status.INVALID_ARGUMENT, text, exception=name, maximum_append_size=str(most))
        return await self._core.receive_written(caller, options.stream_identifier.stream_name.decode())

    async def _delete(self, call: Call, request_kind: Any, response_kind: Any, *, hard: bool) -> None:
        options = (await call.receive_only(request_kind)).options
        expected = _expected(options, request_kind.DESCRIPTOR.name)
        name = options.stream_identifier.stream_name.decode()
        message = schema.DeleteStream(event_stream_id=name, expected_version=expected, hard_delete=hard)
        caller = self._core.new_caller(call)
        caller.ask(Command.DELETE_STREAM, message)
        reply = await self._core.receive_written(caller, name)
        if reply.result != _SUCCESS:
            actual = reply.current_version
            text = (
                f"Delete failed due to WrongExpectedVersion. Stream: {name}, Expected version: {expected}, "
                f"Actual version: {actual}"
            )
            raise CallFailed(
                Status.FAILED_PRECONDITION,
                text,
                exception="wrong-expected-version",
                stream_name=name,
                expected_version=str(expected),
                actual_version=str(actual),
            )
        position = response_kind.Position(
            commit_position=reply.commit_position, prepare_position=reply.prepare_position
        )
        await call.send(response_kind(position=position))


def _batch_error(failure: CallFailed, options: Any) -> Any:
    """Return the status of a refused batch. The call stays open."""
    if failure.status == Status.ABORTED:
        return _batch_status(Status.DEADLINE_EXCEEDED, shared.Timeout())
    if failure.status == Status.UNKNOWN:
        return _batch_status(Status.INVALID_ARGUMENT, shared.BadRequest(message=failure.details))
    kind = {
        "access-denied": shared.AccessDenied(),
        "stream-deleted": shared.StreamDeleted(stream_identifier=options.stream_identifier),
        "maximum-append-size-exceeded": shared.MaximumAppendSizeExceeded(
            maxAppendSize=int(failure.trailers.get("maximum-append-size", 0))
        ),
    }.get(failure.trailers.get("exception", ""), shared.Unknown())
    return _batch_status(failure.status, kind)


def _batch_wrong_version(options: Any, actual: int) -> Any:
    wrong = shared.WrongExpectedVersion()
    if actual == NO_STREAM:
        wrong.current_no_stream.SetInParent()
    else:
        wrong.current_stream_revision = actual
    kind = options.WhichOneof("expected_stream_position")
    if kind == "stream_position":
        wrong.expected_stream_position = options.stream_position
    else:
        getattr(wrong, f"expected_{kind}").SetInParent()
    return _batch_status(Status.FAILED_PRECONDITION, wrong)


def _batch_status(code: Status, details: Any) -> Any:
    name = details.DESCRIPTOR.name
    packed = google.Any(type_url=f"type.googleapis.com/event_store.client.{name}", value=details.SerializeToString())
    return status.Status(code=int(code), message=name, details=packed)


def _checkpoint_interval(options: Any) -> float:
    """Return how many events a subscription examines between checkpoints. It sends none without a filter."""
    if not options.HasField("filter"):
        return inf
    return int((options.filter.max or _WINDOW) * (options.filter.checkpointIntervalMultiplier or 1))


def _is_once(options: Any) -> bool:
    return bool(options.WhichOneof("count_option") == "count")


def _number(options: Any) -> int:
    where = options.stream.WhichOneof("revision_option")
    if where == "end":
        return -1 if options.read_direction == 1 else _LARGEST
    return int(options.stream.revision)


def _check_combination(options: Any) -> None:
    """Raise the servers' error for an invalid combination of options."""
    source = options.WhichOneof("stream_option")
    if source is None:
        text = f"'None' is not a valid {_TYPES.format('ReadReq')}+StreamOptionOneofCase"
        raise CallFailed(Status.INVALID_ARGUMENT, text)
    count, filtered = options.WhichOneof("count_option"), options.WhichOneof("filter_option")
    backward = options.read_direction == 1
    if (
        count is None
        or filtered is None
        or (source == "stream" and filtered == "filter")
        or (backward and count == "subscription")
    ):
        names = [_CASES.get(source), _CASES.get(count or "", "None"), "Backwards" if backward else "Forwards"]
        names.append({"filter": "Filter", "no_filter": "NoFilter"}.get(filtered or "", "None"))
        text = f"The combination of ({', '.join(map(str, names))}) is invalid."
        raise CallFailed(Status.INVALID_ARGUMENT, text)


def _chooser(options: Any) -> Callable[[Record], bool]:
    """Return the filter as a predicate."""
    try:
        return make_chooser(decode_filter(options, _TYPES.format("ReadReq")))
    except Refusal as error:
        raise thrown() from error


def _expected(options: Any, request: str) -> int:
    case = options.WhichOneof("expected_stream_revision")
    if case is None:
        text = f"'None' is not a valid {_TYPES.format(request)}+ExpectedStreamRevisionOneofCase"
        raise CallFailed(Status.INVALID_ARGUMENT, text)
    if case != "revision":
        return _EXPECTED[case]
    # As the signed number that servers make of it: the largest is -1, the version of no stream.
    revision = int(options.revision)
    if revision == _LARGEST:
        return NO_STREAM
    if revision > WIDE_TOMBSTONE:
        raise thrown()
    return revision


def _new_event(message: Any) -> schema.NewEvent:
    metadata = message.metadata
    if "type" not in metadata or "content-type" not in metadata:
        missing = next(name for name in _REQUIRED if name not in metadata)
        raise CallFailed(
            Status.INVALID_ARGUMENT,
            f"Required Metadata Property '{missing}' is missing",
            exception="missing-required-metadata-property",
            required_metadata_properties=",".join(_REQUIRED),
        )
    try:
        event_id = decode_uuid(message.id)
    except ValueError as error:
        raise thrown() from error
    content_type = int(metadata["content-type"] == JSON)
    return schema.NewEvent(
        event_id=event_id,
        event_type=metadata["type"],
        data_content_type=content_type,
        metadata_content_type=content_type,
        data=message.data,
        metadata=message.custom_metadata,
    )


def _success(reply: Any, response: Any) -> Any:
    position = response.Position if hasattr(response, "Position") else shared.AllStreamPosition
    success = response.Success(
        position=position(commit_position=reply.commit_position, prepare_position=reply.prepare_position)
    )
    if reply.last_event_number < 0:
        success.no_stream.SetInParent()
    else:
        success.current_revision = reply.last_event_number
    return success


def _wrong_version(options: Any, current: int) -> Any:
    """Report both versions twice, for clients from before 20.6.1 and after."""
    wrong = streams.AppendResp.WrongExpectedVersion()
    if current < 0:
        wrong.no_stream_20_6_0.SetInParent()
        wrong.current_no_stream.SetInParent()
    else:
        wrong.current_revision_20_6_0 = wrong.current_revision = current
    case = options.WhichOneof("expected_stream_revision")
    if case == "revision":
        wrong.expected_revision_20_6_0 = wrong.expected_revision = options.revision
    elif case == "no_stream":
        wrong.expected_revision_20_6_0 = _LARGEST
        wrong.expected_no_stream.SetInParent()
    else:
        getattr(wrong, f"{case}_20_6_0").SetInParent()
        getattr(wrong, f"expected_{case}").SetInParent()
    return wrong
