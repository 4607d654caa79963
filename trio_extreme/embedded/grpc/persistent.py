"""The service PersistentSubscriptions: groups, and their consumers."""

from __future__ import annotations

import math
from typing import Any

from trio_extreme.embedded.groups.group import Group
from trio_extreme.embedded.groups.streams import LogSettings
from trio_extreme.embedded.grpc.calls import Call, CallFailed, Methods, Status, thrown
from trio_extreme.embedded.grpc.core import Core, denied
from trio_extreme.embedded.grpc.events import EventWriter, decode_uuid
from trio_extreme.embedded.grpc.filters import decode_filter
from trio_extreme.embedded.requests.acl import EVERYONE
from trio_extreme.grpc.messages import persistent_subscriptions as messages, shared
from trio_extreme.model.values import ALL
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_STRATEGIES = ("DispatchToSingle", "RoundRobin", "Pinned")
_REASONS = {
    "Read batch size must be less than buffer size.": "Specified argument was out of the range of valid values. "
    "(Parameter 'ReadBatchSize may not be greater than or equal to BufferSize')"
}
"""The error texts that differ between TCP and gRPC."""
_TICKS = 10_000
"""Ticks in a millisecond."""
_DropReason = schema.SubscriptionDropped.SubscriptionDropReason


class PersistentSubscriptions:
    """The methods of the service."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._groups = core.service.groups
        self.methods: Methods = {
            "Create": self.create,
            "Update": self.update,
            "Delete": self.delete,
            "Read": self.read,
            "GetInfo": self.get_info,
            "List": self.list,
            "ReplayParked": self.replay,
            "RestartSubsystem": self.restart,
        }

    async def create(self, call: Call) -> None:
        """Create a group."""
        options = (await call.receive_only(messages.CreateReq)).options
        if not options.HasField("settings"):
            raise thrown()
        message: Any = _settings(options, "CreateReq")
        if options.WhichOneof("stream_option") == "all":
            kind = "EventStore.Client.PersistentSubscriptions.CreateReq+Types+AllOptions"
            message = LogSettings(message, decode_filter(options.all, kind))
        elif message.event_stream_id == ALL:
            raise thrown()
        command = Command.CREATE_PERSISTENT_SUBSCRIPTION
        reply = await self._core.ask(call, command, message)
        self._check(reply, message.event_stream_id, message.subscription_group_name)
        await call.send(messages.CreateResp())

    async def update(self, call: Call) -> None:
        """Give a group other settings. Its consumers are dropped."""
        options = (await call.receive_only(messages.UpdateReq)).options
        created = _settings(options, "UpdateReq")
        message = schema.UpdatePersistentSubscription.FromString(created.SerializeToString())
        reply = await self._core.ask(call, Command.UPDATE_PERSISTENT_SUBSCRIPTION, message)
        self._check(reply, message.event_stream_id, message.subscription_group_name)
        await call.send(messages.UpdateResp())

    async def delete(self, call: Call) -> None:
        """Delete a group."""
        options = (await call.receive_only(messages.DeleteReq)).options
        stream = _stream(options)
        message = schema.DeletePersistentSubscription(
            event_stream_id=stream, subscription_group_name=options.group_name
        )
        reply = await self._core.ask(call, Command.DELETE_PERSISTENT_SUBSCRIPTION, message)
        self._check(reply, stream, options.group_name)
        await call.send(messages.DeleteResp())

    def _check(self, reply: Any, stream: str, group: str) -> None:
        """Raise `CallFailed` unless the node did it."""
        kind = type(reply)
        result = kind.DESCRIPTOR.fields_by_name["result"].enum_type.values_by_number[reply.result].name
        if result == "AccessDenied":
            raise denied()
        if result == "DoesNotExist":
            raise missing(stream, group)
        if result == "AlreadyExists":
            text = f"Subscription group {group} on stream {stream} exists."
            name = "persistent-subscription-exists"
            raise CallFailed(Status.ALREADY_EXISTS, text, exception=name, stream_name=stream, group_name=group)
        if result == "Fail":
            raise failed(stream, group, _REASONS.get(reply.reason) or reply.reason)

    async def read(self, call: Call) -> None:
        """Connect a consumer: events go out, acks and nacks come in."""
        request = await call.receive(messages.ReadReq)
        if request is None:
            return
        options = request.options
        if request.WhichOneof("content") != "options" or options.uuid_option.WhichOneof("content") is None:
            raise thrown()
        if options.WhichOneof("stream_option") is None:
            raise thrown()
        consumer = _Consumer(self._core, call, options)
        try:
            async with open_plain_nursery() as nursery:
                nursery.start_soon(consumer.listen)
                await consumer.push()
                nursery.cancel_scope.cancel()
        finally:
            self._core.service.forget(consumer.caller)

    async def get_info(self, call: Call) -> None:
        """Return the settings and figures of one group."""
        options = (await call.receive_only(messages.GetInfoReq)).options
        self._core.require_role(call, EVERYONE)
        self._core.require_leader()
        stream = _stream(options)
        group = self._groups.find(stream, options.group_name)
        if group is None:
            raise missing(stream, options.group_name)
        await call.send(messages.GetInfoResp(subscription_info=_info(group)))

    async def list(self, call: Call) -> None:
        """Return the figures of all groups, or of those of one stream."""
        options = (await call.receive_only(messages.ListReq)).options
        self._core.require_role(call, EVERYONE)
        self._core.require_leader()
        wanted = options.WhichOneof("list_option")
        if wanted is None:
            raise thrown()
        groups = self._groups.all()
        if wanted == "list_for_stream" and options.list_for_stream.WhichOneof("stream_option") == "stream":
            stream = options.list_for_stream.stream.stream_name.decode()
            groups = [group for group in groups if group.stream == stream]
            if not groups:
                raise missing(stream, "")
        elif wanted == "list_for_stream":
            groups = [group for group in groups if group.stream == ALL]
        await call.send(messages.ListResp(subscriptions=[_info(group) for group in groups]))

    async def replay(self, call: Call) -> None:
        """Deliver the parked events of a group again."""
        options = (await call.receive_only(messages.ReplayParkedReq)).options
        stream = _stream(options)
        limit = options.WhichOneof("stop_at_option")
        if limit is None:
            raise thrown()
        if not self._groups.may_change(call.identity):
            raise denied()
        group = self._groups.find(stream, options.group_name)
        if group is None:
            raise missing(stream, options.group_name)
        if options.stop_at < 0:
            raise failed(stream, options.group_name, "Cannot stop replaying parked message at a negative version.")
        group.replay(options.stop_at if limit == "stop_at" else None)
        await call.send(messages.ReplayParkedResp())

    async def restart(self, call: Call) -> None:
        """Reload all groups from storage, and drop their consumers."""
        await call.receive_only(shared.Empty)
        if not self._groups.may_change(call.identity):
            raise denied()
        self._core.restart_groups()
        await call.send(shared.Empty())


class _Consumer:
    """One consumer of a group: events go out, acks and nacks come in."""

    def __init__(self, core: Core, call: Call, options: Any) -> None:
        self.caller = core.new_caller(call)
        self._core = core
        self._call = call
        self._group = options.group_name
        self._stream = _stream(options)
        structured = options.uuid_option.WhichOneof("content") == "structured"
        self._writer = EventWriter(core.store, call.identity, resolves=False, structured=structured)
        self._key = ""
        message = schema.ConnectToPersistentSubscription(
            event_stream_id=self._stream,
            subscription_id=self._group,
            allowed_in_flight_messages=options.buffer_size,
        )
        self.caller.ask(Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, message)

    async def push(self) -> None:
        """Send events until the group drops this consumer. Raises `CallFailed` then."""
        while True:
            command, message = await self.caller.receive()
            await self._core.durable()
            if command == Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION:
                self._key = message.subscription_id
                confirmation = messages.ReadResp.SubscriptionConfirmation(subscription_id=self._key)
                await self._call.send(messages.ReadResp(subscription_confirmation=confirmation))
            elif command == Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED:
                await self._call.send_encoded([self._writer.write_pushed(message.event, message.retryCount)])
            elif command == Command.SUBSCRIPTION_DROPPED:
                raise self._dropped(message.reason)
            else:
                raise thrown()

    def _dropped(self, reason: int) -> CallFailed:
        stream, group = self._stream, self._group
        if reason == _DropReason.AccessDenied:
            return denied()
        if reason == _DropReason.NotFound:
            return missing(stream, group)
        where = {"stream_name": stream, "group_name": group}
        if reason == _DropReason.SubscriberMaxCountReached:
            text = f"Maximum subscriptions reached for subscription group {group} on stream {stream}."
            return CallFailed(Status.FAILED_PRECONDITION, text, exception="maximum-subscribers-reached", **where)
        text = f"Subscription group {group} on stream {stream} was dropped."
        return CallFailed(Status.CANCELLED, text, exception="persistent-subscription-dropped", **where)

    async def listen(self) -> None:
        """Receive acks and nacks. After an invalid one, ignore the rest, as servers do."""
        while (request := await self._call.receive(messages.ReadReq)) is not None:
            content = request.WhichOneof("content")
            if content not in ("ack", "nack"):
                return
            said = getattr(request, content)
            try:
                ids = [decode_uuid(one) for one in said.ids]
            except ValueError:
                return
            if content == "ack":
                message = schema.PersistentSubscriptionAckEvents(subscription_id=self._key, processed_event_ids=ids)
                self.caller.ask(Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, message)
            else:
                nak = schema.PersistentSubscriptionNakEvents(
                    subscription_id=self._key, processed_event_ids=ids, action=said.action, message=said.reason
                )
                self.caller.ask(Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS, nak)


def missing(stream: str, group: str) -> CallFailed:
    """Return the failure of every call that needs a group that is not there."""
    text = f"Subscription group {group} on stream {stream} does not exist."
    where = {"stream_name": stream, **({"group_name": group} if group else {})}
    return CallFailed(Status.NOT_FOUND, text, exception="persistent-subscription-does-not-exist", **where)


def failed(stream: str, group: str, reason: str) -> CallFailed:
    """Return the failure of a call that asks for something impossible."""
    text = f"Subscription group {group} on stream {stream} failed: '{reason}'"
    name = "persistent-subscription-failed"
    return CallFailed(Status.INTERNAL, text, exception=name, stream_name=stream, group_name=group, reason=reason)


def _stream(options: Any) -> str:
    """Return the name of the group's stream."""
    return ALL if options.WhichOneof("stream_option") == "all" else options.stream_identifier.stream_name.decode()


def _settings(options: Any, request: str) -> schema.CreatePersistentSubscription:
    """Return the same settings as a request over TCP has them. Older clients use other fields."""
    settings, source = options.settings, options.stream
    stream, start = options.stream_identifier, settings.revision
    if options.WhichOneof("stream_option") == "stream":
        where = source.WhichOneof("revision_option")
        if where is None:
            types = f"EventStore.Client.PersistentSubscriptions.{request}+Types+StreamOptions"
            raise CallFailed(Status.INVALID_ARGUMENT, f"'None' is not a valid {types}+RevisionOptionOneofCase")
        stream, start = source.stream_identifier, {"start": 0, "end": -1}.get(where, source.revision)
    elif options.WhichOneof("stream_option") == "all":
        where = options.all.WhichOneof("all_option")
        stream = shared.StreamIdentifier(stream_name=ALL.encode())
        start = {"start": 0, "end": -1}.get(where or "", options.all.position.commit_position)
    in_ticks = settings.WhichOneof("message_timeout") == "message_timeout_ticks"
    timeout = settings.message_timeout_ticks // _TICKS if in_ticks else settings.message_timeout_ms
    in_ticks = settings.WhichOneof("checkpoint_after") == "checkpoint_after_ticks"
    after = settings.checkpoint_after_ticks // _TICKS if in_ticks else settings.checkpoint_after_ms
    strategy = getattr(settings, "consumer_strategy", "") or _STRATEGIES[settings.named_consumer_strategy]
    return schema.CreatePersistentSubscription(
        subscription_group_name=options.group_name,
        event_stream_id=stream.stream_name.decode(),
        resolve_link_tos=settings.resolve_links,
        start_from=start,
        message_timeout_milliseconds=timeout,
        record_statistics=settings.extra_statistics,
        live_buffer_size=settings.live_buffer_size,
        read_batch_size=settings.read_batch_size,
        buffer_size=settings.history_buffer_size,
        max_retry_count=settings.max_retry_count,
        prefer_round_robin=strategy == "RoundRobin",
        checkpoint_after_time=after,
        checkpoint_max_count=settings.max_checkpoint_count,
        checkpoint_min_count=settings.min_checkpoint_count,
        subscriber_max_count=settings.max_subscriber_count,
        named_consumer_strategy=strategy,
    )


def _show_position(position: int) -> str:
    return f"C:{position}/P:{position}"


def _info(group: Group) -> Any:
    """Return the settings and figures of a group."""
    settings = group.settings
    rate = math.floor(group.rate)
    show = _show_position if group.stream == ALL else str
    return messages.SubscriptionInfo(
        event_source=group.stream,
        group_name=settings.subscription_group_name,
        status="Live" if group.is_live else "Behind",
        connections=[
            messages.SubscriptionInfo.ConnectionInfo(
                username=one.login or "anonymous",
                average_items_per_second=rate,
                total_items=one.delivered,
                count_since_last_measurement=one.delivered,
                available_slots=one.room,
                in_flight_messages=one.size - one.room,
                connection_name=one.client.name,
            )
            for one in group.consumers
        ],
        average_per_second=rate,
        total_items=group.delivered,
        count_since_last_measurement=group.delivered,
        last_checkpointed_event_position=show(group.last_checkpoint) if group.last_checkpoint >= 0 else "",
        last_known_event_position=show(group.last_known) if group.last_known >= 0 else "",
        resolve_link_tos=settings.resolve_link_tos,
        start_from=show(settings.start_from),
        message_timeout_milliseconds=settings.message_timeout_milliseconds,
        extra_statistics=settings.record_statistics,
        max_retry_count=settings.max_retry_count,
        live_buffer_size=settings.live_buffer_size,
        buffer_size=settings.buffer_size,
        read_batch_size=settings.read_batch_size,
        check_point_after_milliseconds=settings.checkpoint_after_time,
        min_check_point_count=settings.checkpoint_min_count,
        max_check_point_count=settings.checkpoint_max_count,
        read_buffer_count=group.backlog.new,
        retry_buffer_count=group.backlog.again,
        live_buffer_count=group.taken,
        total_in_flight_messages=len(group.outstanding),
        outstanding_messages_count=len(group.outstanding),
        named_consumer_strategy=settings.named_consumer_strategy,
        max_subscriber_count=settings.subscriber_max_count,
        parked_message_count=group.parked,
    )
