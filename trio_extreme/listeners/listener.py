"""Listeners call a handler for each event, and keep a checkpoint from which the next process continues."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Hashable, Sequence
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import Any, Literal

import trio

from trio_extreme.client.connection import Connection
from trio_extreme.errors import (
    ConnectionLost,
    DropReason,
    InvalidArgument,
    NotReady,
    OperationTimedOut,
    StreamNotFound,
    SubscriptionDropped,
    refuse,
)
from trio_extreme.listeners.checkpoints import BEFORE_FIRST, Checkpoints, check_name, to_text
from trio_extreme.listeners.delivery import RETRY_DELAY, Brake, HandlerRunner, check_event_count, make_delivery
from trio_extreme.listeners.handlers import STOP, Handler, Handlers, OnError, check_handler, check_parameters
from trio_extreme.listeners.progress import ListenerState, ListenerStatus, Progress, Rate
from trio_extreme.listeners.sqlite_checkpoints import SqliteCheckpoints, SqliteTransaction
from trio_extreme.model.events import Event
from trio_extreme.model.filters import Filter
from trio_extreme.model.notices import CaughtUp, Checkpoint, FellBehind, Notice, Reconnected, StreamMissing
from trio_extreme.model.values import ALL, END, START, Credentials, LogPlace, Position, StreamPlace, WriteResult
from trio_extreme.reading.catch_up import CatchUpSubscription

logger = logging.getLogger("trio_extreme.listeners")

_CLEANUP_TIME = 0.8
"""Seconds for storing the last checkpoint when a listener ends."""

_OFFLINE = (ConnectionLost, NotReady, OperationTimedOut)

_LOG_START = Position(0, 0, inclusive=True)

_SEARCH_DELAY = 0.25
"""Seconds after which `reached` asks the server whether any event is left to wait for."""


class Listener:
    """Calls `handle` for each event of a stream, in order, and remembers in `checkpoints` how far it has come.

    `run` it as a task. It continues after reconnects, for as long as its nursery lasts. Each event is handled **at
    least once**: its checkpoint is stored after the handler has returned, so if the process dies between the two, the
    event is handled again. With `SqliteCheckpoints` it counts exactly once: the handler is `handle(event, db)`, and
    what it does with `db` is committed together with the checkpoint. `docs/listeners.md` has examples.

    - `stream`: a stream, which may consist of links (`$ce-…`), or ALL, from which `filter` can choose
    - `handle`: a coroutine function, or `Handlers` with one for each event type. Returning STOP ends the listener
    - `checkpoints`, `name`: the store, and the name of the checkpoint in it, by default the stream's name
    - `start`: where to start if no checkpoint is stored: START, an event number or position, or END, which is looked up
      once and stored
    - `batch`: give the handler lists of up to this many events
    - `on_error`: `Retry`, `Skip`, `Park` or `Stop`. None ends `run` with the handler's exception, and the event counts
      as not handled
    - `concurrency`, `key`: handle this many events at a time. Events with the same key stay in order; without `key`
      there is no order
    - `checkpoint_events`, `checkpoint_seconds`: store the checkpoint after this many events, or this many seconds after
      the first event that is not stored
    - `caught_up`: a coroutine function that is called whenever all stored events have been handled
    - `paused`: start paused

    The other arguments are those of `Connection.subscribe`. Two listeners cannot use the same name in the same store at
    the same time.
    """

    def __init__(
        self,
        conn: Connection,
        stream: str,
        handle: Handler,
        *,
        checkpoints: Checkpoints,
        name: str | None = None,
        filter: Filter | None = None,
        start: StreamPlace | LogPlace = START,
        paused: bool = False,
        on_error: OnError = None,
        batch: int | None = None,
        concurrency: int = 1,
        key: Callable[[Any], Hashable] | None = None,
        checkpoint_events: int = 1,
        checkpoint_seconds: float = inf,
        caught_up: Callable[[], Awaitable[object]] | None = None,
        on_ahead: Literal["wait", "raise"] = "wait",
        resolve_links: bool | None = None,
        require_master: bool = False,
        page_size: int | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        self._conn = conn
        self._stream = stream
        self._checkpoints = checkpoints
        self._filter = filter
        self._start = start
        self._paused = paused
        self._caught_up = caught_up
        self._credentials = credentials
        self._options: dict[str, Any] = {
            "on_ahead": on_ahead,
            "resolve_links": stream != ALL if resolve_links is None else resolve_links,
            "require_master": require_master,
            "page_size": page_size,
            "credentials": credentials,
        }
        # Raise errors about these arguments here, not in `run`.
        self._subscribe(start=start)
        if not hasattr(checkpoints, "hold"):
            refuse("checkpoints", "a store, such as FileCheckpoints('checkpoints.json')", checkpoints)
        self._name = check_name(stream if name is None else name)
        check_event_count("checkpoint_events", checkpoint_events)
        if not checkpoint_seconds > 0:
            refuse("checkpoint_seconds", "more than 0", checkpoint_seconds)
        if not isinstance(on_error, OnError):
            refuse("on_error", "Retry(…), Skip(), Park(…), Stop() or None", on_error)
        check_handler(handle)
        if caught_up is not None:
            check_handler(caught_up, "caught_up")
        if batch is not None and isinstance(handle, Handlers):
            msg = "batch= gives the handler lists, and Handlers takes single events: pass a coroutine function"
            raise InvalidArgument(msg)
        call: Any = handle
        if isinstance(checkpoints, SqliteCheckpoints):
            if (concurrency, checkpoint_events, checkpoint_seconds) != (1, 1, inf):
                raise InvalidArgument(
                    "SqliteCheckpoints commits each event with its checkpoint, in order: leave out concurrency=, "
                    "checkpoint_events= and checkpoint_seconds=; batch= is faster"
                )
            check_parameters(handle, "event", "db")
            call = partial(self._transact, handle, store=True)
        else:
            check_parameters(handle, "event")
        self._progress = Progress(checkpoints, self._name, stream, checkpoint_events, checkpoint_seconds)
        self._brake = Brake()
        append = partial(conn.append, credentials=credentials)
        self._runner = HandlerRunner(call, on_error, self._brake, self._progress, append)
        self._delivery = make_delivery(self._runner, batch, concurrency, key)
        self._state = ListenerState.STOPPED
        self._events: CatchUpSubscription[Any] | None = None
        self._last_received: Event | None = None
        # The number of events that were received, as `handled` counts.
        self._received = 0
        self._rate = Rate()
        self._task: trio.lowlevel.Task | None = None
        self._task_status: trio.TaskStatus[None] | None = None
        # Set while nothing is being handled and the checkpoint is stored.
        self._idle = trio.Event()
        self._idle.set()
        # Set when a pause or a patch may be over.
        self._changed = trio.Event()
        self._patch: trio.CancelScope | None = None
        self._patch_done = trio.Event()

    def __repr__(self) -> str:
        return f"<Listener {self._name!r}: {self._state.value}, at {self._progress.last_handled}>"

    @property
    def name(self) -> str:
        """The name of its checkpoint."""
        return self._name

    @property
    def status(self) -> ListenerStatus:
        """Its state, its checkpoint, and how much is left."""
        checkpoint, last = self._progress.last_handled, self._last_received
        waiting = None if self._events is None else self._events.statistics().lag
        end: int | Position | None = None
        lag = age = None
        if last is not None and self._stream != ALL:
            end = number = last.checkpoint + (waiting or 0)
            lag = max(0, number - (checkpoint if isinstance(checkpoint, int) else BEFORE_FIRST))
        elif self._state is ListenerState.LIVE and waiting is not None:
            # Positions do not count events, so the lag is known only when all of them have been pushed.
            lag = waiting + self._received - self._progress.handled
            end = checkpoint if not lag else None
        if self._state is ListenerState.LIVE and not lag:
            age = 0.0
        elif last is not None:
            age = max(0.0, (datetime.now(UTC) - last.created).total_seconds())
        handled = self._progress.handled
        rate = self._rate.per_second(handled)
        return ListenerStatus(self._state, checkpoint, end, lag, age, self._runner.last_error, handled, rate)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Handle events until it is cancelled, a handler returns STOP, or an error ends it.

        `await nursery.start(listener.run)` returns when the server has answered for the first time, or, if the listener
        starts paused, when its checkpoint is loaded. Raises what the handler raised, not wrapped in a group;
        `CheckpointError` for a checkpoint that cannot be used; and what iterating over a subscription raises. Being
        offline is not an error.

        The last checkpoint is stored however this ends. Cancelling interrupts the handler, and the next run starts with
        the same event. It can run any number of times, but only once at a time.
        """
        if self._task is not None:
            raise trio.BusyResourceError(f"listener {self._name!r} runs already; run it once at a time")
        self._task = trio.lowlevel.current_task()
        self._task_status = task_status
        self._brake.stopped = self._progress.ended = False
        self._idle = trio.Event()
        try:
            async with self._checkpoints.hold(self._name):
                await self._find_start()
                await self._run_until_stopped()
        finally:
            self._task = None
            self._state = ListenerState.STOPPED
            self._progress.end()
            self._idle.set()

    async def pause(self) -> int | Position | None:
        """Handle nothing more until `resume`. Return the checkpoint of the last event that was handled, or None.

        It waits until the current handler has returned and its checkpoint is stored. So a handler cannot call it. If
        this call is cancelled, the listener pauses all the same.
        """
        self._refuse_handler("pause()")
        self._paused = True
        self._brake.pull()
        await self._idle.wait()
        return self._progress.last_handled

    def resume(self) -> None:
        """Continue after the last event that was handled, if it is paused."""
        self._paused = False
        self._changed.set()

    async def patch(self, handle: Handler, first: int | Position = 0) -> int | Position | None:
        """Let another handler handle old events again, from `first` up to the current checkpoint.

        The listener waits meanwhile and then continues as before, whatever happens to the patch: its checkpoint stays
        the same. Returns the checkpoint up to which the events were handled again. What `handle` raises is raised here,
        and returning STOP ends the patch. With `SqliteCheckpoints` it also gets a `db`, and each event is one
        transaction.

        The listener must be running, and only one patch can run at a time. Raises `SubscriptionDropped` if the listener
        ends before the patch does.
        """
        self._refuse_handler("patch()")
        check_handler(handle)
        if self._task is None or self._patch is not None:
            why = "does not run; start it first" if self._task is None else "is being patched; one at a time"
            raise trio.BusyResourceError(f"listener {self._name!r} {why}")
        self._patch = scope = trio.CancelScope()
        self._patch_done = trio.Event()
        self._brake.pull()
        try:
            with scope:
                await self._idle.wait()
                if self._task is not None and self._progress.last_handled is not None:
                    await self._replay(handle, first, self._progress.last_handled)
        finally:
            self._patch = None
            self._patch_done.set()
            self._changed.set()
        if scope.cancelled_caught or self._task is None:
            raise SubscriptionDropped(f"listener {self._name!r} ended before its patch was done", DropReason.LEFT)
        return self._progress.last_handled

    async def reached(self, written: WriteResult | int | Position) -> None:
        """Wait until this listener has handled what was written, for example before you query its read model.

        `written` is what an append to its stream returned (for a listener to the log, to any stream), or a checkpoint.
        For a stream of links, whose events have numbers of their own, it must be a checkpoint. This also waits while
        the listener is paused, or was not started yet. Raises `SubscriptionDropped` if it ends before, or has ended.

        An event that the listener never gets counts as handled when no other one is left before it: because the filter
        leaves it out, because it was deleted, or because there is none at a position in the log, such as
        `Connection.head()` returns. The listener asks the server for that.
        """
        checkpoint = await self._checkpoint_of(written)
        waiting = True
        while waiting:
            with trio.move_on_after(_SEARCH_DELAY) as scope:
                await self._progress.reached(checkpoint)
            waiting = scope.cancelled_caught and not await self._none_left(checkpoint)

    async def _none_left(self, checkpoint: int | Position) -> bool:
        """Return whether the server has no event for this listener between its own checkpoint and this one."""
        if self._state is not ListenerState.LIVE:
            return False  # noqa: ASYNC910 - the caller has just waited
        handled = self._progress.checkpoint
        try:
            if isinstance(checkpoint, Position):
                assert handled is None or isinstance(handled, Position)
                return await self._none_left_in_log(handled or _LOG_START, checkpoint)
            assert handled is None or isinstance(handled, int)
            return await self._none_left_in_stream(BEFORE_FIRST if handled is None else handled, checkpoint)
        except _OFFLINE:
            return False  # noqa: ASYNC910 - the failed call was a checkpoint

    async def _none_left_in_stream(self, handled: int, number: int) -> bool:
        reader = self._conn.read_stream(
            self._stream, start=handled + 1, count=1, resolve_links=False, credentials=self._credentials
        )
        try:
            numbers = [event.number async for event in reader]
        except StreamNotFound as error:
            # It was deleted, or this is a replica that does not have it yet.
            return error.last_number is not None and error.last_number >= number  # noqa: ASYNC910 - the failed call was a checkpoint
        return reader.last_number >= number and (not numbers or numbers[0] > number)

    async def _none_left_in_log(self, handled: Position, position: Position) -> bool:
        if position.inclusive:
            exists = await self._conn.head(credentials=self._credentials) >= position
        else:
            before = Position(position.commit, position.prepare, inclusive=True)
            exists = await self._next_position(before, None) is not None
        # A replica that has the position has everything before it too.
        event = await self._next_position(handled, self._filter) if exists else None
        return exists and (event is None or event > position)

    async def _next_position(self, after: Position, filter: Filter | None) -> Position | None:
        """Return the position of the first event after this one, or None if there is none yet."""
        async for event in self._conn.read_all(start=after, filter=filter, credentials=self._credentials):
            if event.position > after:
                return event.position
        return None

    async def _find_start(self) -> None:
        """Load the checkpoint, or set the one that `start` asks for."""
        await self._progress.load()
        if self._progress.checkpoint is not None:
            return
        if self._start is END:
            # Stored at once: the next process would find another end.
            self._progress.advance(await self._find_end(), 0)
            await self._progress.store()
        elif isinstance(self._start, Position):
            self._progress.start_after(Position(self._start.commit, self._start.prepare, inclusive=True))
        elif isinstance(self._start, int):
            self._progress.start_after(self._start - 1)

    async def _find_end(self) -> int | Position:
        while True:
            try:
                if self._stream == ALL:
                    return await self._conn.head(credentials=self._credentials)
                last = await self._conn.last_number(self._stream, credentials=self._credentials)
            except _OFFLINE:
                await trio.sleep(RETRY_DELAY)
            else:
                return BEFORE_FIRST if last is None else last

    async def _run_until_stopped(self) -> None:
        """Handle events, and wait in between while the listener is paused or patched."""
        try:
            while not self._brake.stopped:
                await self._progress.store()
                self._idle.set()
                while self._paused or self._patch is not None:
                    self._state = ListenerState.PATCHING if self._patch is not None else ListenerState.PAUSED
                    self._report_started()
                    self._changed = trio.Event()
                    await self._changed.wait()
                self._idle = trio.Event()
                self._brake.pulled = False
                await self._follow()
            await self._progress.store()
        finally:
            with trio.move_on_after(_CLEANUP_TIME, shield=True):  # noqa: ASYNC912 - storing is a cancel point
                try:
                    await self._progress.store()
                except Exception:
                    # Raising would hide the exception that ends the listener.
                    logger.exception("listener %r could not store its last checkpoint", self._name)
            self._task = None
            self._idle.set()
            if self._patch is not None:
                # It may use a transaction of the store, which is closed next.
                self._patch.cancel()
                with trio.CancelScope(shield=True):
                    await self._patch_done.wait()

    async def _follow(self) -> None:
        """Handle events until the brake is pulled."""
        self._state = ListenerState.CATCHING_UP
        self._received = self._progress.handled
        async with self._delivery.opened(), self._subscribe(after=self._progress.checkpoint) as events:
            self._events = events
            try:
                while not self._brake.pulled:
                    items: Sequence[Any] = ()
                    with self._brake.waiting(self._progress.deadline) as self._progress.waiting:
                        items = await events.next_list_with_notices()
                    if items:
                        self._report_started()
                        await self._receive(items)
                    elif not self._brake.pulled:
                        # The checkpoint's deadline has passed.
                        await self._progress.store()
                await self._delivery.finish()
            finally:
                self._events = None

    def _report_started(self) -> None:
        if self._task_status is not None:
            self._task_status.started()
            self._task_status = None

    async def _receive(self, items: Sequence[Any]) -> None:
        """Deliver some events, or act on a notice."""
        notice = items[0]
        if not isinstance(notice, Notice):
            self._last_received = items[-1]
            self._received += len(items)
            await self._delivery.deliver(items)
            self._rate.sample(self._progress.handled)
            return
        if isinstance(notice, Checkpoint):
            await self._delivery.skip_to(notice.position)
        elif isinstance(notice, FellBehind | Reconnected):
            self._state = ListenerState.CATCHING_UP
        elif isinstance(notice, CaughtUp):
            await self._delivery.finish()
            self._state = ListenerState.LIVE
            if self._caught_up is not None and not self._brake.pulled:
                await self._caught_up()
        await trio.lowlevel.checkpoint_if_cancelled()

    def _subscribe(self, *, after: Any = None, start: Any = START) -> CatchUpSubscription[Any]:
        if after == BEFORE_FIRST:
            after = None
        # The connection checks that a stream gets event numbers, and the log positions.
        if self._stream == ALL:
            return self._conn.subscribe_all(after=after, start=start, filter=self._filter, **self._options)
        if self._filter is not None:
            msg = f"filter= chooses events of the log, and {self._stream!r} is a stream: pass ALL as the stream"
            raise InvalidArgument(msg)
        return self._conn.subscribe(self._stream, after=after, start=start, **self._options)

    async def _replay(self, handle: Any, first: int | Position, last: int | Position) -> None:
        """Handle these events again, as far as they still exist."""
        if isinstance(self._checkpoints, SqliteCheckpoints):
            handle = partial(self._transact, handle, store=False)
        async with self._subscribe(start=START if first == 0 else first) as events:
            async for item in events.with_notices():
                if isinstance(item, CaughtUp | StreamMissing):
                    break
                if isinstance(item, Notice):
                    continue
                if item.checkpoint > last or await handle(item) is STOP or item.checkpoint == last:
                    break

    async def _transact(self, handle: Any, given: Any, *, store: bool) -> object:
        """Call a handler in a transaction. With `store`, the checkpoint is committed in it too."""
        assert isinstance(self._checkpoints, SqliteCheckpoints)
        outcome: object = None

        async def work(db: SqliteTransaction) -> bool:
            nonlocal outcome
            outcome = await handle(given, db)
            return outcome is not STOP  # noqa: ASYNC910 - storing is a checkpoint

        checkpoint = (given[-1] if isinstance(given, list) else given).checkpoint
        text = to_text(checkpoint, self._stream) if store else None
        if await self._checkpoints.transact(self._name, text, work) and store:
            self._progress.stored = checkpoint
        return outcome

    def _refuse_handler(self, call: str) -> None:
        task = trio.lowlevel.current_task()
        if task is self._task or task.parent_nursery is self._delivery.workers:
            raise RuntimeError(
                f"{call} waits until the handler has returned, so the handler cannot call it; return STOP, or call it "
                "from another task"
            )

    async def _checkpoint_of(self, written: WriteResult | int | Position) -> int | Position:
        await trio.lowlevel.checkpoint()
        checkpoint = written
        if isinstance(written, WriteResult):
            if self._stream != ALL:
                if self._stream.startswith(("$ce-", "$et-", "$bc-")):
                    raise InvalidArgument(
                        f"written: {self._stream!r} consists of links with numbers of their own: pass the checkpoint "
                        "of a link, not the result of an append"
                    )
                return written.last
            if written.position is None:
                # An append that was repeated has no position, but it lies before the end of the master's log.
                return await self._conn.head(require_master=True, credentials=self._credentials)
            checkpoint = written.position
        if isinstance(checkpoint, Position) != (self._stream == ALL) or not isinstance(checkpoint, int | Position):
            refuse("written", f"a WriteResult or a checkpoint of {self._stream!r}", written)
        return checkpoint
