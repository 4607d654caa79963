# Written by `python -m tests.faces.stubs` from the classes for Trio. Change those, not this file.

# mypy: disable-error-code="overload-overlap"

"""The library for asyncio. Its classes have the methods of their namesakes in `trio_extreme`.

Events, settings, stores and errors are the same as on Trio: import them from `trio_extreme`. `aio.pyi` shows what this
module has, and `docs/guides/asyncio.md` how to use it.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import datetime, timedelta
from google.protobuf.message import Message
from trio_extreme.admin.details import ProjectionDetails, UserDetails
from trio_extreme.aggregates.commands import Decision
from trio_extreme.aggregates.event_types import EventTypes
from trio_extreme.checkpoints.base import Checkpoints, Checkpoints as Checkpoints
from trio_extreme.checkpoints.transactional import TransactionalCheckpoints as TransactionalCheckpoints
from trio_extreme.listeners.dead_letters.entries import DeadLetterEntry
from trio_extreme.listeners.handlers import Handlers as Handlers
from trio_extreme.listeners.on_error import OnError
from trio_extreme.listeners.status import ListenerStatus
from trio_extreme.model.appends import NewAppend
from trio_extreme.model.events import Event, LogEvent, NewEvent, PersistentEvent, PushedEvent, RecordedEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.groups import GroupDetails, GroupSummary, NakAction, PersistentSettings
from trio_extreme.model.metadata import Acl, DefaultAcl, StreamMetadata
from trio_extreme.model.notices import Change, Notice, Statistics, SubscriptionStatistics
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import ANY, Credentials, DeleteResult, LogPlace, Position, START, ScavengeResult, StreamPlace, WriteResult
from trio_extreme.net.transport import Connect
from types import TracebackType
from typing import Any, Concatenate, Generic, Literal, Protocol, Self, TypeVar, TypeVarTuple, overload
from uuid import UUID

__all__ = ['Admin', 'Aggregates', 'Batches', 'CatchUpSubscription', 'ChangeIterator', 'Checkpoints', 'Connection', 'FanoutListener', 'GroupListener', 'Handlers', 'Listener', 'LiveSubscription', 'LogReader', 'PersistentSubscription', 'PostgresTransaction', 'RunningListeners', 'SqliteTransaction', 'StreamReader', 'Subscription', 'Transaction', 'TransactionalCheckpoints', 'WithNotices', 'open_admin', 'open_connection', 'run_listeners']

_T = TypeVar('_T')
_E_Event = TypeVar('_E_Event', bound=Event)
_E_PushedEvent = TypeVar('_E_PushedEvent', bound=PushedEvent)
_S = TypeVar('_S')
_E = TypeVar('_E')
_S2 = TypeVar('_S2')
_E2 = TypeVar('_E2')
_Handler = Callable[[Any], Awaitable[object]] | Callable[[Any, Any], Awaitable[object]]
_Ts = TypeVarTuple('_Ts')

class _TaskStatus(Protocol):
    def started(self) -> object: ...

class Connection:
    """A connection to Event Store. `open_connection` makes it, and any number of tasks may share it.

    Many methods take these arguments:

    - `credentials`: send this request as another user than the one in the settings.
    - `require_master=True`: only the master (leader) of a cluster may answer. By default this never holds for reads. It
      holds for writes if the settings say `mode="write"`, unless a single address leads to a follower whose master
      cannot be reached: that follower passes them on.

    Besides the errors that its own docstring names, each method that sends a request may raise

    - `InvalidArgument`, and `ReadOnly` if the settings say `read_only=True`: nothing was sent.
    - `AccessDenied`, `NotAuthenticated`, `BadRequest`, and `Unsupported` if the server is too old: the server refused.
    - `NotReady` and `NotMaster`: no node could do it before the deadline.
    - `OperationTimedOut` after `operation_timeout`. While the connection is down, calls wait for it, and that time
      counts.
    - `ConnectionLost` if the connection broke twice while this request was pending.
    - `ConnectFailed` and `ConnectionClosed` if the connection has ended for good.
    - `ProtocolError` if the server's answer makes no sense.

    Cancelling a call never harms the connection. A request that has not been sent yet is never sent. If it has been
    sent, the server may still carry it out, and the answer is ignored.
    """

    async def execute(self, message: Message, *, command: int | None=None, credentials: Credentials | None=None) -> Message:
        """Send any request of `trio_extreme.messages` and return the reply message, even if it reports a failure.

        Give `command` if two requests share one message class (`ReadStreamEvents`, `ReadAllEvents`). Requests that
        belong to a subscription or to the session raise `InvalidArgument`. If no answer comes to anything but a read,
        this raises `OutcomeUnknown`. If you cancel it, the server may have carried out the request.

        `WriteEvents` without events that expects ANY or NO_STREAM can damage a server. It is carried out as by
        `append`, and the library makes the reply.
        """

    async def ping(self, *, credentials: Credentials | None=None) -> float:
        """Return how many seconds a round trip to the server takes. The server checks the credentials."""

    @property
    def is_connected(self) -> bool:
        """True if a server has accepted the connection and it has not been lost since.

        A server that dies without closing the connection is noticed after `heartbeat_interval` and `heartbeat_timeout`.
        """

    def statistics(self) -> Statistics:
        """Return the current counts of bytes, frames, pending requests, reconnects and buffered events."""

    def changes(self) -> ChangeIterator:
        """Return an async iterator over changes of the connection, beginning with its current state.

        It yields `Connected`, `Lost`, `Reconnecting`, `Redirected` and `Closed`. It ends after `Closed`, which comes
        when the connection's block ends or `max_attempts` are used up. An iterator that is more than a hundred changes
        late skips the oldest. Cancelling loses none.
        """

    async def append(self, stream: str, events: NewEvent | Iterable[NewEvent], *, expected: int=ANY, require_master: bool | None=None, credentials: Credentials | None=None) -> WriteResult:
        """Append one event or several to a stream. Several are written together or not at all.

        `expected` makes the append conditional: it is the number of the stream's last event (as
        `StreamReader.last_number` has it), or ANY, NO_STREAM or STREAM_EXISTS. If it does not match, this raises
        `WrongExpectedVersion`. It raises `StreamDeleted` for a hard-deleted stream, and `FrameTooLarge`, before
        anything is sent, if the events exceed `max_frame_size`.

        If no answer comes, the events are sent again with the same ids, if necessary after checking whether the stream
        already has them. If that does not settle it, this raises `OutcomeUnknown`. With an event number as `expected`
        they are never written twice; without one, only in the three rare cases of docs/reference/retries.md.

        If you cancel it, the events may have been written. To retry safely, append the same `NewEvent` objects with the
        same event number as `expected`. NO_STREAM is as safe unless the stream is deleted in between; ANY is not.

        Without events, it checks `expected`, and recreates a soft-deleted stream. With ANY and NO_STREAM that can take
        several requests (docs/reference/retries.md).
        """

    async def append_many(self, appends: Iterable[NewAppend], *, require_master: bool | None=None, credentials: Credentials | None=None) -> list[WriteResult]:
        """Store many appends, to any streams, in their order, and return the result of each.

        This is the fastest way to load events. Hundreds of appends are under way at once if the server keeps their
        order (see `keeps_order`); otherwise they go one at a time. Each append is written whole or not at all, but the
        call is not atomic. `operation_timeout` applies to each append.

        Appends that a node refuses for now, as in an election, are sent again in their order, unless a later one is
        written or in doubt. Any other failure stops the call, and so does `attempt_timeout` without an answer: it
        raises `AppendsFailed`, which says which appends were written, which not, and which are in doubt. Appends that
        were under way behind a refused one may be written. `InvalidArgument` is raised before anything is sent. If you
        cancel it, any of the appends may have been written.
        """

    async def append_atomically(self, appends: Iterable[NewAppend], *, checks: Mapping[str, int] | None=None, credentials: Credentials | None=None) -> list[WriteResult]:
        """Append to several streams, all or nothing, and return the result of each. It needs 25.1 and gRPC.

        Each `NewAppend` has another stream, at least one event, and its own `expected`. `checks` has expected versions
        of streams that are not written to, and needs 26.0.3. Each result has the `position` of the very last event.

        Raises `AppendConflict`, a `WrongExpectedVersion` that names the streams that conflict, and `StreamDeleted`.
        Only the master carries it out. If no answer comes, it is retried as safely as `append`.

        Metadata must be empty or a JSON object, and servers add the keys `$schema.name` and `$schema.format` to it.
        Types may have only letters, digits and `_-.:$`. What would not arrive unchanged raises `InvalidArgument`, and
        so do streams whose names differ only in case.

        If you cancel it, all events may have been written. To retry safely, pass the same `NewEvent` objects, and an
        event number as `expected` for every stream.
        """

    async def keeps_order(self, *, credentials: Credentials | None=None) -> bool:
        """Return whether the server stores this user's appends in the order they were sent, if several are under way.

        A leader does over gRPC. Over TCP it does for members of `$admins`, and if it is insecure.
        """

    async def delete_stream(self, stream: str, *, expected: int, hard: bool=False, require_master: bool | None=None, credentials: Credentials | None=None) -> DeleteResult:
        """Delete a stream: softly, so that an append recreates it, or with `hard=True` for ever.

        A soft delete hides the events and drops the stream's metadata; later events continue the numbering. A hard
        delete writes a tombstone: nobody can use the name again.

        Deleting a stream that does not exist succeeds with ANY and NO_STREAM. Raises `WrongExpectedVersion` and
        `StreamDeleted`, and `OutcomeUnknown` if no answer comes. If you cancel it, the stream may have been deleted.
        """

    def transaction(self, stream: str, *, expected: int, require_master: bool | None=None, credentials: Credentials | None=None) -> Transaction:
        """Write events in several steps that become visible together: `async with conn.transaction(…) as tx`.

        You rarely need it, because `append` is atomic too. A transaction is for more events than fit into one frame.
        There are none over gRPC, so this raises `InvalidArgument` there.

        Call `await tx.write(events)` inside the block. When the block ends normally, the transaction is committed, and
        `tx.result` is what `append` would return. If your code in the block raises or is cancelled, nothing is
        committed.

        `expected` is the number of the stream's last event, ANY or NO_STREAM. The server checks it at the commit, so
        the end of the block raises `WrongExpectedVersion` (its `actual` is None), `StreamDeleted` or `AccessDenied`,
        and `InvalidTransaction` if it cannot be committed (see `Transaction.write`).

        If no answer to the commit comes, it is sent again if `expected` is a number, or, with NO_STREAM, if the stream
        shows that nothing was committed. Otherwise the block raises `OutcomeUnknown`. So it is committed once, unless
        the first commit, with NO_STREAM, arrives only after the second and after a soft delete. If you cancel the
        commit, it may have happened.
        """

    def continue_transaction(self, id: int, *, require_master: bool | None=None, credentials: Credentials | None=None) -> Transaction:
        """Continue a transaction that another connection or process began. Use the result as that of `transaction`.

        Entering the block sends nothing, so an unknown `id` usually shows at the commit, as `AccessDenied`. The client
        knows neither the stream nor the expected version of this transaction: errors do not name the stream, and a
        commit without an answer always raises `OutcomeUnknown`.
        """

    async def scavenge(self, *, credentials: Credentials | None=None) -> ScavengeResult:
        """Make this node free the disk space of events that were deleted, truncated or have expired.

        The last event of each stream stays in `$all`, even if it is hidden. From 22.10, a scavenge may only finish the
        work of an earlier one, and leave what was deleted since. To erase data, use `trio-extreme scavenge`.

        Servers from 5.0 answer as soon as the scavenge has started, servers up to 4.1 when it has finished; the
        result's `status` says which, or that another scavenge is running. If there is no answer within
        `operation_timeout` (servers from 20.6: `attempt_timeout`), or the connection breaks, this raises
        `OutcomeUnknown`, and the server continues. It also continues if you cancel.

        It affects only the connected node, and is not sent again if no answer comes. Users need to be in `$admins` or
        `$ops`; others get `AccessDenied`, but over TCP no answer from 22.10 on.
        """

    async def create_persistent(self, stream: str, group: str, settings: PersistentSettings=..., *, filter: Filter | None=None, credentials: Credentials | None=None) -> None:
        """Create a group, whose consumers share the events of a stream. They connect with `subscribe_persistent`.

        The stream need not exist. By default a new group begins at the end of the stream: to include the events that
        are already there, give `PersistentSettings(start_from=START)`.

        Over gRPC, from 21.10 on, `stream` may be ALL. Such a group gets the events that match `filter`, or else all of
        them, system events included. Its filter can never be changed.

        At a restart, an election or an update, servers load each group again, and **these lose waiting events**:

        - a group with a `filter`, so creating one logs a WARNING;
        - a group with `start_from=END` before its first checkpoint. Start from START or a number;
        - any group whose last handled event is gone: truncated, expired or deleted, and on ALL scavenged. It loses one;
        - a group with replayed parked events that were not handled yet;
        - on 23.10, a PINNED group with a slow consumer.

        Where no event may be lost, use a `Listener`.

        Raises `GroupExists`, `Unsupported` if the server does not know the consumer strategy, `BadRequest` for other
        settings it refuses, and `OutcomeUnknown` if no answer comes. By default only `$admins` may create groups, from
        5.0 on `$ops` too. If you cancel it, the group may have been created.

        Servers ignore requests about groups until they have loaded them, so after two seconds without an answer the
        request is repeated. If only the answer was late or lost, `GroupExists` can be about this call's own group.
        """

    async def update_persistent(self, stream: str, group: str, settings: PersistentSettings, *, credentials: Credentials | None=None) -> None:
        """Replace all settings of a group. It continues from its checkpoint, and keeps its filter.

        The server loads the group again, even if nothing changes, and the groups that `create_persistent` lists lose
        waiting events then. It disconnects the group's consumers; those of this library reconnect.

        Raises `GroupNotFound`, and otherwise the errors of `create_persistent`. If you cancel it, the group may have
        been updated.
        """

    async def delete_persistent(self, stream: str, group: str, *, credentials: Credentials | None=None) -> None:
        """Delete a group with its checkpoint and its parked events. Its consumers get `GroupNotFound`.

        Raises `GroupNotFound`, and `OutcomeUnknown` if no answer comes. The request is repeated as in
        `create_persistent`, so `GroupNotFound` can also mean that this call has deleted the group. If you cancel it,
        the group may have been deleted.
        """

    async def ensure_persistent(self, stream: str, group: str, settings: PersistentSettings=..., *, filter: Filter | None=None, update: bool=False, credentials: Credentials | None=None) -> bool:
        """Create a group unless it exists, and return whether it was created.

        An existing group keeps its settings. With `update=True` it gets these as by `update_persistent`, unless the
        server shows that it has them. To see them over TCP, a user outside `$admins` needs the web interface, at
        `http_port`. If they cannot be seen, the group is updated.

        Some groups can lose events: see `create_persistent`. Raises the errors of that method, but not `GroupExists`,
        and unlike it retries if no answer comes. If you cancel it, the group may have been created or updated.
        """

    async def get_metadata(self, stream: str, *, require_master: bool=False, credentials: Credentials | None=None) -> StreamMetadata:
        """Return the metadata of a stream: its limits, its access rights and your own keys.

        Of `$all`, the log of all streams, only the rights have a meaning. If nobody has set any metadata, the result is
        empty and its `version` is NO_STREAM; the stream itself need not exist. If the server cannot read what is
        stored, it ignores it; the result is empty then too, and its `problem` says why. Raises `StreamDeleted` for a
        hard-deleted stream.
        """

    async def set_metadata(self, stream: str, metadata: StreamMetadata, *, expected: int=ANY, require_master: bool | None=None, credentials: Credentials | None=None) -> WriteResult:
        """Replace all metadata of a stream or of `$all`. To change single values, use `update_metadata`.

        `expected` is the `version` of the metadata that you replace; the result's `last` is the new one. Raises
        `WrongExpectedVersion`, and `StreamDeleted` for a hard-deleted stream. A soft-deleted stream comes back, empty:
        the server then writes the metadata once more, with a limit that hides the old events.

        If no answer comes, the metadata is sent again if `expected` is a number or NO_STREAM; otherwise this raises
        `OutcomeUnknown`. If you cancel it, the metadata may have been written.
        """

    async def update_metadata(self, stream: str, *, max_age: timedelta | None=..., max_count: int | None=..., truncate_before: int | None=..., cache_control: timedelta | None=..., acl: Acl | None=..., custom: Mapping[str, Any] | None=..., require_master: bool | None=None, credentials: Credentials | None=None) -> StreamMetadata:
        """Change only the given values of a stream's metadata, and return all of it.

        None removes a value. `acl` is replaced as a whole, the keys of `custom` one by one. If nothing changes, nothing
        is written.

        This reads the metadata, changes it, and writes it on the condition that nobody else has changed it since. If
        somebody has, it starts again, and raises `WrongExpectedVersion` after twenty attempts. It raises
        `MetadataUnreadable` if it cannot read what is stored, rather than overwrite it, and the errors of
        `get_metadata` and `set_metadata`, whose rights it needs. If you cancel it, the change may have been written.
        """

    async def get_default_acl(self, *, require_master: bool=False, credentials: Credentials | None=None) -> DefaultAcl:
        """Return the access rights of streams whose own metadata has none. They are stored in the stream `$settings`.

        If nobody has set any, the result is empty and its `version` is NO_STREAM; if they cannot be read, its `problem`
        says why. By default only `$admins` may read them; others get `AccessDenied`.
        """

    async def set_default_acl(self, acl: DefaultAcl, *, expected: int=ANY, require_master: bool | None=None, credentials: Credentials | None=None) -> WriteResult:
        """Replace the access rights of streams whose own metadata has none. By default only `$admins` may.

        This appends to the stream `$settings`: `expected`, the errors, and the effect of cancelling are those of
        `append`.
        """

    async def read_event(self, stream: str, number: StreamPlace, *, resolve_links: bool=True, require_master: bool=False, credentials: Credentials | None=None) -> Event:
        """Return one event of a stream by its number; START is the first, END the last.

        Raises `EventNotFound`, `StreamNotFound` and `StreamDeleted`.
        """

    def read_stream(self, stream: str, *, start: StreamPlace | None=None, backwards: bool=False, count: int | None=None, missing_ok: bool=False, resolve_links: bool=True, require_master: bool=False, page_size: int | None=None, credentials: Credentials | None=None) -> StreamReader:
        """Return an async iterator over the events that a stream has: `async for event in conn.read_stream("s")`.

        `start` is the number of the first event to read: by default START, or END if `backwards`. `count` limits how
        many events are read. `.pages()` yields the events in lists.

        Iterating raises `StreamNotFound` if the stream does not exist or was soft-deleted; with `missing_ok=True` it
        yields nothing instead. It raises `StreamDeleted` for a hard-deleted stream. Cancelling loses no event: the
        iterator continues where it was.
        """

    def read_all(self, *, start: LogPlace | None=None, backwards: bool=False, count: int | None=None, filter: Filter | None=None, resolve_links: bool=False, require_master: bool=False, page_size: int | None=None, credentials: Credentials | None=None) -> LogReader:
        """Return an async iterator over the events of all streams, in the order of the server's log (`$all`).

        `start` is a position, by default START, or END if `backwards`. The event at that position is included when
        reading forwards, and excluded when reading backwards. `.pages()` yields the events in lists. By default only
        `$admins` may read the log; others get `AccessDenied`.

        `filter` selects events, and `count` counts the selected ones. Servers from 20.6 filter by themselves. Older
        ones send all events, which are filtered here; this is logged once. Iterating raises `BadRequest` for a regular
        expression that the server cannot read, and `InvalidArgument` for one that Python cannot read if the events are
        filtered here. `Filter.by_index` reads a secondary index instead of searching the log.

        Over gRPC it raises `OperationTimedOut` if a proxy keeps cutting the search, and `ServerError` if scavenged
        events cut an index that no filter can stand in for.
        """

    async def last_number(self, stream: str, *, require_master: bool=False, credentials: Credentials | None=None) -> int | None:
        """Return the number of a stream's last event, or None if there is no stream. Raises `StreamDeleted`."""

    async def head(self, *, require_master: bool=False, credentials: Credentials | None=None) -> Position:
        """Return the position at the end of the log, where the next event of any stream will be.

        It sorts after all events that are there, and before or at the next one: `start=` and `after=` with it begin
        with that event. It is `inclusive`. Over gRPC, servers name only the positions of events, so it is that of the
        last event with 1 added to `prepare`. By default only `$admins` may ask; others get `AccessDenied`.
        """

    def subscribe(self, stream: str, *, start: StreamPlace=START, after: int | None=None, on_ahead: Literal['wait', 'raise']='wait', resolve_links: bool=True, require_master: bool=False, page_size: int | None=None, credentials: Credentials | None=None) -> CatchUpSubscription[Event]:
        """Receive all events of a stream, stored and new: `async with conn.subscribe("s") as events`.

        Events arrive in order and exactly once, also across reconnects. Iterate with `async for event in events`,
        `events.batches()` for lists, or `events.with_notices()` to learn about interruptions as well. If you are slower
        than the events, they are read from the server again in pages. Events that are deleted, truncated or expired
        before they are read are skipped, usually without a notice. The stream need not exist yet.

        To resume, pass the `checkpoint` of the last event that you have handled as `after`; None begins at `start`. The
        checkpoint is the event's number, or the link's if the event came through a link. `start` includes its event; it
        is a number, START, or END for events that are appended from now on, without gaps.

        Iterating raises `StreamDeleted` if the stream is hard-deleted, and the errors of a read. A lost connection is
        no error, except that ten sessions in a row that die at the same event raise `ConnectionLost`.

        If `after` is past the end of the stream, because the server's data was reset or restored, you get the notice
        `AheadOfServer`, and events once the stream has grown past it. With `on_ahead="raise"` you get
        `CheckpointBeyondEnd` instead.

        Entering the block sends nothing unless `start` is END. Cancelling loses no event.
        """

    def subscribe_all(self, *, start: LogPlace=START, after: Position | None=None, filter: Filter | None=None, on_ahead: Literal['wait', 'raise']='wait', resolve_links: bool=False, require_master: bool=False, page_size: int | None=None, credentials: Credentials | None=None) -> CatchUpSubscription[LogEvent]:
        """Receive all events of all streams, stored and new, in the order of the server's log.

        It works like `subscribe`, with positions instead of event numbers. `after` is the `checkpoint` of the last
        event that you have handled. By default only `$admins` may read the log. A hard-deleted stream shows as an
        event, its tombstone.

        `filter` selects events as in `read_all`. While no event matches, `events.with_notices()` yields a `Checkpoint`
        now and then: save its `position` as you would save an event's checkpoint.
        """

    def subscribe_live(self, stream: str, *, resolve_links: bool=True, credentials: Credentials | None=None) -> LiveSubscription[PushedEvent]:
        """Receive only new events of a stream, without a guarantee: `async with conn.subscribe_live("s") as events`.

        Events that are appended while the connection is down are missed; `events.with_notices()` and the log say when
        that may have happened. For all events use `subscribe`, if need be with `start=END`.

        The block starts once the server has confirmed the subscription, and raises `AccessDenied` or `StreamDeleted` if
        it refuses. The stream need not exist. Iterate with `async for event in events` or `events.batches()`. If you
        fall more than `live_buffer_events` behind, you get the buffered events and then `SubscriptionDropped`. If the
        stream is hard-deleted, iterating raises `StreamDeleted`. Cancelling loses no event.
        """

    def subscribe_all_live(self, *, resolve_links: bool=False, credentials: Credentials | None=None) -> LiveSubscription[LogEvent]:
        """Receive only new events of all streams, without a guarantee, like `subscribe_live`.

        By default only `$admins` may. A hard-deleted stream shows as an event, its tombstone.
        """

    def subscribe_persistent(self, stream: str, group: str, *, in_flight: int=10, auto_ack: bool=False, on_error: NakAction | None=None, credentials: Credentials | None=None) -> PersistentSubscription:
        """Receive events as a consumer of a group: `async with conn.subscribe_persistent("s", "g") as events`.

        The block starts once the server has confirmed the subscription, and raises `GroupNotFound`, `TooManyConsumers`,
        `AccessDenied` or `StreamDeleted` if it refuses. Several tasks may iterate. Report each event that you have
        handled with `await events.ack(event)`, and one that you could not handle with `events.nak`. The group sends at
        most `in_flight` events that you have not reported yet.

        With `auto_ack=True` only one task may iterate. An event is acked when the loop asks for the next one, or when
        the block ends normally or by `break`, but not if the work on it was cancelled. If the block raises, the event
        of the task that failed is nacked with `on_error`, by default RETRY. The events of other tasks, and those of a
        cancelled block, go back to the group without a nak.

        The subscription survives reconnects, but some groups lose events when the server restarts: see
        `create_persistent`. Iterating raises `GroupNotFound` if the group is deleted, `TooManyConsumers` if other
        consumers have taken its place meanwhile, and `StreamDeleted`. The end of the block sends the remaining acks.
        Cancelling loses no event.
        """

    async def __aenter__(self) -> Self:
        ...

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        ...

    async def close(self) -> None:
        """Close it, as the end of its block does."""

class Admin:
    """The users, projections and groups of a server. `open_admin` makes it.

    Besides the errors that its own docstring names, each method may raise

    - `InvalidArgument`, and `ReadOnly` if the settings say `read_only=True`: nothing was sent.
    - `ConnectFailed` if nothing listens at the address.
    - `NotAuthenticated`, `AccessDenied`, `BadRequest`, `NotReady`, and `ServerError` for any other refusal.
    - `NotMaster` if only the cluster's master does this. Its `endpoint` is the address to use instead.
    - `ConnectionLost` if the connection breaks, and `OperationTimedOut` after `operation_timeout`. If a change may have
      been made by then, it is `OutcomeUnknown` instead.
    - `ProtocolError` for an answer that is invalid, lacks what it should have, or is larger than 8 MiB.

    While a cluster has no leader, a read or a refused change waits for one, and raises its last error after
    `operation_timeout`. A change that may have been made is never sent again.

    No error shows a password or a token, even if the server repeats it. Cancelling a call closes its connection; a
    change may have been made all the same.
    """

    async def users(self, *, credentials: Credentials | None=None) -> list[UserDetails]:
        """Return all users, sorted by name. Servers from 5.0 show them only to admins."""

    async def user(self, login: str, *, credentials: Credentials | None=None) -> UserDetails:
        """Return one user. Raises `UserNotFound`.

        Servers from 5.0 show users by name only to admins. Every user can look up their own account as `$current`.
        """

    async def create_user(self, login: str, password: str, *, full_name: str='', groups: Iterable[str]=..., credentials: Credentials | None=None) -> None:
        """Create a user.

        The user can log in at once, unless one of the same name was deleted shortly before: for about a second, servers
        remember the old password.

        If the user exists with the same password, nothing changes; with another password, this raises `UserExists`.
        """

    async def update_user(self, login: str, *, full_name: str, groups: Iterable[str], credentials: Credentials | None=None) -> None:
        """Replace the full name and the groups of a user. Raises `UserNotFound`."""

    async def enable_user(self, login: str, *, credentials: Credentials | None=None) -> None:
        """Allow a disabled user to log in again. Raises `UserNotFound`."""

    async def disable_user(self, login: str, *, credentials: Credentials | None=None) -> None:
        """Prevent a user from logging in until `enable_user`. Raises `UserNotFound`."""

    async def delete_user(self, login: str, *, credentials: Credentials | None=None) -> None:
        """Delete a user. The name can be used again. Raises `UserNotFound`."""

    async def reset_password(self, login: str, password: str, *, credentials: Credentials | None=None) -> None:
        """Set a user's password as an admin, without the current one. Raises `UserNotFound`."""

    async def change_password(self, login: str, *, current: str, new: str) -> None:
        """Change a user's password as that user, with the current one.

        Raises `UserNotFound`, and `NotAuthenticated` if `current` is wrong or the user is disabled.
        """

    async def projections(self, *, credentials: Credentials | None=None) -> list[ProjectionDetails]:
        """Return all projections with their status."""

    async def projection(self, name: str, *, credentials: Credentials | None=None) -> ProjectionDetails:
        """Return one projection with its status. Raises `ProjectionNotFound`."""

    async def projection_state(self, name: str, *, partition: str='', credentials: Credentials | None=None) -> Any:
        """Return the state of a projection, or of one of its partitions, as parsed JSON.

        None means that it has no state, like the standard projections. Where only gRPC is offered, so does an empty
        object. Raises `ProjectionNotFound`, and `ProjectionFaulted` after a second if its query does not compile.
        If it has failed at an event or is stopped, you get the last state. While its status shows that it is being
        loaded, as after an election, the call waits, and raises `NotReady` after `operation_timeout`.
        """

    async def projection_result(self, name: str, *, partition: str='', credentials: Credentials | None=None) -> Any:
        """Return the result of a projection: its state after `transformBy` and `filterBy`. See `projection_state`."""

    async def ensure_projection(self, name: str, query: str, *, emit: bool=False, track_emitted_streams: bool | None=None, reset: bool=False, watch: float=..., credentials: Credentials | None=None) -> Literal['created', 'updated', 'unchanged']:
        """Create a projection, or update it if its query or `emit` differ, and return what was done.

        Call it whenever your program starts; several replicas may do so at once. An update keeps the state, but a
        query with other sources or event types can get old events: pass `reset` to start over. A stopped projection
        stays stopped. Line endings make no difference.

        The other arguments are those of `create_projection`. An update cannot change `track_emitted_streams`, so
        another value than the stored one raises `InvalidArgument`; None accepts either. Raises `ProjectionFaulted` as
        `create_projection` does, also if nothing had to be changed.
        """

    async def create_projection(self, name: str, query: str, *, emit: bool=False, track_emitted_streams: bool=False, enabled: bool=True, watch: float=..., credentials: Credentials | None=None) -> None:
        """Create a continuous projection from a query in JavaScript, and start it.

        `emit` allows the query to call `emit`, `linkTo` and `linkStreamTo`. With `track_emitted_streams`, the server
        notes those streams, so that `delete_projection` can delete them. With `enabled=False` it is not started, which
        needs the web interface. Raises `ProjectionExists` and `ProjectionsNotRunning`.

        Servers accept any query, and fault the projection afterwards. So this call watches it until it has caught up,
        for at most `watch` seconds, and raises `ProjectionFaulted` with the server's reason. The faulted projection
        stays, and an update repairs it.
        """

    async def update_projection(self, name: str, query: str, *, emit: bool | None=None, watch: float=..., credentials: Credentials | None=None) -> None:
        """Replace the query of a projection. It keeps its state, and with None its `emit`.

        A query with other sources or event types can get old events, so follow such an update with `reset_projection`.
        Raises `ProjectionNotFound`, and `ProjectionFaulted` as `create_projection` does.
        """

    async def delete_projection(self, name: str, *, delete_emitted_streams: bool=False, delete_state_stream: bool=False, delete_checkpoint_stream: bool=False, credentials: Credentials | None=None) -> None:
        """Stop a projection of your own and delete it, with those of its streams that you name.

        Emitted streams are deleted only if they were tracked. Servers refuse to delete an aborted projection, so that
        one first runs for a moment. Raises `ProjectionNotFound`.
        """

    async def enable_projection(self, name: str, *, watch: float | None=None, credentials: Credentials | None=None) -> None:
        """Start a projection. It resumes where it stopped. Raises `ProjectionNotFound`.

        A faulted projection usually faults again. With `watch`, that raises `ProjectionFaulted`, as in
        `create_projection`.
        """

    async def disable_projection(self, name: str, *, credentials: Credentials | None=None) -> None:
        """Stop a projection. It keeps its position. Raises `ProjectionNotFound`."""

    async def abort_projection(self, name: str, *, credentials: Credentials | None=None) -> None:
        """Stop a projection without a checkpoint. It resumes at its last one. Raises `ProjectionNotFound`."""

    async def reset_projection(self, name: str, *, credentials: Credentials | None=None) -> None:
        """Restart a projection from the beginning, so that it writes its output again.

        When it first writes to a stream again, that hides the stream's old events and removes its rights and limits:
        set them again. Other streams keep their old events until you delete them. Raises `ProjectionNotFound`,
        and `InvalidArgument` for a projection of engine 2, which servers cannot reset.
        """

    async def groups(self, stream: str | None=None, *, credentials: Credentials | None=None) -> list[GroupSummary]:
        """Return all groups, or those of one stream. Groups on the whole log have the stream "$all"."""

    async def group(self, stream: str, group: str, *, credentials: Credentials | None=None) -> GroupDetails:
        """Return one group with its settings and consumers. Raises `GroupNotFound`."""

    async def replay_parked(self, stream: str, group: str, *, stop_at: int | None=None, credentials: Credentials | None=None) -> None:
        """Deliver the parked events of a group again, or only those before the parked event number `stop_at`.

        Parked events are in the stream `$persistentsubscription-STREAM::GROUP-parked`. Replayed events are only in
        the server's memory until they are handled: a restart, an election or an update loses them, so replay while a
        consumer runs. A smaller `stop_at` than an earlier one parks the events in between again. With 0 nothing is
        replayed, and it is only checked that the group exists.

        Raises `GroupNotFound`, and `Unsupported` for `stop_at` on servers before 20.10, which would replay all of them.
        """

    async def __aenter__(self) -> Self:
        ...

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        ...

    async def close(self) -> None:
        """Close it, as the end of its block does."""

class Transaction:
    """A transaction in progress: `async with conn.transaction("s", expected=3) as tx`.

    Its events become visible together when the block ends normally. If your code in the block raises or is cancelled,
    nothing is committed: servers have no rollback, and events without a commit stay invisible. A transaction has no
    task of its own, and continues after a reconnect.

    Only one task may write at a time, because the order of the writes is the order of the events. A second one gets
    `trio.BusyResourceError`.
    """

    @property
    def id(self) -> int:
        """The id that `continue_transaction` needs to continue it, in any process."""

    @property
    def result(self) -> WriteResult | None:
        """The result of the commit; None before it, and if there was none.

        Its `position` is that of the commit record: the events have the same `commit` and a smaller `prepare`. If the
        commit was sent twice, servers from 20.10 return the position of the last event instead.
        """

    async def __aenter__(self) -> Self:
        ...

    async def write(self, events: NewEvent | Iterable[NewEvent]) -> None:
        """Add one event or several. They stay invisible until the block ends.

        Servers report most problems only at the commit: up to 5.0 they acknowledge a write before they store it, even
        if they do not know the transaction.

        If no answer comes, the write is not sent again, and this raises `OutcomeUnknown`. After that, or if you cancel
        a write, nobody knows which events the transaction has, so it cannot be committed: every further write and the
        end of the block raise `InvalidTransaction`. So does a write after the end of the block. A write that was
        refused, or never sent, has added nothing: you may handle the error and continue.
        """

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        ...

class _ListIterator(Generic[_T]):
    """An async iterator over items that `_take` fetches in lists. One task at a time may use it.

    Each item is a point where the task can be cancelled, which loses no item. Other tasks run whenever a list is
    fetched, and after `TURN` seconds of a loop whose body never waits.
    """

    def __aiter__(self) -> Self:
        ...

    async def __anext__(self) -> _T:
        ...

class _Reader(_ListIterator[_E_Event]):
    """The result of `read_stream` and `read_all`: an async iterator of events, or of pages with `pages()`.

    It can be read once. From its second page on, or under `async with` from the first, the next page is requested while
    the current one is processed. Nothing needs closing: if you leave the loop early, that page is dropped.

    Cancelling loses no event. The first cancelled wait withdraws its request. If you continue after that, requests
    outlive cancelled waits, so a loop with a short timeout makes progress on a slow network too.
    """

    def pages(self) -> Batches[_E_Event]:
        """Return an iterator over lists of events, one for each page, without those that were iterated over before."""

    async def __aenter__(self) -> Self:
        ...

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        ...

class StreamReader(_Reader[Event]):
    """Reads one stream."""

    @property
    def last_number(self) -> int:
        """The number of the stream's last event when the last page was read, or NO_STREAM if there was no stream.

        Pass it as `expected=` to append only if nobody else has appended since. Raises `RuntimeError` before the first
        page.
        """

class LogReader(_Reader[LogEvent]):
    """Reads the log of all streams."""

class Subscription(Generic[_E_Event]):
    """Under `async with`, an async iterator of events."""

    async def __aenter__(self) -> Self:
        ...

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        ...

    def cancel(self) -> None:
        """End the loop normally, without handing out another event, and unsubscribe.

        Any task may call this, at any time and repeatedly. It does not interrupt the work on an event. A consumer of a
        group stays connected until the events that were handed out are acked or nacked, or its block ends.
        """

    def __aiter__(self) -> Self:
        ...

    async def __anext__(self) -> _E_Event:
        """Return the next event."""

    def batches(self) -> Batches[_E_Event]:
        """Return an iterator over lists of events that arrived together."""

    def with_notices(self) -> WithNotices[_E_Event]:
        """Return an iterator over the events and the notices between them, in order."""

    @property
    def stream(self) -> str:
        """The stream's name, or an empty string for the log of all streams."""

    def statistics(self) -> SubscriptionStatistics:
        """Return how many events it holds at this moment."""

class _SingleSubscription(_ListIterator[_E_Event], Subscription[_E_Event]):
    """A subscription with one consumer. A second task that iterates over it gets `trio.BusyResourceError`."""

class CatchUpSubscription(_SingleSubscription[_E_Event]):
    """The result of `subscribe` and `subscribe_all`: under `async with`, an async iterator of events.

    It gives all events from its start on, in order and each once, whatever is disconnected, slow or restarted: first
    the stored ones, then each new one. It skips only those that the stream hides by the time they are read.
    `with_notices()` also reports when it has caught up and when it falls behind, and `batches()` gives lists. If the
    consumer is slower than the events come, it keeps no more than `buffer_events` and `buffer_bytes` allow, and a page
    or two; the rest is read again later. Only one task at a time can iterate over it; a second one gets
    `trio.BusyResourceError`.
    """

    def statistics(self) -> SubscriptionStatistics:
        """Return how many events it holds at this moment, and how many are left if that is known."""

class LiveSubscription(_SingleSubscription[_E_PushedEvent]):
    """The result of `subscribe_live` and `subscribe_all_live`: under `async with`, an async iterator of events.

    It promises no more than the server does: events that are written while the connection is down never arrive. After
    each such time `with_notices()` gives `Reconnected(gap_possible=True)`; without notices a warning is logged. Only
    one task at a time can iterate over it; a second one gets `trio.BusyResourceError`.
    """

    @property
    def missing(self) -> bool:
        """True if the stream had never been written when the server confirmed."""

    def statistics(self) -> SubscriptionStatistics:
        """Return how many events it holds at this moment."""

class PersistentSubscription(Subscription[PersistentEvent]):
    """The result of `subscribe_persistent`: under `async with`, an async iterator of a group's events.

    The server delivers each event to one consumer of the group, and again, perhaps to another one, if it is not acked
    in time. So each event arrives at least once, and after a retry in any order. Several tasks can iterate and ack at
    the same time, except with `auto_ack`: then a second task gets `trio.BusyResourceError`.

    There are exceptions to "at least once". Some groups lose events at a restart, an election or an update, as
    `Connection.create_persistent` lists. And of events with the same id that are in flight together, the server can
    retry or park only the first.

    It reconnects by itself after the connection is lost, and after the group is updated. Then it drops the events that
    no task has taken, because the server delivers them again. The same happens to events that were taken and not acked:
    a late ack of one of them is ignored, and counted in `statistics()`.
    """

    @property
    def group(self) -> str:
        """The group's name."""

    def statistics(self) -> SubscriptionStatistics:
        """Return how many events it holds at this moment, and how many acks and naks came too late."""

    async def __anext__(self) -> PersistentEvent:
        ...

    async def ack(self, *events: PersistentEvent | UUID | Sequence[PersistentEvent]) -> None:
        """Tell the server that these events were handled, so that it does not deliver them again.

        Pass events, their `ack_id`s, or a list that `batches()` gave. Acks are joined, and sent with the next write
        before all requests that wait; those that are left are sent when the block ends, however it ends. The server
        does not answer. If the connection to the group has ended since the event came, or that delivery was nacked, the
        ack is ignored and counted in `statistics()`, and the event comes again.

        Raises `InvalidArgument` for anything that is no event of this subscription, and the error that the subscription
        has ended with. Cancelling does not take an ack back, and a task that is cancelled can still ack.
        """

    async def nak(self, *events: PersistentEvent | UUID | Sequence[PersistentEvent], action: NakAction=..., message: str='') -> None:
        """Tell the server that these events were not handled, and what to do with them. Otherwise as `ack`.

        RETRY delivers them again at once, up to `max_retry_count` times, and then parks them. The message is stored
        with a parked event.
        """

class Batches(Generic[_T]):
    """An async iterator over whole lists, for bulk work. It costs one checkpoint per list and none per item."""

    def __aiter__(self) -> Batches[_T]:
        ...

    async def __anext__(self) -> Sequence[_T]:
        ...

class WithNotices(Generic[_E_Event]):
    """An async iterator over events and notices, in order."""

    def __aiter__(self) -> WithNotices[_E_Event]:
        ...

    async def __anext__(self) -> _E_Event | Notice:
        ...

class ChangeIterator:
    """The async iterator of `conn.changes()`. It starts with the present state and ends after `Closed`.

    Iterators are independent. One that is far behind misses the oldest changes. Cancelling loses none.
    """

    def __aiter__(self) -> ChangeIterator:
        ...

    async def __anext__(self) -> Change:
        ...

class Aggregates(Generic[_S, _E]):
    """Runs commands for streams of one kind, such as accounts. Make one for each kind, and share it among tasks.

    - `types`: the classes of the events
    - `initial`: returns the state of a stream without events. `copy.deepcopy` must be able to copy states
    - `evolve`: `evolve(state, event)` returns the state after an event. It may change the one that it gets
    - `cache_size`: keep the states of the streams that were used last, as long as these have at most this many events
      in all. A command for such a stream needs two short reads. An event takes about 150 bytes, besides the state, and
      each stream counts as seven more
    - `immutable`: with True, states are never copied. Then nobody may change one, not even `evolve`. Otherwise lists,
      dicts, sets and dataclasses are copied fastest
    - `metadata`: returns a dict or None for each command, such as the acting user. It runs in the context of the caller
    - `whole_history`: with False, a stream whose beginning is truncated, expired or soft-deleted gets the state of the
      events that are left, instead of raising `HistoryIncomplete`
    """

    def __init__(self, conn: Connection, types: EventTypes[_E], *, initial: Callable[[], _S], evolve: Callable[[_S, _E], _S], cache_size: int=0, whole_history: bool=True, immutable: bool=False, metadata: Callable[[], dict[str, Any] | None] | None=None) -> None:
        ...

    async def load(self, stream: str, *, as_of: int | datetime | None=None) -> tuple[_S, int]:
        """Return the state of a stream and the number of its last event, which is NO_STREAM for a new stream.

        It waits for earlier commands of this object for the stream, except in the function of a command and in tasks
        that such a function has started. It stores nothing. So, like any read, it may lag on a follower or during an
        election. Raises `HistoryIncomplete`, `StreamDeleted`, and the errors of `EventTypes.decode` and of a read.

        With `as_of`, it returns an earlier state, without the cache. That is the state after the event with this number
        (`EventNotFound` if there is none yet), or before the first event that the server wrote after this time.
        """

    async def decide(self, stream: str, function: Callable[[_S], Iterable[_E] | Awaitable[Iterable[_E]]], *, id: str | UUID | None=None, expected: int=ANY, metadata: object=None, cause: RecordedEvent | None=None, purpose: str | None=None) -> Decision[_S, _E]:
        """Call `function` with the state of a stream, and append the events that it returns to exactly that state.

        The function may be async. It refuses by raising an exception, which is raised here once the leader has
        confirmed the state. If others append meanwhile, it is called again, so it should have no side effects.

        - `id`: a command with the same id counts once in this stream, as long as its events can be read. A repeat
          returns these events without calling the function, and has `is_repeat`. A command that has stored none, such
          as a refused one, is decided again
        - `expected`: the number that your user saw, NO_STREAM or STREAM_EXISTS. If it does not match, this raises
          `WrongExpectedVersion`, unless the command is a repeat
        - `metadata`: a JSON value that each event gets. With a `cause`, or a function for metadata, it must be a dict,
          and its keys win over theirs
        - `cause`: the event that this command follows from. The new events get `$causationId` and `$correlationId`.
          Without an `id`, the command counts once for each `cause` and `purpose` in this stream
        - `purpose`: a name for this command among those of its cause. Like an `id`, it must never change

        Raises `TooManyConflicts` after twenty attempts, `OperationTimedOut` if the node lags behind the leader for
        `operation_timeout`, and the errors of `load`, `EventTypes.encode` and `Connection.append`. In the function of
        another command, it raises `RuntimeError` if the two would wait for each other. After `OutcomeUnknown`, and if
        you cancel it, the events may have been written or may still be: call it again with the same `id` or `cause`.
        """

    @overload
    async def decide_with(self, stream: str, others: Sequence[tuple[Aggregates[_S2, _E2], str]], function: Callable[[_S, _S2], tuple[Sequence[_E], Sequence[_E2]] | Awaitable[tuple[Sequence[_E], Sequence[_E2]]]], *, id: str | UUID | None=None, expected: int=ANY, metadata: object=None, cause: RecordedEvent | None=None, purpose: str | None=None) -> tuple[Decision[_S, _E], Decision[_S2, _E2]]:
        """Decide for a stream together with others, all or nothing, and return a result for each.

        `others` has pairs of an `Aggregates` of the same connection and a stream. `function` gets the state of each
        stream as an argument, and returns a list of events for each: `return [Withdrawn(30)], [Deposited(30)]`. They
        are stored only if no stream has changed, including those whose list is empty.

        The arguments, promises and errors are those of `decide`, and `expected` is for `stream`. The command is a
        repeat if any stream has its events. So in a loop over recipients with one `cause`, put the recipient into
        `purpose`. To confirm a refusal, it needs the right to write each stream.

        It needs gRPC and a server from 26.0.3, or raises `Unsupported` before the function runs. Names, types and
        metadata have the limits of `Connection.append_atomically`.
        """

    @overload
    async def decide_with(self, stream: str, others: Sequence[tuple[Aggregates[Any, Any], str]], function: Callable[Concatenate[_S, ...], Sequence[Sequence[Any]] | Awaitable[Sequence[Sequence[Any]]]], *, id: str | UUID | None=None, expected: int=ANY, metadata: object=None, cause: RecordedEvent | None=None, purpose: str | None=None) -> list[Decision[Any, Any]]:
        ...

class Listener:
    """Calls `handle` for each event of a stream, in order, and remembers in `checkpoints` how far it has come.

    `run` it as a task. It waits for a lost server or database, until it is cancelled. Each event is handled
    **at least once**: its checkpoint is stored after the handler has returned, so if the process dies between the two,
    the event is handled again. With a transactional store, such as `SqliteCheckpoints` and `PostgresCheckpoints`, it
    counts exactly once: the handler is `handle(event, db)`, and what it does with `db` is committed together with the
    checkpoint. `docs/guides/listeners.md`, `docs/guides/read-models.md` and `docs/operations/replicas.md` have
    examples. A service runs its listeners with `run_listeners`, which stops them gracefully.

    - `stream`: a stream, which may consist of links (`$ce-…`), or ALL, from which `filter` can choose
    - `handle`: a coroutine function, or `Handlers` with one for each event type. Returning STOP ends the listener
    - `checkpoints`, `name`: the store, and the name of the checkpoint in it, by default the stream's name
    - `standby`: if another listener has the name, in any process, wait and take over when it ends
    - `start`: where to start if no checkpoint is stored: START, an event number or position, or END, which is looked up
      once and stored
    - `batch`: give the handler lists of up to this many events, as they have arrived. `Handlers` still gets one event
      at a time, and those of a list share a transaction or a checkpoint
    - `on_error`: `Retry`, `DeadLetter`, `Skip`, `Park` or `Stop`. None ends `run` with the handler's exception, and the
      event counts as not handled
    - `concurrency`, `key`: handle this many events at a time. Events with the same key stay in order; without `key`
      there is no order. Other keys run at most `4 * concurrency` events ahead of a key with a backlog. While one call
      is slow or being retried, they go on for up to 10,000 events or 32 MiB. That many can come again after a crash
    - `partitions`: divide the events into this many partitions, up to 256, which run side by side and which all
      replicas share, with or without `standby`. It needs a store in PostgreSQL. `key` returns a string, bytes, an
      integer or a UUID, by default the event's stream. `concurrency` limits the transactions that a replica runs at a
      time, each on a connection of the store's pool; the default is 16
    - `key_version`: with `partitions`, a number or a name for `key`, by default 1. Change it whenever `key` would
      return something else for an event, or events are skipped or repeated
    - `checkpoint_events`, `checkpoint_seconds`: store the checkpoint after this many events, or this many seconds after
      the first event that is not stored. With neither, it is stored after each event. A transactional store refuses
      both, and `concurrency` without `partitions`
    - `caught_up`: a coroutine function that is called whenever all stored events have been handled
    - `paused`: start paused

    The other arguments are those of `Connection.subscribe`.
    """

    def __init__(self, conn: Connection, stream: str, handle: _Handler, *, checkpoints: Checkpoints, name: str | None=None, standby: bool=False, filter: Filter | None=None, start: StreamPlace | LogPlace=START, paused: bool=False, on_error: OnError=None, batch: int | None=None, concurrency: int=..., key: Callable[[Any], Hashable] | None=None, partitions: int | None=None, key_version: int | str | None=None, checkpoint_events: int=..., checkpoint_seconds: float=..., caught_up: Callable[[], Awaitable[object]] | None=None, on_ahead: Literal['wait', 'raise']='wait', resolve_links: bool | None=None, require_master: bool=False, page_size: int | None=None, credentials: Credentials | None=None) -> None:
        ...

    @property
    def name(self) -> str:
        """The name of its checkpoint."""

    @property
    def status(self) -> ListenerStatus:
        """Its state, its checkpoint, and how much is left. Any thread may ask for it."""

    async def run(self, *, task_status: _TaskStatus=...) -> None:
        """Handle events until it is cancelled, a handler returns STOP, or an error ends it.

        It calls `task_status.started()` with the first events or once it has caught up, or, if the listener
        starts paused or has to wait for another replica, when its checkpoint is loaded. Raises what the handler raised,
        not wrapped in a group (the first error, if concurrent handlers fail together); `InvalidArgument` if it returns
        nothing awaitable; `CheckpointError` for a checkpoint that cannot be used; and what iterating over a
        subscription raises. Being offline is not an error.

        However this ends, the store gets five seconds for the last checkpoint. Cancelling interrupts the handler, and
        the next run starts with the same event. It can run any number of times, but only once at a time.
        """

    async def pause(self) -> int | Position | None:
        """Handle nothing more until `resume`. Return the checkpoint of the last event that was handled, or None.

        It waits until the current handler has returned and its checkpoint is stored. So a handler cannot call it. If
        this call is cancelled, the listener pauses all the same. A paused listener keeps its name, so no other replica
        takes over.

        With `partitions`, all replicas pause for as long as this one runs and has its database, and the result is the
        checkpoint of the slowest partition.
        """

    def resume(self) -> None:
        """Continue after the last event that was handled, if it is paused."""

    async def patch(self, handle: _Handler, first: int | Position=0) -> int | Position | None:
        """Let another handler handle old events again, from `first` up to the current checkpoint.

        The listener waits meanwhile and then continues as before, whatever happens to the patch: its checkpoint stays
        the same. Returns the checkpoint up to which the events were handled again. What `handle` raises is raised here,
        and returning STOP ends the patch. With a transactional store it also gets a `db`, and each event is one
        transaction. With `partitions`, all replicas wait, and each partition's events come up to its own checkpoint.

        The listener must be running and not waiting, and only one patch can run at a time. Raises `SubscriptionDropped`
        if the listener ends, or loses its database, before the patch is done.
        """

    async def rebuild(self, clear: Callable[[Any], Awaitable[object]]) -> None:
        """Call `clear(db)` to empty the read model, and reset the checkpoint to `start`, in one transaction.

        It needs a transactional store, and works whether this listener runs, waits or was never started. The replica
        that works notices it within two seconds and handles all events again; use `reached` to wait for that. Raises
        what `clear` raises, which changes nothing, and `CheckpointError` if the database fails: it is not waited for.
        The transaction also removes the listener's dead letters. If this is cancelled, all or nothing is committed.
        """

    async def reached(self, written: WriteResult | int | Position) -> None:
        """Wait until this listener has handled what was written, for example before you query its read model.

        `written` is the result of an append or a command for its stream (for a listener to the log, for any stream), or
        a checkpoint. For a stream of links, whose events have numbers of their own, it must be a checkpoint. This also
        waits while the listener is paused or offline. A waiting replica, and a listener that was never started, go by
        the checkpoint that the working one has stored. After a `rebuild` by any replica, it waits until the events were
        handled again. Raises `SubscriptionDropped` if the listener ends before, or has ended.

        An event that the listener never gets counts as handled when no other one is left before it: because the filter
        leaves it out, because it was deleted, or because there is none at a position in the log, such as
        `Connection.head()` returns. The listener asks the server for that. With `DeadLetter`, an event also counts as
        handled while it is in the queue.

        It has no deadline, and logs a WARNING if the checkpoint stands still for a minute. In the listener's own
        handler it raises `RuntimeError` if it would have to wait for that handler.
        """

    async def dead_letters(self) -> list[DeadLetterEntry]:
        """Return the entries of the dead-letter queue, oldest first.

        Like `retry_dead_letters` and `discard_dead_letters`, it opens a connection to the store, and works whether this
        listener runs, waits or was never started, with or without the policy. They raise `CheckpointError` if the
        database fails. A handler cannot call them.
        """

    async def retry_dead_letters(self, entries: Iterable[DeadLetterEntry] | None=None) -> None:
        """Request a retry of the keys of these entries, or of all. Each key starts with its oldest entry.

        This returns when the request is stored. The replica that owns a key notices it within three seconds.
        """

    async def discard_dead_letters(self, entries: Iterable[DeadLetterEntry]) -> int:
        """Remove entries in one transaction, so that their events are never applied. Return how many were still there.

        It waits for the current transactions of their partitions. The later entries of their keys are then retried.
        """

class GroupListener:
    """Calls `handle` for each event that a group gives it, and acks the event when the handler has returned.

    `run` it as a task, in any number of processes. The group must exist. Each event is handled **at least once**, and
    not always in order. Each is acked or nacked alone, so a bad event harms no other.

    There are exceptions to "at least once". Some groups lose events at a restart, an election or an update, as
    `Connection.create_persistent` lists. And of events with the same id that are in flight together, the server can
    retry or park only the first; `Park("stream")` works for all.

    - `handle`: a coroutine function, or `Handlers`. Returning STOP ends the listener, and its event comes again
    - `concurrency`: handle this many events at a time
    - `in_flight`: the most events that it holds, by default twice `concurrency`. Each has to be done within the group's
      `message_timeout`, including its wait and its retries
    - `on_error`: `Retry`, `Skip`, `Park`, `Stop` or None, as for `Listener`, or a `NakAction`. `Park()` lets the group
      park the event. By default it does so after three retries. None naks the event with RETRY, and ends `run` with the
      handler's exception
    """

    def __init__(self, conn: Connection, stream: str, group: str, handle: Callable[[Any], Awaitable[object]], *, concurrency: int=1, in_flight: int | None=None, on_error: OnError | NakAction=..., credentials: Credentials | None=None) -> None:
        ...

    @property
    def name(self) -> str:
        """`STREAM::GROUP`, as in logs and metrics."""

    @property
    def status(self) -> ListenerStatus:
        """Its state and counts. Checkpoint and lag are None: they belong to the group, and `Admin.group` has them."""

    async def run(self, *, task_status: _TaskStatus=...) -> None:
        """Handle events until it is stopped or cancelled, a handler returns STOP, or an error ends it.

        It calls `task_status.started()` when the server has answered for the first time. If the group has
        `subscriber_max_count` consumers, the listener waits until one leaves. Being offline is not an error either.
        Raises `GroupNotFound`, `AccessDenied` and `StreamDeleted`, and the first exception that `on_error` lets pass,
        not wrapped in a group. The other handlers finish their events before that.

        Cancelling interrupts the handlers, and their events come again. It can run any number of times, but only once
        at a time.
        """

    def stop(self) -> None:
        """Take no more events. `run` returns when the handlers that are running have finished."""

class FanoutListener:
    """Calls `handle` for each event that is written to a stream, or to ALL, while it runs, and never for older ones.

    `run` it as a task. It continues after the connection was lost, and after the server's events came faster than it
    could handle them (`live_buffer_events`). In both cases events may be missing for good. Then a warning is logged,
    and `gap`, a coroutine function, is called before the next event. If `handle` returns STOP, it ends.

    `filter` chooses events of ALL, as for `Connection.subscribe_all`. With it there are no gaps: the listener reads the
    events that it has missed.
    """

    def __init__(self, conn: Connection, stream: str, handle: Callable[[Any], Awaitable[object]], *, filter: Filter | None=None, gap: Callable[[], Awaitable[object]] | None=None, resolve_links: bool | None=None, credentials: Credentials | None=None) -> None:
        ...

    @property
    def handled(self) -> int:
        """The number of events that were handled."""

    async def run(self, *, task_status: _TaskStatus=...) -> None:
        """Handle events until it is cancelled, the handler returns STOP, or an error ends it.

        It calls `task_status.started()` when the server has confirmed: events written after that are
        handled, except those in a gap. Raises what the handler raised, not wrapped in a group; what entering
        `Connection.subscribe_live` raises, the first time; and `StreamDeleted`. It can run any number of times, but
        only once at a time. Cancelling interrupts the handler.
        """

class RunningListeners:
    """The value of `run_listeners`. Any thread may read its properties."""

    @property
    def is_ready(self) -> bool:
        """True while the server is connected and all listeners run.

        Lag, dead letters and a lost database do not count: all replicas share them, and would leave service at once.
        """

    @property
    def status(self) -> dict[str, Any]:
        """JSON values for a health endpoint: `is_ready`, `is_connected`, and a list of the `listeners`.

        Each has `name`, `state`, `lag_seconds`, `is_stalled`, `stuck_on` (the `stream` and `number` of an event, or
        None), `last_error`, `dead_letters` and `partitions`. An error is only the name of its class, because its text
        may quote an event.
        """

    async def settle(self) -> None:
        """Wait until each `Listener` has handled all events, including those that the handlers have caused.

        It is meant for tests, because it ends only when nothing more is written. As for `Listener.reached`, dead
        letters count as handled. It does not wait for groups, nor for the server's projections to write their links.
        """

    async def wait(self) -> None:
        """Wait until all listeners have ended, which is usually never: the body of a program that only listens."""

class _Access:
    """The value of a transaction's block."""

class _SqlTransaction(_Access):
    """A handler's access to the database. It is open until the handler returns."""

    async def run(self, function: Callable[[Any, *_Ts], _T], *args: *_Ts) -> _T:
        """Call `function(connection, *args)` in a thread, with the driver's own connection, and return its result.

        The function runs inside the transaction. It must neither end it nor keep the connection.
        """

class SqliteTransaction(_SqlTransaction):
    """A handler's access to the database: `handle(event, db)`. It is open until the handler returns.

    Statements run one after another in a thread and raise the errors of `sqlite3`. Their changes are committed together
    with the checkpoint, or not at all. A handler cannot begin or end the transaction (`InvalidArgument`), but it can
    use savepoints. Cancelling a call waits for the statement that is running.
    """

    async def execute(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any]=...) -> int:
        """Run a statement. Return how many rows it changed, or -1 for a statement that changes no rows."""

    async def executemany(self, sql: str, rows: Iterable[Sequence[Any] | Mapping[str, Any]]) -> int:
        """Run a statement for each of these rows. Return how many rows it changed in total."""

    async def fetchall(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any]=...) -> list[tuple[Any, ...]]:
        """Run a query and return its rows. It sees what the transaction has changed so far."""

class PostgresTransaction(_SqlTransaction):
    """A handler's access to the database: `handle(event, db)`. It is open until the handler returns.

    Statements use psycopg's placeholders, `%s` and `%(name)s`, run one after another, and raise psycopg's errors.
    Their changes are committed together with the checkpoint, or not at all. A handler cannot begin or end the
    transaction (`InvalidArgument`). It can use savepoints, and needs one to continue after a statement has failed.
    Cancelling a call cancels the statement that is running.
    """

    async def execute(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any]=...) -> int:
        """Run a statement. Return how many rows it changed or found, or -1 if it does neither."""

    async def executemany(self, sql: str, rows: Iterable[Sequence[Any] | Mapping[str, Any]]) -> int:
        """Run a statement for each of these rows. Return how many rows it changed in total."""

    async def fetchall(self, sql: str, parameters: Sequence[Any] | Mapping[str, Any]=...) -> list[tuple[Any, ...]]:
        """Run a query and return its rows. It sees what the transaction has changed so far."""

def open_admin(settings: Settings | str, *, connect: Connect | None=None) -> Admin:
    """Return an `Admin` for `async with`, like `trio_extreme.open_admin`. It has a thread, as a connection has."""

def open_connection(settings: Settings | str, *, connect: Connect | None=None) -> Connection:
    """Return a connection for `async with`, which opens, reconnects and fails as `trio_extreme.open_connection` does.

    It lives in a thread that runs Trio and ends with the block. `connect` is called there. Handlers, decisions and your
    own stores run on the loop of the task that awaits `run` or `decide`, with a copy of its context variables.

    Calls begin in the order in which they were made. A cancelled call returns once Trio has cancelled it. Without a
    block, the first call opens it, and `close` ends it. After that, or after a block, it can be entered again.
    """

def run_listeners(*listeners: Listener | GroupListener | FanoutListener, grace: float=10.0) -> AbstractAsyncContextManager[RunningListeners]:
    """Run listeners during an `async with` block, and stop them gracefully, as `trio_extreme.run_listeners` does.

    Each listener has a task of its own. The first error of a listener cancels the task that has entered the block, and
    is raised from the block.
    """
