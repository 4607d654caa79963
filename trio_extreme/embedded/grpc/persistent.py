"""The service PersistentSubscriptions: groups, and their consumers."""

import math
from math import inf
from typing import Any

import trio

from trio_extreme.embedded.cluster.states import State
from trio_extreme.embedded.groups.group import Group
from trio_extreme.embedded.groups.streams import LogSettings, show_position
from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.errors import access_denied, handler_failed, invalid_option
from trio_extreme.embedded.grpc.events import MAX_UINT64, EventEncoder, decode_name, decode_uuid
from trio_extreme.embedded.grpc.filters import decode_group_filter
from trio_extreme.embedded.requests.acl import EVERYONE
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.model.values import ALL
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

_STRATEGIES = {0: "DispatchToSingle", 1: "RoundRobin", 2: "Pinned"}
_REASONS = {
    "Read batch size must be less than buffer size.": "Specified argument was out of the range of valid values. "
    "(Parameter 'ReadBatchSize may not be greater than or equal to BufferSize')"
}
"""The error texts that differ between TCP and gRPC."""
_BURST = 0.01
"""Seconds within which a nack shares the delay of the one before it."""
_TICKS_PER_MS = 10_000
_MAX_INT32 = 2**31 - 1
_ERRORS = {
    "DoesNotExist": (Status.NOT_FOUND, "persistent-subscription-does-not-exist", "Subscription {} does not exist."),
    "AlreadyExists": (Status.ALREADY_EXISTS, "persistent-subscription-exists", "Subscription {} exists."),
    "Fail": (Status.INTERNAL, "persistent-subscription-failed", "Subscription {} failed: '{reason}'"),
    "Dropped": (Status.CANCELLED, "persistent-subscription-dropped", "Subscription {} was dropped."),
    "Full": (
        Status.FAILED_PRECONDITION,
        "maximum-subscribers-reached",
        "Maximum subscriptions reached for subscription {}.",
    ),
}
"""The status, name and text of each error. The first three keys are results of the TCP protocol."""
_Drop = schema.SubscriptionDropped.SubscriptionDropReason
_DROPS = {_Drop.AccessDenied: "AccessDenied", _Drop.NotFound: "DoesNotExist", _Drop.SubscriberMaxCountReached: "Full"}


async def create(core: Core, call: Call) -> None:
    options = (await call.receive_only()).options
    if not options.HasField("settings"):
        raise handler_failed()
    message = _decode_settings(options, "CreateReq", schema.CreatePersistentSubscription)
    if options.HasField("all"):
        message = LogSettings(message, decode_group_filter(options.all))
    elif message.event_stream_id == ALL:
        raise handler_failed()
    await _change(core, call, Command.CREATE_PERSISTENT_SUBSCRIPTION, message)


async def update(core: Core, call: Call) -> None:
    message = _decode_settings((await call.receive_only()).options, "UpdateReq", schema.UpdatePersistentSubscription)
    await _change(core, call, Command.UPDATE_PERSISTENT_SUBSCRIPTION, message)


async def delete(core: Core, call: Call) -> None:
    stream, name = _names((await call.receive_only()).options)
    message = schema.DeletePersistentSubscription(event_stream_id=stream, subscription_group_name=name)
    await _change(core, call, Command.DELETE_PERSISTENT_SUBSCRIPTION, message)


async def _change(core: Core, call: Call, command: Command, message: Any) -> None:
    caller = Caller(core, call)
    caller.ask(command, message)
    reply = await caller.receive_durable()
    result = reply.DESCRIPTOR.fields_by_name["result"].enum_type.values_by_number[reply.result].name
    if result != "Success":
        trailers = {"reason": _REASONS.get(reply.reason) or reply.reason} if result == "Fail" else {}
        raise _error(result, message.event_stream_id, message.subscription_group_name, **trailers)
    await call.send()


async def consume(core: Core, call: Call) -> None:
    """Send events and receive acks, until the group drops this consumer."""
    request = await call.receive()
    if request is None:
        return
    options = request.options
    if options.uuid_option.WhichOneof("content") is None or options.WhichOneof("stream_option") is None:
        raise handler_failed()
    stream, name = _names(options)
    structured = options.uuid_option.HasField("structured")
    encoder = EventEncoder(core.store, resolves=False, structured=structured)
    connect = schema.ConnectToPersistentSubscription(
        event_stream_id=stream, subscription_id=name, allowed_in_flight_messages=options.buffer_size
    )
    startup = core.service.startup
    if core.store.version.ignores_early_joins and startup is not None and startup.clock() < startup.groupless:
        await trio.sleep_forever()
    caller = Caller(core, call)
    caller.ask(Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, connect)
    bodies: list[bytes] = []
    is_confirmed = False
    try:
        async with open_plain_nursery() as nursery:
            while True:
                message = await caller.receive_durable()
                if isinstance(message, schema.PersistentSubscriptionStreamEventAppeared):
                    try:
                        bodies.append(encoder.encode_pushed(message.event, message.retryCount))
                    except CallFailed:
                        await call.send_encoded(bodies)  # noqa: ASYNC120 - the call ends anyway
                        raise
                    # Events that are ready leave together, as from a server. A send for each costs more than the event.
                    if not caller.is_event_next:
                        await call.send_encoded(bodies)
                        bodies = []
                elif isinstance(message, schema.PersistentSubscriptionConfirmation):
                    is_confirmed = True
                    nursery.start_soon(_receive_acks, core, call, caller, message.subscription_id)
                    await call.send(subscription_confirmation={"subscription_id": message.subscription_id})
                else:
                    raise _error(_DROPS.get(message.reason, "Dropped"), stream, name)
    finally:
        if is_confirmed:
            # For a server, the end of a call is an unsubscribe, even if the connection broke. It never parks an event.
            core.service.groups.forget(caller, lost=False)
        else:
            # Servers miss an earlier end. The consumer stays, and gets events, until the group is loaded again.
            caller.discard_answers()


async def _receive_acks(core: Core, call: Call, caller: Caller, subscription: str) -> None:
    """Pass acks and nacks to the group. After an invalid one, ignore the rest, as servers do."""
    ready_until = -inf
    while (request := await call.receive()) is not None and (kind := request.WhichOneof("content")) in ("ack", "nack"):
        try:
            ids = [decode_uuid(one) for one in getattr(request, kind).ids]
        except ValueError:
            return
        if kind == "ack":
            ack = schema.PersistentSubscriptionAckEvents(subscription_id=subscription, processed_event_ids=ids)
            caller.ask(Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, ack)
        else:
            if trio.current_time() > ready_until:
                await core.delay_nacks()
            nak = schema.PersistentSubscriptionNakEvents(subscription_id=subscription, processed_event_ids=ids)
            nak.action, nak.message = request.nack.action, request.nack.reason
            caller.ask(Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS, nak)
            ready_until = trio.current_time() + _BURST


async def get_info(core: Core, call: Call) -> None:
    options = (await call.receive_only(EVERYONE)).options
    _require_leader(core)
    await call.send(subscription_info=_info(core, _find(core, options)))


async def list_groups(core: Core, call: Call) -> None:
    options = (await call.receive_only(EVERYONE)).options
    _require_leader(core)
    if options.WhichOneof("list_option") is None:
        raise handler_failed()
    groups = core.service.groups.all()
    if options.HasField("list_for_stream"):
        is_named = options.list_for_stream.HasField("stream")
        stream = decode_name(options.list_for_stream.stream) if is_named else ALL
        groups = [group for group in groups if group.stream == stream]
        if is_named and not groups:
            raise _error("DoesNotExist", stream, "")
    await call.send(subscriptions=[_info(core, group) for group in groups])


async def replay_parked(core: Core, call: Call) -> None:
    group, stop_at = await _receive_change_of_parked(core, call)
    if seconds := core.store.version.refuses_replays_for:
        core.replay_ends[group.key] = trio.current_time() + seconds
    group.replay(stop_at)
    await call.send()


async def truncate_parked(core: Core, call: Call) -> None:
    group, stop_at = await _receive_change_of_parked(core, call)
    group.truncate_parked(stop_at)
    await call.send()


async def _receive_change_of_parked(core: Core, call: Call) -> tuple[Group, int | None]:
    """Check a request to replay or truncate parked events. Return its group and its `stop_at`."""
    options = (await call.receive_only()).options
    if options.WhichOneof("stop_at_option") is None:
        raise handler_failed()
    if not core.service.groups.may_change(call.identity):
        raise access_denied()
    group = _find(core, options)
    if options.stop_at < 0:
        raise _error("Fail", *_names(options), reason="Cannot stop replaying parked message at a negative version.")
    if trio.current_time() < core.replay_ends.get(group.key, -math.inf):
        raise _error("Fail", *_names(options), reason="A replay or truncate is already in progress.")
    return group, options.stop_at if options.HasField("stop_at") else None


async def restart(core: Core, call: Call) -> None:
    await call.receive_only()
    if not core.service.groups.may_change(call.identity):
        raise access_denied()
    if core.service.state is not State.MASTER or not core.service.groups.restarts.begin():
        raise _error("Fail", "", "", reason="Persistent Subscriptions cannot be restarted as it is in the wrong state.")
    await call.send()


HANDLERS: Handlers = {
    "PersistentSubscriptions/Create": create,
    "PersistentSubscriptions/Update": update,
    "PersistentSubscriptions/Delete": delete,
    "PersistentSubscriptions/Read": consume,
    "PersistentSubscriptions/GetInfo": get_info,
    "PersistentSubscriptions/List": list_groups,
    "PersistentSubscriptions/ReplayParked": replay_parked,
    "PersistentSubscriptions/RestartSubsystem": restart,
}


def _require_leader(core: Core) -> None:
    """Only the leader knows the state of groups, and not while it restarts them."""
    if core.service.state is not State.MASTER or core.service.groups.restarts.is_running:
        raise CallFailed(Status.UNAVAILABLE, "Server Is Not Ready")


def _find(core: Core, options: Any) -> Group:
    group = core.service.groups.find(*_names(options))
    if group is None:
        raise _error("DoesNotExist", *_names(options))
    return group


def _error(kind: str, stream: str, group: str, **trailers: str) -> CallFailed:
    if kind == "AccessDenied":
        return access_denied()
    status, name, template = _ERRORS[kind]
    if group or kind != "DoesNotExist":
        trailers["group_name"] = group
    text = template.format(f"group {group} on stream {stream}", **trailers)
    return CallFailed(status, text, exception=name, stream_name=stream, **trailers)


def _names(options: Any) -> tuple[str, str]:
    """Return the stream and the name of a group."""
    return ALL if options.HasField("all") else decode_name(options.stream_identifier), options.group_name


def _decode_settings(options: Any, request: str, kind: Any) -> Any:
    """Return the same request as a TCP message of this `kind`. Older clients use other fields."""
    settings = options.settings
    stream, name = _names(options)
    where, start = "", settings.revision
    if options.HasField("stream"):
        stream = decode_name(options.stream.stream_identifier)
        where, start = options.stream.WhichOneof("revision_option"), options.stream.revision
        if not where:
            raise invalid_option(f"PersistentSubscriptions.{request}+Types+StreamOptions+RevisionOptionOneofCase")
    elif options.HasField("all"):
        where, start = options.all.WhichOneof("all_option"), options.all.position.commit_position
        if not where:
            raise invalid_option(f"PersistentSubscriptions.{request}+Types+AllOptions+AllOptionOneofCase")
        if start < options.all.position.prepare_position:
            raise handler_failed()
    if where == "end" or start == MAX_UINT64:
        start = -1
    elif start > WIDE_TOMBSTONE:
        raise handler_failed()
    # Servers take a number that is no strategy for the name of one.
    number = settings.named_consumer_strategy
    strategy = getattr(settings, "consumer_strategy", "") or _STRATEGIES.get(number, str(number))
    return kind(
        subscription_group_name=name,
        event_stream_id=stream,
        resolve_link_tos=settings.resolve_links,
        start_from=start,
        message_timeout_milliseconds=settings.message_timeout_ms or _milliseconds(settings.message_timeout_ticks),
        record_statistics=settings.extra_statistics,
        live_buffer_size=settings.live_buffer_size,
        read_batch_size=settings.read_batch_size,
        buffer_size=settings.history_buffer_size,
        max_retry_count=settings.max_retry_count,
        prefer_round_robin=strategy == "RoundRobin",
        checkpoint_after_time=settings.checkpoint_after_ms or _milliseconds(settings.checkpoint_after_ticks),
        checkpoint_max_count=settings.max_checkpoint_count,
        checkpoint_min_count=settings.min_checkpoint_count,
        subscriber_max_count=settings.max_subscriber_count,
        named_consumer_strategy=strategy,
    )


def _milliseconds(ticks: int) -> int:
    """Convert .NET's ticks to the nearest number of milliseconds that fits into 32 bits."""
    return max(-_MAX_INT32, min(ticks // _TICKS_PER_MS, _MAX_INT32))


def _info(core: Core, group: Group) -> dict[str, Any]:
    """Return the settings and figures of a group."""
    settings = group.settings
    rate = math.floor(group.rate)
    show = show_position if group.stream == ALL else str
    return {
        "event_source": group.stream,
        "group_name": settings.subscription_group_name,
        "status": group.status,
        "connections": [
            {
                "from": core.node.peer_of(one.client),
                "username": one.login or "anonymous",
                "average_items_per_second": rate,
                "total_items": one.delivered,
                "count_since_last_measurement": one.delivered,
                "observed_measurements": [{"key": key, "value": value} for key, value in one.measurements().items()],
                "available_slots": one.room,
                "in_flight_messages": one.size - one.room,
                "connection_name": one.client.name,
            }
            for one in group.consumers
        ],
        "average_per_second": rate,
        "total_items": group.delivered,
        "count_since_last_measurement": group.delivered,
        "last_checkpointed_event_position": show(group.last_checkpoint) if group.last_checkpoint >= 0 else "",
        "last_known_event_position": show(group.last_known) if group.last_known >= 0 else "",
        "resolve_link_tos": settings.resolve_link_tos,
        "start_from": show(settings.start_from),
        "message_timeout_milliseconds": settings.message_timeout_milliseconds,
        "extra_statistics": settings.record_statistics,
        "max_retry_count": settings.max_retry_count,
        "live_buffer_size": settings.live_buffer_size,
        "buffer_size": settings.buffer_size,
        "read_batch_size": settings.read_batch_size,
        "check_point_after_milliseconds": group.shown_checkpoint_time,
        "min_check_point_count": settings.checkpoint_min_count,
        "max_check_point_count": settings.checkpoint_max_count,
        "read_buffer_count": group.backlog.new,
        "retry_buffer_count": group.backlog.again,
        "live_buffer_count": group.taken,
        "total_in_flight_messages": len(group.outstanding),
        "outstanding_messages_count": len(group.outstanding),
        "named_consumer_strategy": settings.named_consumer_strategy,
        "max_subscriber_count": settings.subscriber_max_count,
        "parked_message_count": group.parked,
    }
