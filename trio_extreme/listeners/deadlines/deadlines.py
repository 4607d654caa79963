"""The public class. `runner.py` follows the events, `scheduler.py` chooses streams, and `rule.py` has the command."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, Literal

import trio

from trio_extreme.aggregates.commands import Aggregates
from trio_extreme.checkpoints.base import Checkpoints, check_name
from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.checkpoints.sql.statements import BY_DIALECT
from trio_extreme.checkpoints.sql.store import SqlCheckpoints, open_session
from trio_extreme.client.validation import check_stream, check_type
from trio_extreme.errors import refuse
from trio_extreme.listeners.deadlines.entries import LISTED, DeadlineEntry, change_held, discard_index, list_entries
from trio_extreme.listeners.deadlines.rule import Rule
from trio_extreme.listeners.deadlines.runner import OWN_PREFIX, DeadlineRunner
from trio_extreme.listeners.deadlines.scheduler import EVENTS_PER_TRANSACTION
from trio_extreme.listeners.dispatch.options import PlainOptions
from trio_extreme.listeners.listener import Listener
from trio_extreme.listeners.runners.pause_requests import Control
from trio_extreme.listeners.runners.supervised import Supervised, SupervisedRunner
from trio_extreme.listeners.status import ListenerStatus
from trio_extreme.listeners.waiting.stalls import Waits
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import ALL, as_str
from trio_extreme.net.runs import check_run


class Deadlines:
    """Appends `decide(state, now)` to each stream of `prefix`, once the time `due(state)` has come.

    Run it with `run_listeners`. A deadline is never early, and fires once, whatever happens to replicas and databases:
    each command checks `due` in the stream's current state. `docs/guides/timers.md` has examples.

    - `aggregates`, `prefix`: the `Aggregates` of the streams, and the beginning of their names, such as `"seat-"`
    - `due`: returns the earliest deadline of a state, as a datetime with a time zone, or None
    - `decide`: returns the events for that deadline, which must make `due` later, or None. While the state is still
      due, `decide` is called again. If it raises, the stream is retried, and other streams continue
    - `checkpoints`, `name`: a store in an SQL database, which keeps an index of the deadlines under this name
    - `standby`: if another replica has the name, wait, and take over when it ends
    - `look_back`: a first start, a new index or a changed `due` can reveal deadlines of the past. Those that are older
      than this are *held* until you fire or drop them. Deadlines that pass during an outage always fire
    - `now`: returns the current time, for tests. The default is the system's clock

    Like `evolve`, the three functions are plain, and must not block or have side effects. The connection's user needs
    permission to read `$all`.
    """

    def __init__[S, E](
        self,
        aggregates: Aggregates[S, E],
        prefix: str,
        *,
        due: Callable[[S], datetime | None],
        decide: Callable[[S, datetime], Iterable[E]],
        checkpoints: Checkpoints,
        name: str,
        standby: bool = False,
        look_back: timedelta = timedelta(days=1),
        now: Callable[[], datetime] | None = None,
    ) -> None:
        check_type("aggregates", aggregates, Aggregates)
        if not isinstance(prefix, str) or as_str(prefix)[:1] in ("", "$"):
            refuse("prefix", "the beginning of the names of your streams, such as 'seat-'", prefix)
        now = _system_time if now is None else now
        for argument, function in (("due", due), ("decide", decide), ("now", now)):
            if not callable(function) or iscoroutinefunction(function):
                refuse(argument, "a plain function", function)
        if not isinstance(checkpoints, SqlCheckpoints) or checkpoints._dialect not in BY_DIALECT:
            refuse("checkpoints", "a store in PostgreSQL, SQLite, MySQL or MariaDB", checkpoints)
        if not isinstance(look_back, timedelta) or look_back < timedelta():
            refuse("look_back", "a timedelta that is not negative", look_back)
        self._name = as_str(check_name(name))
        self._conn = aggregates._conn
        self._store = checkpoints
        rule = Rule(aggregates, as_str(prefix), self._name, due, decide, now, look_back.total_seconds())
        self._listener = _IndexListener(rule, checkpoints, standby=standby)

    def __repr__(self) -> str:
        return f"<Deadlines {self._name!r}: {self._listener._runner.state.value}>"

    @property
    def name(self) -> str:
        """The name of its checkpoint and its index."""
        return self._name

    @property
    def status(self) -> ListenerStatus:
        """The status of the listener that keeps the index. Any thread may ask for it.

        `lag_seconds` also covers the waiting deadline that is most overdue. `errors` counts the failed commands.
        """
        return self._listener.status

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Fire deadlines until it is cancelled. It waits for a lost server or database.

        Raises `CheckpointError` if the store cannot be used, or if another kind of listener has the name, and
        `AccessDenied` without the permission to read `$all`. It can run any number of times, but only once at a time.
        """
        await self._listener.run(task_status=task_status)

    async def pause(self) -> None:
        """Fire nothing more until `resume`, and wait for the running commands.

        A paused replica keeps its lock, so no standby takes over. If the store has no lock, other replicas continue.
        """
        await self._listener.pause()

    def resume(self) -> None:
        """Continue after `pause`. The deadlines that have passed meanwhile then fire."""
        self._listener.resume()

    async def entries(
        self, state: Literal["waiting", "failing", "held", "dropped"] | None = None
    ) -> list[DeadlineEntry]:
        """Return the deadlines in the index that have this state, or all. Those of one state are sorted by time.

        A stream is missing while it has events that the active replica has yet to read.

        Like `fire_held`, `drop_held` and `rebuild`, this opens a connection to the store, and works in any process.
        They raise `CheckpointError` if the database fails, or has no index with this name.
        """
        if state is not None and state not in LISTED:
            refuse("state", "'waiting', 'failing', 'held', 'dropped' or None", state)
        return await self._intervene(partial(list_entries, states=LISTED if state is None else [state]))

    async def fire_held(self, streams: Iterable[str] | None = None) -> int:
        """Release the held deadlines of these streams, or of all, and return their number.

        This returns when the request is stored, which the active replica notices within a second. You can also name a
        stream whose deadline was dropped. For any other stream, this raises `CheckpointError`, and changes nothing.
        """
        return await self._intervene(partial(change_held, streams=_check_streams(streams), fire=True))

    async def drop_held(self, streams: Iterable[str] | None = None) -> int:
        """Stop reporting the held deadlines of these streams, or of all, and return their number. They do not fire.

        A dropped deadline is held again if its stream gets an event that does not move `due`, and in a new index. If a
        stream has no held or dropped deadline, this raises `CheckpointError`, and changes nothing.
        """
        return await self._intervene(partial(change_held, streams=_check_streams(streams), fire=False))

    async def rebuild(self) -> None:
        """Make the active replica build a new index from the events. No deadline fires again.

        You need this only if `due` depends on something outside the program, such as a file, and that has changed.
        """
        await self._intervene(discard_index)

    async def _intervene[T](self, action: Callable[[Session], Awaitable[T]]) -> T:
        check_run(self._listener._owner)
        waits = Waits(f"listener {self._name!r}")
        async with waits.watched():
            with waits.of("its store, or for a lock that its deadlines need"):
                async with open_session(self._store, self._name) as session:
                    return await action(session)

    def _for_service(self) -> Supervised:
        return self._listener._for_service()


class _IndexListener(Listener):
    """The listener that keeps the index."""

    _runner: DeadlineRunner  # pyright: ignore[reportIncompatibleVariableOverride]

    def __init__(self, rule: Rule, checkpoints: Checkpoints, *, standby: bool) -> None:
        self._rule = rule
        super().__init__(
            rule.aggregates._conn,
            ALL,
            self._note,
            checkpoints=checkpoints,
            name=rule.name,
            standby=standby,
            filter=Filter.by_stream(rule.prefix, OWN_PREFIX),
            batch=EVENTS_PER_TRANSACTION,
            on_ahead="wait",
        )

    def _new_runner(self, options: PlainOptions, control: Control, progress: Any) -> DeadlineRunner:
        return DeadlineRunner(self._rule, options, control, progress)

    async def _note(self, events: Sequence[Any], _db: object) -> None:
        assert self._runner.scheduler is not None
        await self._runner.scheduler.note(events)

    def _for_service(self) -> Supervised:
        supervised = super()._for_service()
        assert isinstance(supervised, SupervisedRunner)
        return replace(supervised, reached=self._settle)

    async def _settle(self, end: Any) -> None:
        await self.reached(end)
        await self._runner.settle()


def _system_time() -> datetime:
    return datetime.now(UTC)


def _check_streams(streams: Iterable[str] | None) -> list[str] | None:
    if streams is None:
        return None
    if isinstance(streams, str) or not isinstance(streams, Iterable):
        refuse("streams", "a list of stream names, or None for all", streams)
    return [check_stream(stream) for stream in streams]
