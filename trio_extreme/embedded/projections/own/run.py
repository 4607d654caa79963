"""One run of a query: from a checkpoint until the projection is stopped, changed or faulted."""

import json
import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple
from uuid import UUID

from trio_extreme.embedded.projections.links import PREFIXES, REFERENCE_TYPE, STREAMS, read_correlation_id, read_origin
from trio_extreme.embedded.projections.own.definition import ANY_ALONE, Definition, Fault, Plan
from trio_extreme.embedded.projections.own.engine import Answer, Engine
from trio_extreme.embedded.projections.own.progress import ROOT, Progress, stream_of
from trio_extreme.embedded.projections.own.sources import Input, Tag, open_source
from trio_extreme.embedded.projections.state import STREAM
from trio_extreme.embedded.requests.acl import ADMINS, OPERATORS, is_allowed
from trio_extreme.embedded.storage.metadata import META, Right
from trio_extreme.embedded.storage.records import JSON, LINK_TYPE
from trio_extreme.embedded.storage.store import OwnEvent, Store

logger = logging.getLogger("trio_extreme.embedded")

MAX_STATE = 16 * 1024 * 1024
"""Characters of JSON in a state and its result together, and in an emitted event."""
_MOST_BYTES = 1024 * 1024
"""Events and states go to the engine in portions of about this size."""
_RESERVED = (META, STREAM, *PREFIXES)
"""The streams of other projections, and metadata."""


class Step(NamedTuple):
    """The engine's outcome for each of the next events, and the error at the event after them."""

    partitions: Sequence[str | None]
    outcomes: Sequence[Any]
    error: str | None


class Run:
    """Reads events, lets the engine handle them, and turns the outcomes into progress. Raises `Fault`."""

    def __init__(self, store: Store, engine: Engine, definition: Definition, plan: Plan, progress: Progress) -> None:
        self._store = store
        self._engine = engine
        self._name = progress.name
        self._definition = definition
        self._plan = plan
        self._progress = progress
        self.source = open_source(store, plan, progress.tag)
        self.program = engine.load(definition.query)
        self._inputs: list[Input] = []
        self.processed = 0
        #: Percent of the log that it has passed; -1 before it knows.
        self.percent = -1.0
        if plan.ignores_any:
            problem = "servers never call $any if the handler of an event type follows it"
            logger.warning("projection %r: %s; %s", self._name, problem, ANY_ALONE)

    @property
    def has_inputs(self) -> bool:
        """True if events wait for the engine."""
        return bool(self._inputs)

    def read(self) -> bool:
        """Read a page, unless events are waiting. Return False at the end of the source."""
        if self._inputs:
            return True
        for stream in self.source.streams:
            self._check_right(Right.READ, "read", stream)
        inputs = self.source.read()
        if inputs is None:
            self.percent = 100.0
            return False
        self._inputs = inputs
        if inputs:
            # Otherwise it would seem to have caught up while the engine works.
            self.percent = min(self.percent, 99.0)
        return True

    def _check_right(self, right: Right, verb: str, stream: str) -> None:
        user = self._definition.run_as
        # The transient projections of other users keep their rights, or any user could read the accounts.
        if OPERATORS in user.roles and not self._store.version.checks_rights_of_queries:
            user = replace(user, roles=user.roles | {ADMINS})
        if not is_allowed(self._store, user, right, stream):
            raise Fault(f"Access denied: it runs as user {user.login!r}, who may not {verb} {stream!r}")

    async def compute(self) -> Step:
        """Let the engine handle some of the waiting events. Nothing changes until `apply`."""
        rows = []
        size = 0
        for one in self._inputs:
            rows.append(self._row(one))
            size += len(one.event.field)
            if size > _MOST_BYTES:
                break
        error = None
        if self._plan.by_function:
            partitions, error, _ = await self._ask("partition", rows=rows)
        elif self._plan.by_stream:
            partitions = [_partition_by_stream(one) for one in self._inputs[: len(rows)]]
        else:
            partitions = [ROOT] * len(rows)
        states, count = self._states_of(partitions)
        version = self._store.version
        answer = await self._ask(
            "handle",
            rows=rows[:count],
            partitions=partitions,
            states=states,
            uses_stringify=version.stringifies_values,
            nan_is_null=version.writes_nan_as_null,
        )
        # An error of `partitionBy` counts once the events before it are handled.
        is_complete = answer.error is None and len(answer.results) == len(partitions)
        return Step(partitions, answer.results, error if is_complete else answer.error)

    async def _ask(self, order: str, **argument: object) -> Answer:
        answer = await self._engine.ask(self.program, order, **argument)
        for level, line in answer.notes:
            # The line may have text from events.
            shown = line if line.isprintable() else repr(line)
            logger.log(logging.getLevelNamesMapping()[level], "projection %r: %s", self._name, shown)
        return answer

    def _row(self, one: Input) -> list[Any]:
        """Return the fields of `Envelope` in runtime.js."""
        record, event = one
        message = event.event
        return [
            event.stream,
            event.number,
            event.type,
            str(UUID(bytes_le=event.id)),
            message.data_content_type == JSON,
            _text(message.data),
            _text(message.metadata),
            None if record is event else _text(record.event.metadata),
            event.written // 1000 if self._store.version.has_new_projections else None,
        ]

    def _states_of(self, partitions: Sequence[str | None]) -> tuple[list[tuple[str, str]], int]:
        """Return the known states of the first partitions, and how many of the partitions these cover."""
        pairs: dict[str, str | None] = {}
        count = 0
        size = 0
        for partition in partitions:
            if partition is not None and partition not in pairs:
                if size > _MOST_BYTES:
                    break
                pair = self._progress.pair_of(partition)
                pairs[partition] = pair
                size += len(pair or "")
            count += 1
        return [(partition, pair) for partition, pair in pairs.items() if pair is not None], count

    def apply(self, step: Step) -> None:
        """Take over the outcomes, one event after another. An event that faults leaves no trace."""
        progress = self._progress
        source = self.source
        known = {ROOT}
        for one, partition, outcome in zip(self._inputs, step.partitions, step.outcomes, strict=False):
            tag = source.tag_after(progress.tag or source.start, one.record)
            pair = ""
            if partition is not None:
                pair, result, emitted = outcome
                if len(pair) > MAX_STATE:
                    raise self._failed(one, f"the state and its result are larger than {MAX_STATE >> 20} MiB")
                is_new = partition not in known and progress.pair_of(partition) is None
                known.add(partition)
                if is_new or emitted or result is not None:
                    self._output(one, tag, partition, result, emitted, is_new=is_new)
            progress.advance(tag, partition, pair)
            self.processed += 1
            self.percent = min(99.9, 100 * one.record.commit / self._store.log.end)
        del self._inputs[: len(step.outcomes)]
        if step.error is not None:
            raise self._failed(self._inputs[0], step.error)
        if not step.outcomes:
            raise self._failed(self._inputs[0], "the query has changed how arrays work")

    def _failed(self, one: Input, error: str) -> Fault:
        position = self.source.show(self.source.tag_after(self._progress.tag or self.source.start, one.record))
        head = f"The {self._name} projection failed to process an event."
        return Fault(f"{head}\r\nEvent Position: {position}\r\n\r\nMessage:\r\n\r\n{error}")

    def _output(
        self, one: Input, tag: Tag, partition: str, result: str | None, emitted: Sequence[Any], *, is_new: bool
    ) -> None:
        """Add what one event makes the projection write: all of it, or nothing if that raises `Fault`."""
        progress = self._progress
        name = self._name
        results = self._plan.result_stream or stream_of(name, "result")
        own_results = stream_of(name, "result", partition) if partition else results
        untracked = self._check_emitted(emitted)
        if result is not None:
            if self._plan.result_stream:
                self._check_stream(results)
            progress.check_target(results)
            progress.check_target(own_results)
        if is_new:
            catalog = stream_of(name, "partitions")
            progress.add(OwnEvent(catalog, "$partition", partition.encode(), progress.metadata(tag)))
        for stream in untracked:
            progress.track(stream)
        causes = {"$causedBy": str(UUID(bytes_le=one.event.id))}
        if correlation := read_correlation_id(one.event.event.metadata):
            causes["$correlationId"] = correlation
        for stream, type_, data, extra in emitted:
            members = json.loads(extra)
            # The query may choose the correlation, but not the cause.
            members |= {key: value for key, value in causes.items() if key == "$causedBy" or key not in members}
            is_json = type_ not in (LINK_TYPE, REFERENCE_TYPE)
            metadata = progress.emitted_metadata(tag, members)
            progress.add(OwnEvent(stream, type_, data.encode(), metadata, is_json=is_json))
        if result is not None:
            metadata = progress.metadata(tag, causes)
            type_, data = ("ResultRemoved", "") if result == "null" else ("Result", result)
            number = progress.add(OwnEvent(own_results, type_, data.encode(), metadata, is_json=True))
            if partition:
                progress.add(OwnEvent(results, LINK_TYPE, f"{number}@{own_results}".encode(), metadata))

    def _check_emitted(self, emitted: Sequence[Any]) -> list[str]:
        """Raise `Fault` unless these events may be emitted. Return the streams that have to be tracked."""
        if emitted and not self._definition.emits:
            raise Fault("'emit' is not allowed by the projection/configuration/mode")
        if any(len(data) + len(extra) > MAX_STATE for _, _, data, extra in emitted):
            raise Fault(f"an emitted event is larger than {MAX_STATE >> 20} MiB")
        new = []
        for stream in dict.fromkeys(event[0] for event in emitted):
            self._check_stream(stream)
            if self._progress.check_target(stream):
                new.append(stream)
        return new if self._definition.tracks_emitted else []

    def _check_stream(self, stream: str) -> None:
        if stream == STREAMS or stream.startswith(_RESERVED):
            raise Fault(f"a query cannot write to {stream!r}, which the server manages")
        self._check_right(Right.WRITE, "write to", stream)


def _partition_by_stream(one: Input) -> str | None:
    """Return an event's partition in `foreachStream`: the stream that `$by_category` found it in, or else its own."""
    record, event = one
    if event.stream.startswith(META):
        return None
    return (record is not event and read_origin(record.event.metadata)) or event.stream


def _text(data: bytes) -> str | None:
    return data.decode(errors="replace") or None
