"""Listeners call a handler for each event, and keep a checkpoint from which the next process continues."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from math import inf
from typing import Any, Literal

import trio

from trio_extreme.checkpoints.base import Checkpoints, check_name
from trio_extreme.checkpoints.transactional import TransactionalCheckpoints
from trio_extreme.client.connection import Connection
from trio_extreme.client.validation import check_connection
from trio_extreme.errors import DropReason, InvalidArgument, SubscriptionDropped, refuse
from trio_extreme.listeners.calling import call_handler
from trio_extreme.listeners.concurrency import make_delivery
from trio_extreme.listeners.control import Control
from trio_extreme.listeners.delivery import (
    BatchDelivery,
    Brake,
    Delivery,
    HandlerRunner,
    SharedCheckpointDelivery,
    SharedTransactionDelivery,
    check_event_count,
)
from trio_extreme.listeners.follower import Follower
from trio_extreme.listeners.handlers import Handler, Handlers, InTurn, check_handler, check_parameters
from trio_extreme.listeners.on_error import OnError, Park, Retry
from trio_extreme.listeners.parking import without_own_links
from trio_extreme.listeners.partitions.layouts import MAX_PARTITIONS
from trio_extreme.listeners.partitions.options import CONNECTIONS, Options, check_key, check_store
from trio_extreme.listeners.partitions.whole import PartitionedListener
from trio_extreme.listeners.progress import Progress
from trio_extreme.listeners.reaching import is_reached, wait_until_reached
from trio_extreme.listeners.source import Source
from trio_extreme.listeners.status import ListenerState, ListenerStatus
from trio_extreme.listeners.transactions import TransactionalProgress
from trio_extreme.model.events import Event, NewEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import (
    ALL,
    END,
    START,
    Credentials,
    LogPlace,
    Position,
    StreamPlace,
    WriteResult,
    check_integer,
)
from trio_extreme.net.runs import check_run, on_behalf_of

_NEED_SERVER = (ListenerState.CATCHING_UP, ListenerState.LIVE, ListenerState.WAITING)


class _Default(int):
    """A default value that can be told from the same number given by the caller."""


_ONE = _Default(1)


class Listener:
    """Calls `handle` for each event of a stream, in order, and remembers in `checkpoints` how far it has come.

    `run` it as a task. It waits for a lost server or database, for as long as its nursery lasts. Each event is handled
    **at least once**: its checkpoint is stored after the handler has returned, so if the process dies between the two,
    the event is handled again. With a transactional store, such as `SqliteCheckpoints` and `PostgresCheckpoints`, it
    counts exactly once: the handler is `handle(event, db)`, and what it does with `db` is committed together with the
    checkpoint. `docs/listeners.md`, `docs/stores.md` and `docs/replicas.md` have examples.

    - `stream`: a stream, which may consist of links (`$ce-…`), or ALL, from which `filter` can choose
    - `handle`: a coroutine function, or `Handlers` with one for each event type. Returning STOP ends the listener
    - `checkpoints`, `name`: the store, and the name of the checkpoint in it, by default the stream's name
    - `standby`: if another listener has the name, in any process, wait and take over when it ends
    - `start`: where to start if no checkpoint is stored: START, an event number or position, or END, which is looked up
      once and stored
    - `batch`: give the handler lists of up to this many events, as they have arrived. `Handlers` still gets one event
      at a time, and those of a list share a transaction or a checkpoint
    - `on_error`: `Retry`, `Skip`, `Park` or `Stop`. None ends `run` with the handler's exception, and the event counts
      as not handled
    - `concurrency`, `key`: handle this many events at a time. Events with the same key stay in order; without `key`
      there is no order. Other keys run at most `4 * concurrency` events ahead of a key with a backlog. While one call
      is slow or being retried, they go on for up to 10,000 events or 32 MiB. That many can come again after a crash
    - `partitions`: divide the events into this many partitions, up to 256, which run side by side and which all
      replicas share, with or without `standby`. It needs a store in PostgreSQL. `key` returns a string, bytes, an
      integer or a UUID, by default the event's stream. `concurrency` limits the transactions that a replica runs at a
      time, each on a connection of its own; the default is 16
    - `key_version`: with `partitions`, a number or a name for `key`, by default 1. Change it whenever `key` would
      return something else for an event, or events are skipped or repeated
    - `checkpoint_events`, `checkpoint_seconds`: store the checkpoint after this many events, or this many seconds after
      the first event that is not stored. With neither, it is stored after each event. A transactional store refuses
      both, and `concurrency` without `partitions`
    - `caught_up`: a coroutine function that is called whenever all stored events have been handled
    - `paused`: start paused

    The other arguments are those of `Connection.subscribe`.
    """

    _partitioned: PartitionedListener | None = None

    def __init__(
        self,
        conn: Connection,
        stream: str,
        handle: Handler,
        *,
        checkpoints: Checkpoints,
        name: str | None = None,
        standby: bool = False,
        filter: Filter | None = None,
        start: StreamPlace | LogPlace = START,
        paused: bool = False,
        on_error: OnError = None,
        batch: int | None = None,
        concurrency: int = _ONE,
        key: Callable[[Any], Hashable] | None = None,
        partitions: int | None = None,
        key_version: int | str | None = None,
        checkpoint_events: int = _ONE,
        checkpoint_seconds: float = inf,
        caught_up: Callable[[], Awaitable[object]] | None = None,
        on_ahead: Literal["wait", "raise"] = "wait",
        resolve_links: bool | None = None,
        require_master: bool = False,
        page_size: int | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        check_connection(conn, "Listener")
        self._source = Source(
            conn,
            stream,
            filter=filter,
            start=start,
            on_ahead=on_ahead,
            resolve_links=resolve_links,
            require_master=require_master,
            page_size=page_size,
            credentials=credentials,
        )
        if not hasattr(checkpoints, "stand_by" if standby else "hold"):
            refuse("checkpoints", "a store, such as FileCheckpoints('checkpoints.json')", checkpoints)
        self._name = check_name(stream if name is None else name)
        check_event_count("checkpoint_events", checkpoint_events)
        if not checkpoint_seconds > 0:
            refuse("checkpoint_seconds", "more than 0", checkpoint_seconds)
        parks = isinstance(_check_last_resort(on_error), Park)
        check_handler(handle)
        if caught_up is not None:
            check_handler(caught_up, "caught_up")
        call: Any = without_own_links(handle, self._name) if stream == ALL and parks else handle
        shares = batch is not None and isinstance(handle, Handlers)
        append = partial(conn.append, credentials=credentials)
        self._control = Control(self._name, paused=paused)
        self._task: trio.lowlevel.Task | None = None
        self._owner: trio.lowlevel.TrioToken | None = None
        in_transactions = partial(_deliver_in_transactions, call, on_error, append, batch, shares=shares)
        if partitions is not None:
            if (checkpoint_events, checkpoint_seconds, caught_up) != (1, inf, None):
                raise InvalidArgument(
                    "with partitions=, leave out checkpoint_events= and checkpoint_seconds=, because each event is "
                    "committed with its checkpoint, and caught_up=: reached() waits for all partitions"
                )
            options = Options(
                name=self._name,
                source=self._source,
                store=check_store(checkpoints),
                partitions=check_integer("partitions", partitions, 1, MAX_PARTITIONS),
                key=key,
                key_version=check_key(key, key_version),
                connections=CONNECTIONS if concurrency is _ONE else check_event_count("concurrency", concurrency),
                batch=None if batch is None else check_event_count("batch", batch),
                make_delivery=in_transactions,
            )
            check_parameters(handle, "event", "db")
            self._partitioned = PartitionedListener(options, self._control)
            return
        if key_version is not None:
            raise InvalidArgument(f"key_version={key_version!r} needs partitions=")
        self._progress: Progress
        if isinstance(checkpoints, TransactionalCheckpoints):
            if (concurrency, checkpoint_events, checkpoint_seconds) != (1, 1, inf):
                raise InvalidArgument(
                    f"{type(checkpoints).__name__} commits each event with its checkpoint, in order: leave out "
                    "concurrency=, checkpoint_events= and checkpoint_seconds=; batch= is faster"
                )
            check_parameters(handle, "event", "db")
            self._progress = TransactionalProgress(checkpoints, self._name, stream, filter)
            self._runner, self._delivery = in_transactions(self._progress, self._control.brake, key=key)
        else:
            check_parameters(handle, "event")
            events = inf if checkpoint_events is _ONE and checkpoint_seconds < inf else checkpoint_events
            self._progress = Progress(checkpoints, self._name, stream, events, checkpoint_seconds, filter=filter)
            self._runner = HandlerRunner(call, on_error, self._control.brake, self._progress, append)
            batches = SharedCheckpointDelivery if shares else BatchDelivery
            self._delivery = make_delivery(self._runner, batch, concurrency, key, batches)
        self._follower = Follower(
            self._source, checkpoints, self._progress, self._runner, self._delivery, self._control, standby, caught_up
        )

    def __repr__(self) -> str:
        if self._partitioned is not None:
            status = self._partitioned.status
            return f"<Listener {self._name!r}: {status.state.value}, at {status.place}>"
        return f"<Listener {self._name!r}: {self._state.value}, at {self._progress.last_handled}>"

    @property
    def name(self) -> str:
        """The name of its checkpoint."""
        return self._name

    @property
    def status(self) -> ListenerStatus:
        """Its state, its checkpoint, and how much is left. Any thread may ask for it."""
        if self._partitioned is not None:
            return self._partitioned.status
        follower, handled = self._follower, self._progress.handled
        end, lag_events, lag_seconds = follower.lag.measure(is_live=follower.has_all_stored)
        return ListenerStatus(
            state=self._state,
            place=self._progress.last_handled,
            end=end,
            lag_events=lag_events,
            lag_seconds=lag_seconds,
            last_error=self._runner.last_error,
            handled=handled,
            per_second=follower.rate.per_second(handled),
            errors=self._runner.errors,
            stalled_since=self._progress.waits.stalled_since,
        )

    @property
    def _state(self) -> ListenerState:
        state = self._follower.state
        return ListenerState.OFFLINE if state in _NEED_SERVER and not self._source.conn.is_connected else state

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Handle events until it is cancelled, a handler returns STOP, or an error ends it.

        `await nursery.start(listener.run)` returns with the first events or once it has caught up, or, if the listener
        starts paused or has to wait for another replica, when its checkpoint is loaded. Raises what the handler raised,
        not wrapped in a group (the first error, if concurrent handlers fail together); `InvalidArgument` if it returns
        nothing awaitable; `CheckpointError` for a checkpoint that cannot be used; and what iterating over a
        subscription raises. Being offline is not an error.

        However this ends, the store gets five seconds for the last checkpoint. Cancelling interrupts the handler, and
        the next run starts with the same event. It can run any number of times, but only once at a time.
        """
        if self._task is not None:
            raise trio.BusyResourceError(f"listener {self._name!r} runs already; run it once at a time")
        self._task, self._owner = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token()
        try:
            await (self._partitioned or self._follower).run(task_status)
        finally:
            self._task = self._owner = None

    async def pause(self) -> int | Position | None:
        """Handle nothing more until `resume`. Return the checkpoint of the last event that was handled, or None.

        It waits until the current handler has returned and its checkpoint is stored. So a handler cannot call it. If
        this call is cancelled, the listener pauses all the same. A paused listener keeps its name, so no other replica
        takes over.

        With `partitions`, all replicas pause for as long as this one runs and has its database, and the result is the
        checkpoint of the slowest partition.
        """
        self._refuse_handler("pause()")
        if self._partitioned is not None:
            return await self._partitioned.pause()
        self._control.pause()
        await self._control.until_idle()
        return self._progress.last_handled

    def resume(self) -> None:
        """Continue after the last event that was handled, if it is paused."""
        (self._partitioned or self._control).resume()

    async def patch(self, handle: Handler, first: int | Position = 0) -> int | Position | None:
        """Let another handler handle old events again, from `first` up to the current checkpoint.

        The listener waits meanwhile and then continues as before, whatever happens to the patch: its checkpoint stays
        the same. Returns the checkpoint up to which the events were handled again. What `handle` raises is raised here,
        and returning STOP ends the patch. With a transactional store it also gets a `db`, and each event is one
        transaction. With `partitions`, all replicas wait, and each partition's events come up to its own checkpoint.

        The listener must be running and not waiting, and only one patch can run at a time. Raises `SubscriptionDropped`
        if the listener ends, or loses its database, before the patch is done.
        """
        self._refuse_handler("patch()")
        check_handler(handle)
        if self._task is None:
            raise trio.BusyResourceError(f"listener {self._name!r} does not run; start it first")
        if self._partitioned is not None:
            return await self._partitioned.patch(handle, first)
        if self._follower.state is ListenerState.WAITING:
            raise trio.BusyResourceError(f"listener {self._name!r} is waiting; patch the replica that works")
        progress, control = self._progress, self._control
        call = progress.handle_again if isinstance(progress, TransactionalProgress) else call_handler
        awaited = "the server to send the first events of its patch"

        async def handle_again(event: Event) -> object:
            nonlocal awaited
            awaited = f"the handler of its patch, at {event!r}"
            outcome = await call(handle, event)
            awaited = f"the server to send the events of its patch after {event!r}"
            return outcome

        with control.patching():
            await control.until_idle()
            if control.is_working:
                if progress.last_handled is not None:
                    with progress.waits.probing(lambda: awaited):
                        await self._source.replay(handle_again, first, progress.last_handled)
                return progress.last_handled
        # If one scope has cancelled both the listener and this task, that is no error.
        await trio.lowlevel.checkpoint_if_cancelled()
        raise SubscriptionDropped(f"listener {self._name!r} ended before its patch was done", DropReason.LEFT)

    async def rebuild(self, clear: Callable[[Any], Awaitable[object]]) -> None:
        """Call `clear(db)` to empty the read model, and reset the checkpoint to `start`, in one transaction.

        It needs a transactional store, and works whether this listener runs, waits or was never started. The replica
        that works notices it within two seconds and handles all events again; use `reached` to wait for that. Raises
        what `clear` raises, which changes nothing, and `CheckpointError` if the database fails: it is not waited for.
        If this is cancelled, both changes or neither are committed.
        """
        self._refuse_handler("rebuild()")
        check_handler(clear, "clear")
        if self._partitioned is None and not isinstance(self._progress, TransactionalProgress):
            remedy = "with any other, stop the listener, clear the read model, and use a new name="
            refuse("checkpoints", "a transactional store for rebuild()", self._follower.checkpoints, remedy)
        if self._source.start is END:
            raise InvalidArgument(
                "rebuild() resets the checkpoint to start=, and END is not where this listener once started: call it "
                "on a listener with the same name whose start= is START, an event number or a position"
            )
        if self._partitioned is not None:
            await self._partitioned.rebuild(clear)
            return
        assert isinstance(self._progress, TransactionalProgress)
        with self._control.intervening("rebuilt"):
            await self._control.until_idle()
            waits = self._progress.waits
            async with waits.watched():
                with waits.of("rebuild(): its function clear, or a lock that its transaction needs"):
                    await self._progress.reset(self._source.rebuilt, clear)

    async def reached(self, written: WriteResult | int | Position) -> None:
        """Wait until this listener has handled what was written, for example before you query its read model.

        `written` is the result of an append or a command for its stream (for a listener to the log, for any stream), or
        a checkpoint. For a stream of links, whose events have numbers of their own, it must be a checkpoint. This also
        waits while the listener is paused or offline. A waiting replica, and a listener that was never started, go by
        the checkpoint that the working one has stored. After a `rebuild` by any replica, it waits until the events were
        handled again. Raises `SubscriptionDropped` if the listener ends before, or has ended.

        An event that the listener never gets counts as handled when no other one is left before it: because the filter
        leaves it out, because it was deleted, or because there is none at a position in the log, such as
        `Connection.head()` returns. The listener asks the server for that.

        It has no deadline, and logs a WARNING if the checkpoint stands still for a minute. In the listener's own
        handler it raises `RuntimeError` if it would have to wait for that handler.
        """
        check_run(self._owner)
        checkpoint, task = await self._source.checkpoint_of(written), _caller()
        holds_up = self._runs_handlers(task) or task is self._control.intervener
        if self._partitioned is not None:
            wait, check = self._partitioned.wait_until_reached, self._partitioned.is_reached
        else:
            wait, check = partial(wait_until_reached, self._follower), partial(is_reached, self._follower)
            holds_up = holds_up and not self._delivery.handles_later_event(task, checkpoint)
        if not holds_up:
            await wait(checkpoint)
        elif not await check(checkpoint):
            raise RuntimeError(
                f"reached() would wait for ever: listener {self._name!r} cannot get to {checkpoint} until the handler "
                "or function that calls it has returned; call it from another task"
            )

    def _runs_handlers(self, task: trio.lowlevel.Task) -> bool:
        if self._partitioned is not None:
            return self._partitioned.runs_handlers(task)
        return task is self._task or task.parent_nursery is self._delivery.workers

    def _refuse_handler(self, call: str) -> None:
        check_run(self._owner)
        if self._runs_handlers(_caller()):
            raise RuntimeError(
                f"{call} waits until the handler has returned, so the handler cannot call it; return STOP, or call it "
                "from another task"
            )


def _deliver_in_transactions(  # noqa: PLR0917 - the first four are bound once
    call: Any,
    on_error: OnError,
    append: Callable[[str, NewEvent], Awaitable[object]],
    batch: int | None,
    progress: TransactionalProgress,
    brake: Brake,
    *,
    shares: bool,
    key: Callable[[Any], Hashable] | None = None,
) -> tuple[HandlerRunner, Delivery]:
    """Return the objects that call a handler in the transactions of one checkpoint."""
    batches: Callable[[HandlerRunner, int], Delivery] = BatchDelivery
    if shares:
        call = InTurn(call)
        batches = partial(SharedTransactionDelivery, in_turn=call)
    runner = HandlerRunner(partial(progress.handle, call), on_error, brake, progress, append)
    return runner, make_delivery(runner, batch, 1, key, batches)


def _caller() -> trio.lowlevel.Task:
    return on_behalf_of.get() or trio.lowlevel.current_task()


def _check_last_resort(on_error: OnError) -> OnError:
    """Return the policy that applies after all retries. Raises `InvalidArgument` if a listener cannot follow it."""
    if not isinstance(on_error, OnError):
        refuse("on_error", "Retry(…), Skip(), Park(…), Stop() or None", on_error)
    policy = on_error.then if isinstance(on_error, Retry) else on_error
    if policy == Park():
        raise InvalidArgument('on_error: Park() without a stream is for a GroupListener; name one: Park("parked")')
    return policy
