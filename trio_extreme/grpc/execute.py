"""`execute` over gRPC: a request message of the TCP protocol becomes an operation, and its outcome the reply."""

from collections.abc import Awaitable, Callable
from typing import Any
from uuid import UUID

from google.protobuf.message import Message

from trio_extreme import errors
from trio_extreme.grpc import groups, node, reading, streams
from trio_extreme.grpc.exchange import Exchange
from trio_extreme.model.events import JSON_CONTENT, Event, LogEvent, NewEvent, RecordedEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.groups import ConsumerStrategy, PersistentSettings
from trio_extreme.model.values import END, MAX_READ, Position, ScavengeStatus, check_expected, check_integer
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.node import Raw, Scavenge
from trio_extreme.operations.persistent import ChangeGroup, CreateGroup, DeleteGroup, UpdateGroup
from trio_extreme.operations.reading import ReadAll, ReadEvent, ReadStream
from trio_extreme.operations.writing import Append, Delete
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command, command_name

_RESULTS: dict[type[Exception], str] = {
    errors.AccessDenied: "AccessDenied",
    errors.StreamDeleted: "StreamDeleted",
    errors.WrongExpectedVersion: "WrongExpectedVersion",
    errors.StreamNotFound: "NoStream",
    errors.EventNotFound: "NotFound",
    errors.GroupExists: "AlreadyExists",
    errors.GroupNotFound: "DoesNotExist",
    errors.BadRequest: "Fail",
    errors.ServerError: "Error",
}
"""The result of a reply for each error, if the reply has it."""


async def execute(exchange: Exchange, raw: Raw) -> Message:
    carry_out = _FUNCTIONS.get(type(raw.message))
    if carry_out is None:
        raise errors.BadRequest("servers have no explicit transactions over gRPC")
    reply: Any = MESSAGES[raw.answer]()
    try:
        return await carry_out(exchange, raw, reply) or reply
    except errors.InvalidArgument as error:
        raise errors.BadRequest(f"{command_name(raw.command)} cannot be sent over gRPC: {error}") from None
    except errors.ServerError as error:
        name = _RESULTS.get(type(error), "")
        fields = reply.DESCRIPTOR.fields_by_name
        if name not in fields["result"].enum_type.values_by_name:
            raise
        details = {
            "current_version": getattr(error, "actual", None),
            "last_event_number": -1 if name == "NoStream" else None,
            "reason": str(error),
            "error": str(error) if name == "Error" else None,
        }
        kind: Callable[..., Message] = type(reply)
        return kind(result=name, **{field: details[field] for field in details if field in fields})


async def _append(exchange: Exchange, raw: Raw, reply: Any) -> None:
    message: Any = raw.message
    if any(len(event.event_id) != len(UUID(int=0).bytes) for event in message.events):
        raise errors.InvalidArgument("an event_id must have 16 bytes")
    events = [
        NewEvent(
            event.event_type,
            event.data,
            event.metadata,
            id=UUID(bytes_le=event.event_id),
            is_json=event.data_content_type == JSON_CONTENT,
        )
        for event in message.events
    ]
    expected = check_expected(message.expected_version)
    append = Append(message.event_stream_id, events, expected, require_master=message.require_master)
    exchange.mark_sent()
    try:
        written = await exchange.session.ask(append, exchange.credentials)
    except RetryLater as later:
        if later.is_cut or not later.executed:
            raise
        reply.result = schema.OperationResult.CommitTimeout
        return
    reply.result = schema.OperationResult.Success
    reply.first_event_number = written.first
    reply.last_event_number = written.last
    _set_position(reply, written.position or Position(-1, -1))


async def _delete(exchange: Exchange, raw: Raw, reply: Any) -> None:
    message: Any = raw.message
    expected = check_expected(message.expected_version)
    delete = Delete(message.event_stream_id, expected, hard=message.hard_delete, require_master=message.require_master)
    deleted = await streams.delete_stream(exchange, delete)
    reply.result = schema.OperationResult.Success
    _set_position(reply, deleted.position or Position(-1, -1))


async def _read_event(exchange: Exchange, raw: Raw, reply: Any) -> None:
    message: Any = raw.message
    read = ReadEvent(message.event_stream_id, message.event_number, **_read_options(message))
    _copy_event(reply.event, await reading.read_one(exchange, read))
    reply.result = 0


async def _read_stream(exchange: Exchange, raw: Raw, reply: Any) -> None:
    message: Any = raw.message
    count = check_integer("max_count", message.max_count, 1, MAX_READ)
    backwards = raw.command == Command.READ_STREAM_EVENTS_BACKWARD
    start = message.from_event_number
    read = ReadStream(message.event_stream_id, start, count, backwards=backwards, **_read_options(message))
    page = await reading.read_stream_page(exchange, read)
    for event in page.events:
        _copy_event(reply.events.add(), event)
    reply.result = 0
    reply.is_end_of_stream = page.is_end
    reply.next_event_number = page.next
    reply.last_event_number = page.last_number


async def _read_log(exchange: Exchange, raw: Raw, reply: Any) -> None:
    message: Any = raw.message
    count = check_integer("max_count", message.max_count, 1, MAX_READ)
    start = Position(message.commit_position, message.prepare_position)
    read = ReadAll(start, count, backwards=command_name(raw.command).endswith("BACKWARD"), **_read_options(message))
    if isinstance(message, schema.FilteredReadAllEvents):
        by_stream = message.filter.context == schema.Filter.FilterContext.StreamId
        make = Filter.by_stream if by_stream else Filter.by_type
        data = message.filter.data
        read.filter = (
            make(regex="".join(data)) if message.filter.type == schema.Filter.FilterType.Regex else make(*data)
        )
    page = await reading.read_log_page(exchange, read)
    for event in page.events:
        _copy_event(reply.events.add(), event)
    if read.filter is not None:
        reply.is_end_of_stream = page.is_end
    # A reply has no flag for "past". The next read understands a prepare position that is one too high.
    reply.commit_position = page.at.commit
    reply.prepare_position = page.at.prepare + page.at.past
    reply.next_commit_position = page.next.commit
    reply.next_prepare_position = page.next.prepare + page.next.past


async def _change_group(exchange: Exchange, raw: Raw, reply: Any) -> None:
    message: Any = raw.message
    stream = message.event_stream_id
    group = message.subscription_group_name
    change: ChangeGroup = DeleteGroup(stream, group)
    if raw.command == Command.CREATE_PERSISTENT_SUBSCRIPTION:
        change = CreateGroup(stream, group, _settings_of(message), repeatable=False)
    elif raw.command == Command.UPDATE_PERSISTENT_SUBSCRIPTION:
        change = UpdateGroup(stream, group, _settings_of(message), repeatable=False)
        groups.check_update(change)
    await groups.change_group(exchange, change)
    reply.result = 0


async def _scavenge(exchange: Exchange, _raw: Raw, _reply: Any) -> Message:
    results = schema.ScavengeDatabaseResponse.ScavengeResult
    try:
        started = await node.scavenge(exchange, Scavenge())
    except errors.AccessDenied:
        return schema.ScavengeDatabaseResponse(result=results.Unauthorized)
    result = results.Started if started.status is ScavengeStatus.STARTED else results.InProgress
    return schema.ScavengeDatabaseResponse(result=result, scavengeId=started.scavenge_id)


_FUNCTIONS: dict[type[Message], Callable[[Exchange, Raw, Any], Awaitable[Message | None]]] = {
    schema.WriteEvents: _append,
    schema.DeleteStream: _delete,
    schema.ReadEvent: _read_event,
    schema.ReadStreamEvents: _read_stream,
    schema.ReadAllEvents: _read_log,
    schema.FilteredReadAllEvents: _read_log,
    schema.CreatePersistentSubscription: _change_group,
    schema.UpdatePersistentSubscription: _change_group,
    schema.DeletePersistentSubscription: _change_group,
    schema.ScavengeDatabase: _scavenge,
}
"""Each fills in the reply that it gets, or returns another."""


def _read_options(message: Any) -> dict[str, bool]:
    return {"resolve_links": message.resolve_link_tos, "require_master": message.require_master}


def _set_position(target: Any, position: Position) -> None:
    target.commit_position = position.commit
    target.prepare_position = position.prepare


def _copy_event(target: Any, event: Event) -> None:
    if event.resolved:
        _copy_record(target.event, event)
    if link := event.link:
        _copy_record(target.link, link)
    if isinstance(event, LogEvent):
        _set_position(target, event.position)


def _copy_record(target: schema.EventRecord, event: RecordedEvent) -> None:
    record = event._record  # noqa: SLF001 - `created` would lose its last digit
    for field in ("event_stream_id", "event_number", "event_id", "event_type", "data_content_type", "data", "metadata"):
        setattr(target, field, getattr(record, field))
    target.created = record.created
    target.created_epoch = int(event.created.timestamp() * 1000)


def _settings_of(message: Any) -> PersistentSettings:
    by_default = ConsumerStrategy.ROUND_ROBIN if message.prefer_round_robin else ConsumerStrategy.DISPATCH_TO_SINGLE
    same = ("resolve_link_tos", "record_statistics", "live_buffer_size", "read_batch_size", "buffer_size")
    counts = ("max_retry_count", "checkpoint_max_count", "checkpoint_min_count", "subscriber_max_count")
    return PersistentSettings(
        start_from=END if message.start_from < 0 else message.start_from,
        message_timeout=message.message_timeout_milliseconds / 1000,
        checkpoint_after_time=message.checkpoint_after_time / 1000,
        named_consumer_strategy=message.named_consumer_strategy or by_default,
        **{name: getattr(message, name) for name in (*same, *counts)},
    )
