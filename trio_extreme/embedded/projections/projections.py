"""All projections of a node, standard ones and those of users, as the rest of the node sees them."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from enum import StrEnum
from typing import Any

import trio

from trio_extreme.embedded.projections.links import MAKE_LINK
from trio_extreme.embedded.projections.own.definition import (
    CREATED,
    DELETED,
    REGISTRY,
    Definition,
    Fault,
    Mode,
    read_definition,
    read_registry,
)
from trio_extreme.embedded.projections.own.engine import MISSING, Engine, find_engine
from trio_extreme.embedded.projections.own.progress import stream_of
from trio_extreme.embedded.projections.own.projection import Host, Projection, Status
from trio_extreme.embedded.projections.own.runner import Runner, compile_query
from trio_extreme.embedded.projections.standard import DELAY, StandardProjections
from trio_extreme.embedded.projections.state import STREAM, ProjectionState
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS, Identity, has_role
from trio_extreme.embedded.requests.clients import NeverAnswered
from trio_extreme.embedded.requests.restarts import Restarts
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE
from trio_extreme.embedded.storage.storage import MemoryStorage
from trio_extreme.embedded.storage.store import OwnEvent, Store, Written
from trio_extreme.errors import ProjectionFaulted
from trio_extreme.model.values import ANY
from trio_extreme.net.nursery import open_plain_nursery

_USUAL_FIGURES = {
    "coreProcessingTime": 0,
    "writesInProgress": 0,
    "readsInProgress": 0,
    "partitionsCached": 0,
    "eventsProcessedAfterRestart": 0,
    "checkpointStatus": None,
    "bufferedEvents": 0,
    "writePendingEventsBeforeCheckpoint": 0,
    "writePendingEventsAfterCheckpoint": 0,
}


class Refusal(StrEnum):
    """Why a command was not carried out. Servers show the first four names to gRPC clients."""

    NOT_FOUND = "NotFound"
    CONFLICT = "Conflict"
    NOT_AUTHORIZED = "NotAuthorized"
    FAILED = "OperationFailed"
    NO_ENGINE = "NoEngine"


class CommandRefused(Exception):
    """A command was not carried out. The text is that of the web interface."""

    def __init__(self, refusal: Refusal, text: str) -> None:
        super().__init__(text)
        self.refusal = refusal


class Projections:
    """The projections of a node. All commands raise `CommandRefused`.

    `after` schedules a call. Nothing is written while `is_overloaded`, or while `wait_unpaused` waits.
    """

    def __init__(
        self,
        store: Store,
        hub: Hub,
        after: Callable[[float, Callable[[], None]], None],
        is_overloaded: Callable[[], bool],
        wait_unpaused: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        self._store = store
        self._hub = hub
        self._is_overloaded = is_overloaded
        self._wait_unpaused = wait_unpaused
        #: The roles that may change projections.
        self.managers = frozenset((ADMINS, OPERATORS) if store.version.ops_manage_projections else (ADMINS,))
        self._waiting = trio.lowlevel.ParkingLot()
        self.standard = StandardProjections(store, hub, after, is_overloaded)
        self.standard.on_idle = self._on_idle
        self._host = Host(store, Engine(), self._write)
        self._own: dict[str, Projection] = {}
        self._runner = Runner(self._host.engine, self._own, self._wait_writable, self._on_idle)
        self.restarts = Restarts(self.restart, store.version.restarts_for)
        self._load()
        hub.on_publish.append(self._runner.wake)

    # Running

    async def run(self) -> None:
        """Run the projections until cancelled. Raises `StorageError`."""
        async with open_plain_nursery() as nursery:
            nursery.start_soon(self._host.engine.run)
            await self._runner.run()

    def wake(self) -> None:
        """Process new events soon."""
        self.standard.wake()
        self._runner.wake()

    def restart(self) -> None:
        """Reload everything from the log. Transient projections are gone."""
        self.standard.restart()
        self._load()

    def _load(self) -> None:
        for projection in self._own.values():
            projection.release()
        self._own.clear()
        for name, number in read_registry(self._store).items():
            definition = read_definition(self._store, name)
            if definition is not None and self.standard.state(name) is None:
                self._own[name] = Projection(self._host, name, self._id(number), definition)
        self._runner.wake()

    def _id(self, number: int) -> int:
        """Return the id of the projection that this event of the registry has created."""
        return len(self._store.version.projections) + 1 + number

    async def wait_idle(self) -> None:
        """Wait until no projection has anything to do. Raises `ProjectionFaulted` if one is faulted then."""
        await trio.lowlevel.checkpoint()
        while not (self.standard.is_idle and self._runner.is_idle):
            await self._waiting.park()
        for projection in self._own.values():
            if projection.is_faulted and projection.definition.is_enabled:
                raise ProjectionFaulted(projection.name, projection.reason)

    def _on_idle(self) -> None:
        self._waiting.unpark_all()

    async def _wait_writable(self) -> None:
        await self._wait_unpaused()
        while self._is_overloaded():
            await trio.sleep(DELAY)
            await self._wait_unpaused()

    def _write(self, events: Sequence[OwnEvent]) -> None:
        if written := self._store.emit(events):
            self._hub.publish(written)

    # Looking

    def find(self, name: str) -> Projection | ProjectionState:
        """Return a projection of a user, or the state of a standard one."""
        found = self._own.get(name) or self.standard.state(name)
        if found is None:
            raise CommandRefused(Refusal.NOT_FOUND, "Not Found")
        return found

    def names(self, modes: Collection[Mode]) -> list[str]:
        """Return the names of the projections with one of these modes."""
        standard = [name for name in MAKE_LINK if self.standard.state(name) and Mode.CONTINUOUS in modes]
        return standard + [name for name, projection in self._own.items() if projection.definition.mode in modes]

    def figures(self, name: str) -> dict[str, Any]:
        """Return the status and statistics of a projection."""
        found = self.find(name)
        loading = {"status": "Loading"} if self.restarts.is_running else {}
        if isinstance(found, ProjectionState):
            return {**self.standard.figures_of(found), **loading}
        return {"name": name, "effectiveName": name, **_USUAL_FIGURES, **found.figures(), **loading}

    def read(self, name: str, partition: str) -> tuple[Any, Any]:
        """Return the state and the result of a partition. Raises `NeverAnswered` if the query does not compile."""
        found = self.find(name)
        # Servers answer with success and no state until they have loaded a projection.
        if isinstance(found, ProjectionState) or found.status is Status.STARTING:
            return None, None
        if found.plan is None and found.is_faulted:
            raise NeverAnswered
        if not isinstance(self._store.storage, MemoryStorage):
            # Like everything that leaves a node with a file, a state has to survive a kill.
            found.save()
        return found.read(partition)

    # Commands

    async def create(self, name: str, definition: Definition) -> None:
        """Create a projection. If its query cannot be compiled, it is faulted."""
        if definition.mode is not Mode.TRANSIENT:
            self._authorize(definition.run_as)
        self._check_name(name)
        _check_engine()
        compiled = await compile_query(self._host.engine, definition.query)
        await self._wait_unpaused()
        self._check_name(name)
        number = self._id(self._store.last_number(REGISTRY) + 1)
        self._own[name] = projection = Projection(self._host, name, number, definition)
        projection.plan = None if isinstance(compiled, Fault) else compiled
        projection.change(OwnEvent(REGISTRY, CREATED, name.encode()))
        projection.start(compiled)
        self._runner.wake()

    def _check_name(self, name: str) -> None:
        if name in self._own or self.standard.state(name):
            raise CommandRefused(Refusal.CONFLICT, f"Duplicate projection names : {name}")
        if not name or STREAM + name == REGISTRY:
            raise CommandRefused(Refusal.FAILED, "Projection name is required")
        if WIDE_TOMBSTONE in (self._store.last_number(STREAM + name), self._store.last_number(REGISTRY)):
            raise CommandRefused(Refusal.FAILED, "The stream of the projection's definition is deleted.")

    async def update(
        self, name: str, user: Identity | None, query: str, *, emits: bool | None, handler_type: str | None
    ) -> None:
        """Replace a query, and with `emits` the right to emit. If it cannot be compiled, the projection is faulted."""
        if isinstance(self._find_for(name, user), ProjectionState):
            await self._wait_unpaused()
            # A restart meanwhile has replaced the state.
            state = self.standard.state(name)
            assert state is not None
            self.standard.update(state, query, emits=emits, handler_type=handler_type)
            return
        _check_engine()
        compiled = await compile_query(self._host.engine, query)
        await self._wait_unpaused()
        self._find_own(name, user).update(query, compiled, emits=emits)
        self._runner.wake()

    def enable(self, name: str, user: Identity | None) -> None:
        """Let a projection continue."""
        found = self._find_for(name, user)
        if isinstance(found, ProjectionState):
            self.standard.enable(found)
        else:
            found.enable()
            self._runner.wake()

    def disable(self, name: str, user: Identity | None, *, with_checkpoint: bool = True) -> None:
        """Stop a projection."""
        found = self._find_for(name, user)
        if isinstance(found, ProjectionState):
            self.standard.disable(found)
        else:
            found.disable(with_checkpoint=with_checkpoint)

    def reset(self, name: str, user: Identity | None) -> None:
        """Let a projection start from the beginning."""
        found = self._find_for(name, user)
        if isinstance(found, ProjectionState):
            self.standard.reset(found)
        else:
            found.reset()
            self._runner.wake()

    def delete(self, name: str, user: Identity | None, *, emitted: bool, state: bool, checkpoint: bool) -> None:
        """Delete a stopped or faulted projection, and the kinds of its streams that are named."""
        projection = self._find_own(name, user)
        if projection.is_active or projection.status is Status.ABORTED:
            raise CommandRefused(Refusal.FAILED, "Cannot delete a projection that hasn't been stopped or faulted.")
        streams = []
        if emitted:
            tracked = stream_of(name, "emittedstreams")
            least = self._store.metadata(tracked).truncate_before or 0
            records = self._store.storage.events(tracked, least, WIDE_TOMBSTONE)
            streams += [*(record.event.data.decode(errors="replace") for record in records), tracked]
        if state:
            streams.append(stream_of(name, "result"))
        if checkpoint:
            streams.append(stream_of(name, "checkpoint"))
        if projection.definition.mode is not Mode.TRANSIENT:
            self._delete_streams(streams)
        projection.change(OwnEvent(REGISTRY, DELETED, name.encode()), is_enabled=False, is_deleted=True)
        projection.release()
        del self._own[name]

    def _delete_streams(self, streams: Sequence[str]) -> None:
        for stream in dict.fromkeys(streams):
            if self._store.last_number(stream) >= 0:
                outcome = self._store.delete(stream, ANY, hard=False)
                if isinstance(outcome, Written):
                    self._hub.publish(outcome.records)

    def _authorize(self, user: Identity | None) -> None:
        if not has_role(user, self.managers):
            raise CommandRefused(Refusal.NOT_AUTHORIZED, "Not authorized")

    def _find_for(self, name: str, user: Identity | None) -> Projection | ProjectionState:
        """Return a projection that this user may change: anybody may change a transient one of their own."""
        own = self._own.get(name)
        if own is None or own.definition.mode is not Mode.TRANSIENT or own.definition.run_as != user:
            self._authorize(user)
        return self.find(name)

    def _find_own(self, name: str, user: Identity | None) -> Projection:
        found = self._find_for(name, user)
        if isinstance(found, ProjectionState):
            raise CommandRefused(Refusal.FAILED, "The standard projections cannot be deleted.")
        return found


def _check_engine() -> None:
    if find_engine() is None:
        raise CommandRefused(Refusal.NO_ENGINE, MISSING)
