"""One projection of a user: its status, and the commands that change it."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from trio_extreme.embedded.projections.own.definition import Definition, Fault, Mode, Plan
from trio_extreme.embedded.projections.own.engine import Engine
from trio_extreme.embedded.projections.own.progress import Engine2Progress, Progress, Signature
from trio_extreme.embedded.projections.own.run import Run
from trio_extreme.embedded.projections.state import STREAM
from trio_extreme.embedded.storage.store import OwnEvent, Store

_COMPLETED = "Phase: 1 (completed)"


class Status(StrEnum):
    """The status of a projection, in the words of servers."""

    #: The query has to be compiled.
    STARTING = "Starting"
    RUNNING = "Running"
    STOPPED = "Stopped"
    #: Stopped without a checkpoint.
    ABORTED = "Aborted/Stopped"
    COMPLETED = "Completed/Stopped/Writing results"
    FAULTED = "Faulted"
    #: It ran before an update to a query that cannot be compiled.
    BROKEN_BY_UPDATE = "Faulted/Stopped"


@dataclass(frozen=True, slots=True)
class Host:
    """The node, as its projections use it."""

    store: Store
    engine: Engine
    #: Writes events, all or none, and publishes them.
    write: Callable[[Sequence[OwnEvent]], None]


class Projection:
    """A projection. `number` tells it from earlier ones of the same name."""

    def __init__(self, host: Host, name: str, number: int, definition: Definition) -> None:
        self._host = host
        self.name = name
        self._number = number
        self.definition = definition
        #: None until the query is compiled, and if it cannot be.
        self.plan: Plan | None = None
        self.status = Status.STARTING
        self.reason = ""
        #: The last run, also after it has ended. None if the query has never been compiled.
        self.run: Run | None = None
        self._progress = self._load_progress()

    def _load_progress(self) -> Progress:
        store = self._host.store
        definition = self.definition
        signature = Signature(self._number, definition.epoch, definition.version, store.version.projection_format)
        kind = Engine2Progress if definition.is_engine_2 else Progress
        return kind(store, self.name, signature, None if definition.mode is Mode.TRANSIENT else self._host.write)

    @property
    def is_faulted(self) -> bool:
        """True if it has failed."""
        return self.status in (Status.FAULTED, Status.BROKEN_BY_UPDATE)

    @property
    def is_active(self) -> bool:
        """True if it handles events, or is about to."""
        return self.status in (Status.STARTING, Status.RUNNING)

    def start(self, compiled: Plan | Fault) -> None:
        """Continue at the last checkpoint with a compiled query, or stand still there if the projection is disabled."""
        self.release()
        host = self._host
        definition = self.definition
        if isinstance(compiled, Fault):
            self.plan = None
            self.reason = str(compiled)
            self.status = Status.FAULTED if self.run is None else Status.BROKEN_BY_UPDATE
            return
        self._progress = self._load_progress()
        self.plan = compiled
        self.run = None
        try:
            self.run = Run(host.store, host.engine, definition, compiled, self._progress)
        except Fault as fault:
            self.status = Status.FAULTED
            self.reason = str(fault)
        else:
            self.status = Status.RUNNING if definition.is_enabled else Status.STOPPED
            self.reason = ""

    def _restart(self) -> None:
        if self.plan is None:
            self.status = Status.STARTING
            self.reason = ""
        else:
            self.start(self.plan)

    def release(self) -> None:
        """Free the memory of its query."""
        if self.run is not None:
            self._host.engine.unload(self.run.program)

    def save(self, *, only_if_due: bool = False) -> None:
        """Write a checkpoint, if it runs."""
        if self.status is Status.RUNNING and (not only_if_due or self._progress.is_checkpoint_due):
            try:
                self._progress.save()
            except Fault as fault:
                self._end(Status.FAULTED, str(fault))

    def _end(self, status: Status, reason: str = "") -> None:
        if self.is_active:
            self.status = status
            self.reason = reason
            self.release()

    def fault(self, reason: str) -> None:
        """Stop before the event that cannot be handled."""
        self.save()
        self._end(Status.FAULTED, reason)

    def abandon(self, reason: str) -> None:
        """Stop without a checkpoint, because the progress cannot be trusted."""
        self._end(Status.FAULTED, reason)

    def complete(self) -> None:
        """Stop for good at the end of the source."""
        self.save()
        self.change(is_enabled=False)
        self._end(Status.COMPLETED)

    def change(self, *also: OwnEvent, **changes: Any) -> None:
        """Store the next version of the definition, in one batch with other events."""
        self.definition = replace(self.definition, version=self._next_version(), **changes)
        if self.definition.mode is not Mode.TRANSIENT:
            self._host.write([self.definition.to_event(self.name, self.plan, self._host.store.version), *also])

    def _next_version(self) -> int:
        if self.definition.mode is Mode.TRANSIENT:
            return self.definition.version + 1
        return self._host.store.last_number(STREAM + self.name) + 1

    def update(self, query: str, compiled: Plan | Fault, *, emits: bool | None) -> None:
        """Replace the query. The state and the position stay."""
        self.save()
        self.plan = None if isinstance(compiled, Fault) else compiled
        self.change(query=query, emits=self.definition.emits if emits is None else emits)
        self.start(compiled)

    def enable(self) -> None:
        """Continue at the last checkpoint."""
        if not (self.definition.is_enabled and self.is_active):
            self.change(is_enabled=True)
            self._restart()

    def disable(self, *, with_checkpoint: bool) -> None:
        """Stop. Without a checkpoint, the events since the last one are handled again when it is enabled."""
        if with_checkpoint:
            self.save()
        self.change(is_enabled=False)
        if self.status is Status.RUNNING:
            self._end(Status.STOPPED if with_checkpoint else Status.ABORTED)

    def reset(self) -> None:
        """Forget the state and the position. Old output is hidden when new output is written to its stream."""
        # Engine 2 reports success, and continues at its checkpoint.
        self.change(epoch=self.definition.epoch if self.definition.is_engine_2 else self._next_version())
        self._restart()

    def read(self, partition: str) -> tuple[Any, Any]:
        """Return the state and the result of a partition; None for what it does not have."""
        pair = self._progress.pair_of(partition)
        state, result = (None, None) if pair is None else json.loads(pair)
        return state, result

    def figures(self) -> dict[str, Any]:
        """Return the status, and the statistics that the node keeps."""
        figures = {"status": str(self.status), "stateReason": self.reason, "mode": str(self.definition.mode)}
        run = self.run
        progress = self._progress
        if run is None:
            return figures | {"version": -1, "epoch": -1, "position": "", "progress": 0.0, "lastCheckpoint": None}
        if self.is_faulted and self.definition.is_enabled:
            figures["status"] += " (Enabled)"
        if self.definition.is_engine_2:
            unmoved = {"version": 0, "epoch": 0, "position": "", "progress": 0.0, "lastCheckpoint": None}
            return figures | unmoved | {"eventsProcessedAfterRestart": run.processed}
        position, checkpoint = (run.source.show(tag or run.source.start) for tag in (progress.tag, progress.checkpoint))
        is_completed = self.status is Status.COMPLETED
        return figures | {
            "version": progress.signature.version,
            "epoch": progress.signature.epoch,
            "partitionsCached": 1,
            "position": _COMPLETED if is_completed else position,
            "progress": run.percent,
            "lastCheckpoint": _COMPLETED if is_completed else checkpoint,
            # Servers count anew in the last phase, which has one step.
            "eventsProcessedAfterRestart": 1 if is_completed else run.processed,
            "checkpointStatus": "",
        }
