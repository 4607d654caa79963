"""The method Streams/Read: reads and subscriptions."""

from __future__ import annotations

from typing import Any
from uuid import UUID

import trio

from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.errors import access_denied, handler_failed, invalid_option, stream_deleted
from trio_extreme.embedded.grpc.events import MAX_UINT64, EventEncoder
from trio_extreme.embedded.grpc.filters import decode_filter
from trio_extreme.embedded.grpc.pages import LogFollower, StreamFollower, StreamNotFound, log_pages, stream_pages
from trio_extreme.embedded.requests.acl import ALL_STREAM, is_allowed
from trio_extreme.embedded.requests.clients import Refusal
from trio_extreme.embedded.requests.filters import make_predicate
from trio_extreme.embedded.storage.log import LogReadError
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, LogPosition
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.wire.commands import Command

_OPTIONS = "Streams.ReadReq+Types+Options"
_WINDOW = 32
"""Events that a filter examines at a time, unless the client gives a number."""
_SLOW_CONSUMER = 1.0
"""Seconds that a live event waits for a slow consumer."""
_TOO_SLOW = "Operation timed out: Consumer too slow to handle event while live. Client resubscription required."


async def read(core: Core, call: Call) -> None:
    request = await call.receive_only()
    if not request.HasField("options"):
        raise handler_failed()
    options = request.options
    has_id_option = options.uuid_option.WhichOneof("content") is not None
    if not has_id_option and core.store.version.requires_id_option:
        kind = f"EventStore.Client.{_OPTIONS}+Types+UUIDOption"
        raise CallFailed(Status.INVALID_ARGUMENT, f"'uuidOption' is a required argument of type {kind}")
    source, count, filter_case = (options.WhichOneof(f"{name}_option") for name in ("stream", "count", "filter"))
    direction = "backwards" if options.read_direction == 1 else "forwards"
    if source is None:
        raise invalid_option(f"{_OPTIONS}+StreamOptionOneofCase")
    cases = (source, count, direction, filter_case)
    if None in cases or {"stream", "filter"} <= {*cases} or {"subscription", "backwards"} <= {*cases}:
        names = ", ".join(str(case).title().replace("_", "") for case in cases)
        raise CallFailed(Status.INVALID_ARGUMENT, f"The combination of ({names}) is invalid.")
    reader = _Reader(core, call, options)
    if not has_id_option or (source == "all" and count == "count" and not options.count):
        # Servers never answer these.
        await trio.sleep_forever()
    await (reader.read_once() if count == "count" else reader.subscribe())


HANDLERS: Handlers = {"Streams/Read": read}


class _Reader:
    """Serves one call. Raises `CallFailed` if the user may not read, or if the filter is invalid."""

    def __init__(self, core: Core, call: Call, options: Any) -> None:
        self._core = core
        self._store = core.store
        self._call = call
        self._options = options
        self._is_log = options.HasField("all")
        self._backward = options.read_direction == 1
        self._stream = ALL_STREAM if self._is_log else options.stream.stream_identifier.stream_name.decode()
        if not is_allowed(core.store, call.identity, Right.READ, self._stream):
            raise access_denied()
        try:
            self._matches = make_predicate(decode_filter(options, _OPTIONS))
        except Refusal as error:
            raise handler_failed() from error
        structured = options.uuid_option.HasField("structured")
        self._encode = EventEncoder(core.store, call.identity, options.resolve_links, structured).encode

    async def read_once(self) -> None:
        call, options, backward = self._call, self._options, self._backward
        command = Command.READ_ALL_EVENTS_FORWARD if self._is_log else Command.READ_STREAM_EVENTS_FORWARD
        await Caller(self._core, call).wait_until_admitted(command)
        await self._core.committer.wait_durable()
        if self._is_log:
            pages = log_pages(self._store, self._start_position(), options.count, self._matches, backward=backward)
        else:
            end = -1 if backward else MAX_UINT64
            number = end if options.stream.HasField("end") else options.stream.revision
            pages = stream_pages(self._store, self._stream, number, options.count, backward=backward)
        sent, last = 0, self._store.last_number(self._stream)
        try:
            for records in pages:
                if not backward:
                    # As of this page: a client would take events that are written later for deleted ones.
                    last = self._store.last_number(self._stream)
                await call.send_encoded(map(self._encode, records))
                sent += len(records)
                await trio.lowlevel.checkpoint()
        except StreamNotFound:
            await call.send(stream_not_found={"stream_identifier": options.stream.stream_identifier})
            return
        if options.control_option.compatibility and not self._is_log:
            if not sent:
                await call.send(first_stream_position=last + 1)
            await call.send(last_stream_position=last)

    async def subscribe(self) -> None:
        call, options, version = self._call, self._options, self._store.version
        await Caller(self._core, call).wait_until_admitted(Command.SUBSCRIBE_TO_STREAM)
        # Older servers send the first events of a missing stream before they say "caught up", unless asked for its end.
        needs_no_event = version.has_new_subscriptions or self._is_log or options.stream.HasField("end")
        interval = (options.filter.max or _WINDOW) * (options.filter.checkpointIntervalMultiplier or 1)
        follower = await self._confirm()
        is_live = False
        while True:
            await self._core.committer.wait_durable()
            for records in follower.new_pages():
                began = trio.current_time()
                await call.send_encoded(map(self._encode, records))
                if isinstance(follower, LogFollower) and follower.examined >= interval and options.HasField("filter"):
                    follower.examined = 0
                    await call.send(checkpoint=follower.progress()["position"] | self._timestamp())
                await trio.lowlevel.checkpoint()
                if trio.current_time() - began > _SLOW_CONSUMER:
                    if is_live and not version.has_new_subscriptions:
                        raise CallFailed(Status.ABORTED, _TOO_SLOW)
                    is_live = False
            if not is_live and (needs_no_event or self._store.last_number(self._stream) >= 0):
                is_live = True
                if version.says_caught_up:
                    progress = follower.progress() if version.has_new_subscriptions else {}
                    await call.send(caught_up=progress | self._timestamp())
                    # Something may have been written meanwhile.
                    continue
            await self._core.written.park()

    async def _confirm(self) -> LogFollower | StreamFollower:
        """Confirm the subscription and return where its events come from."""
        options, is_new = self._options, self._store.version.has_new_subscriptions
        confirmation = {"subscription_id": str(UUID(int=self._core.random.getrandbits(128), version=4))}
        follower: LogFollower | StreamFollower
        if self._is_log:
            start = self._start_position()
            after = start if options.all.HasField("position") else None
            try:
                follower = LogFollower(self._store, start, after, self._matches)
            except LogReadError as error:
                if not is_new:
                    raise handler_failed() from error
                await self._call.send(confirmation=confirmation)  # noqa: ASYNC120 - the call ends anyway
                raise CallFailed(Status.INVALID_ARGUMENT, "Trying to read from an invalid position.") from error
        else:
            last = self._store.last_number(self._stream)
            starts = {"revision": options.stream.revision + 1, "end": last + 1}
            number = starts.get(options.stream.WhichOneof("revision_option"), 0)
            if last == WIDE_TOMBSTONE and (number <= last or is_new):
                raise stream_deleted(self._stream)
            follower = StreamFollower(self._store, self._stream, number)
        await self._call.send(confirmation=confirmation)
        return follower

    def _start_position(self) -> LogPosition:
        where, position = self._options.all.WhichOneof("all_option"), self._options.all.position
        if where == "end" or (position.commit_position == MAX_UINT64 and self._backward):
            return LogPosition(self._store.log.end, self._store.log.end)
        if where is None or position.commit_position < position.prepare_position:
            raise handler_failed()
        # With `start`, both numbers are 0.
        return LogPosition(position.commit_position, position.prepare_position)

    def _timestamp(self) -> dict[str, Any]:
        if not self._store.version.has_new_subscriptions:
            return {}
        seconds, microseconds = divmod(self._store.now(), 1_000_000)
        return {"timestamp": {"seconds": seconds, "nanos": microseconds * 1000}}
