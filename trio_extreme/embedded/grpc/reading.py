"""The method Streams/Read: reads and subscriptions."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any
from uuid import UUID

import trio

from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.embedded.grpc.calls import Call
from trio_extreme.embedded.grpc.core import Core, Handlers
from trio_extreme.embedded.grpc.errors import access_denied, handler_failed, invalid_option, stream_deleted
from trio_extreme.embedded.grpc.events import MAX_UINT64, EventEncoder, decode_name
from trio_extreme.embedded.grpc.filters import decode_filter
from trio_extreme.embedded.grpc.indexes import IndexFollower, find_index, index_pages
from trio_extreme.embedded.grpc.pages import LogFollower, StreamFollower, StreamNotFound, log_pages, stream_steps
from trio_extreme.embedded.requests.acl import ALL_STREAM, is_allowed
from trio_extreme.embedded.requests.clients import Refusal
from trio_extreme.embedded.requests.filters import make_predicate
from trio_extreme.embedded.storage.log import LogReadError
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.records import DELETED_TYPE, WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.store import SETTINGS_STREAM
from trio_extreme.grpc.calls import CallFailed, Status
from trio_extreme.grpc.messages import streams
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
    if not has_id_option or (source == "all" and count == "count" and not options.count and reader.index is None):
        # Servers never answer these.
        await trio.sleep_forever()
    try:
        await (reader.read_once() if count == "count" else reader.subscribe())
    except CallFailed as failure:
        if failure.exception == "stream-deleted":
            await core.committer.wait_durable()  # noqa: ASYNC120 - a cancelled call needs no status
        raise


HANDLERS: Handlers = {"Streams/Read": read}


class _Reader:
    """Serves one call. Raises `CallFailed` if the user may not read, or if the filter is invalid.

    Everything that it sends waits until the writes that it may depend on are durable.
    """

    def __init__(self, core: Core, call: Call, options: Any) -> None:
        self._core = core
        self._store = core.store
        self._call = call
        self._options = options
        self._is_log = options.HasField("all")
        self._backward = options.read_direction == 1
        self._stream = ALL_STREAM if self._is_log else decode_name(options.stream.stream_identifier)
        self._check_right()
        self.index = find_index(options) if core.store.version.has_indexes else None
        self._settings_number = None if self.index is None else core.store.last_number(SETTINGS_STREAM)
        self._matches: Callable[[Record], bool] | None = None
        if self.index is None and options.HasField("filter"):
            try:
                self._matches = make_predicate(decode_filter(options.filter, _OPTIONS))
            except Refusal as error:
                raise handler_failed() from error
        structured = options.uuid_option.HasField("structured")
        self._encoder = EventEncoder(core.store, options.resolve_links, structured, reads_stream=not self._is_log)

    def _check_right(self) -> None:
        if not is_allowed(self._store, self._call.identity, Right.READ, self._stream):
            raise access_denied()

    def _recheck_index(self) -> None:
        """After a write to `$settings`, servers check the right to a stream with the name of the index, not `$all`."""
        if self.index is None or (number := self._store.last_number(SETTINGS_STREAM)) == self._settings_number:
            return
        self._settings_number = number
        (name,) = self._options.filter.stream_identifier.prefix
        if not is_allowed(self._store, self._call.identity, Right.READ, name):
            raise access_denied()

    async def read_once(self) -> None:
        command = Command.READ_ALL_EVENTS_FORWARD if self._is_log else Command.READ_STREAM_EVENTS_FORWARD
        # Followers serve indexes even to a client that requires the leader, as they do subscriptions.
        await Caller(self._core, self._call).wait_until_admitted(Command.SUBSCRIBE_TO_STREAM if self.index else command)
        await self._core.committer.wait_durable()
        if self._is_log:
            for records in self._log_pages():
                await self._send_page(records)
            return
        try:
            await self._read_stream()
        except StreamNotFound:
            await self._send(stream_not_found={"stream_identifier": self._options.stream.stream_identifier})

    async def _read_stream(self) -> None:
        options = self._options
        reports_numbers = options.control_option.compatibility
        number = MAX_UINT64 if options.stream.HasField("end") else options.stream.revision
        if self._backward and number >= WIDE_TOMBSTONE:
            number = -1
        sent = 0
        last = -1
        for step in stream_steps(self._store, self._stream, number, options.count, backward=self._backward):
            # Servers report the number of the last step, even if a backward read has not sent that event.
            last = step.last
            sent += len(step.records)
            if reports_numbers and not (sent or step.is_end or self._backward):
                await self._send(first_stream_position=step.next)
            else:
                await self._send_page(step.records)
        if reports_numbers:
            if not sent:
                await self._send(first_stream_position=last + 1)
            await self._send(last_stream_position=last)

    def _log_pages(self) -> Iterator[Sequence[Record]]:
        options, backward = self._options, self._backward
        if self.index is None:
            start, window = self._start_position(), options.filter.max or _WINDOW
            return log_pages(self._store, start, options.count, self._matches, window, backward=backward)
        if self._starts_at_end() and not backward:
            raise _invalid_position()
        return index_pages(self._store, self._start_position(), options.count, self.index, backward=backward)

    async def subscribe(self) -> None:
        options, version = self._options, self._store.version
        await Caller(self._core, self._call).wait_until_admitted(Command.SUBSCRIBE_TO_STREAM)
        # Older servers send the first events of a missing stream before they say "caught up", unless asked for its end.
        needs_no_event = version.has_new_subscriptions or self._is_log or options.stream.HasField("end")
        follower = await self._confirm()
        is_live = False
        lacks_position = self._matches is not None and options.all.HasField("start")
        while True:
            self._recheck_index()
            for page in follower.new_pages():
                lacks_position = lacks_position and not page
                if page and version.rechecks_subscriptions:
                    self._check_right()
                self._encoder.reads_stream = not (is_live or self._is_log)
                waited = await (self._send_live(page) if is_live and not self._is_log else self._send_page(page))
                if waited > _SLOW_CONSUMER:
                    if is_live and not version.has_new_subscriptions:
                        raise CallFailed(Status.ABORTED, _TOO_SLOW)
                    is_live = False
            if not is_live and (needs_no_event or self._store.last_number(self._stream) >= 0):
                is_live = True
                if version.says_caught_up:
                    await self._say_caught_up(follower, lacks_position=lacks_position)
                    # Something may have been written meanwhile.
                    continue
            await self._core.written.park()

    async def _send_live(self, page: Sequence[Any]) -> float:
        """Send new events of a stream. Servers take any event with the type of a tombstone for the stream's end."""
        for index, record in enumerate(page):
            if record.type == DELETED_TYPE:
                await self._send_page(page[: index + 1])
                raise stream_deleted(self._stream)
        return await self._send_page(page)

    async def _say_caught_up(self, follower: LogFollower | StreamFollower, *, lacks_position: bool) -> None:
        if lacks_position and self._store.version.sends_impossible_checkpoint:
            await self._send_page([LogPosition(MAX_UINT64, MAX_UINT64)])
            # A client that gets both messages at once may never look at the checkpoint.
            await trio.sleep(0.001)
        if not self._store.version.has_new_subscriptions:
            await self._send(caught_up={})
            return
        if isinstance(follower, LogFollower):
            await self._send_page(follower.take_checkpoint())
        await self._send(caught_up=follower.progress() | self._timestamp())

    async def _confirm(self) -> LogFollower | StreamFollower:
        """Confirm the subscription and return where its events come from."""
        is_new = self._store.version.has_new_subscriptions
        confirmation = {"subscription_id": str(UUID(int=self._core.random.getrandbits(128), version=4))}
        try:
            follower = self._follow_log() if self._is_log else self._follow_stream()
        except LogReadError as error:
            if not is_new:
                raise handler_failed() from error
            await self._call.send(confirmation=confirmation)  # noqa: ASYNC120 - the call ends anyway
            raise _invalid_position() from error
        await self._call.send(confirmation=confirmation)
        return follower

    def _follow_log(self) -> LogFollower:
        """Raises `LogReadError` if no record begins at the start position, and others follow."""
        options, start = self._options, self._start_position()
        after = start if options.all.HasField("position") and not self._starts_at_end() else None
        if self.index is not None:
            return IndexFollower(self._store, start, after, self.index)
        first = self._store.log.forward(start, 1).records if start.commit <= self._store.log.last else ()
        if first and after is not None and after.commit and self._store.version.drops_first_of_log:
            after = LogPosition(first[0].commit, first[0].position)
        if self._matches is None:
            return LogFollower(self._store, start, after, None)
        interval = (options.filter.max or _WINDOW) * (options.filter.checkpointIntervalMultiplier or 1)
        return LogFollower(self._store, start, after, self._matches, interval)

    def _follow_stream(self) -> StreamFollower:
        where, last = self._options.stream, self._store.last_number(self._stream)
        if where.HasField("end") or where.revision == MAX_UINT64:
            number = last + 1
        else:
            number = min(where.revision, WIDE_TOMBSTONE) + 1 if where.HasField("revision") else 0
        if last == WIDE_TOMBSTONE and (number <= last or self._store.version.has_new_subscriptions):
            raise stream_deleted(self._stream)
        return StreamFollower(self._store, self._stream, number)

    def _starts_at_end(self) -> bool:
        return bool(self._options.all.HasField("end") or self._options.all.position.commit_position == MAX_UINT64)

    def _start_position(self) -> LogPosition:
        position = self._options.all.position
        if self._starts_at_end():
            return LogPosition(self._store.log.end, self._store.log.end)
        if self._options.all.WhichOneof("all_option") is None or position.commit_position < position.prepare_position:
            raise handler_failed()
        # With `start`, both numbers are 0.
        return LogPosition(position.commit_position, position.prepare_position)

    async def _send(self, **fields: Any) -> None:
        await self._core.committer.wait_durable()
        await self._call.send(**fields)

    async def _send_page(self, page: Sequence[Record | LogPosition]) -> float:
        """Send events and checkpoints, and return the seconds that the client took to accept them.

        Raises `CallFailed` at an event that cannot be sent, after those before it.
        """
        encode, bodies, failure = self._encoder.encode, [], None
        try:
            for item in page:
                bodies.append(self._encode_checkpoint(item) if isinstance(item, LogPosition) else encode(item))  # noqa: PERF401 - a failure keeps the earlier ones
        except CallFailed as error:
            failure = error
        # This comes after encoding, because a link may lead to an event that is newer than the page.
        await self._core.committer.wait_durable()
        began = trio.current_time()
        await self._call.send_encoded(bodies)
        if failure is not None:
            raise failure
        return trio.current_time() - began

    def _encode_checkpoint(self, position: LogPosition) -> bytes:
        checkpoint = {"commit_position": position.commit, "prepare_position": position.prepare, **self._timestamp()}
        return bytes(streams.ReadResp(checkpoint=checkpoint).SerializeToString())

    def _timestamp(self) -> dict[str, Any]:
        if not self._store.version.has_new_subscriptions:
            return {}
        seconds, microseconds = divmod(self._store.now(), 1_000_000)
        return {"timestamp": {"seconds": seconds, "nanos": microseconds * 1000}}


def _invalid_position() -> CallFailed:
    return CallFailed(Status.INVALID_ARGUMENT, "Trying to read from an invalid position.")
