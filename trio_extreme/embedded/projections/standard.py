"""The standard projections, which write links to events into streams such as `$ce-…`.

See docs/internals/protocol.md, 3.13.

Rule 1: each event is processed once, in the order of the log, a moment after it was written.
Rule 2: all links for a few events are written in one batch. So the last link in the log tells how far the projections
have come, even after a crash, and nothing else has to be stored. The exception is a projection that was disabled or
reset: until it has caught up with the others, its links come with an event that holds its own position (see `state`).
Rule 3: events of system streams are ignored, and so are the links.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

from trio_extreme.embedded.projections.links import (
    MAKE_LINK,
    PREFIXES,
    REFERENCE_TYPE,
    STREAMS,
    CannotLink,
    find_source,
)
from trio_extreme.embedded.projections.state import (
    FIRST_EPOCH,
    STREAM,
    TYPE,
    ProjectionState,
    read_epoch,
    read_position,
    read_state,
)
from trio_extreme.embedded.requests.subscriptions import Hub
from trio_extreme.embedded.storage.log import position_after, position_before
from trio_extreme.embedded.storage.metadata import META, dump
from trio_extreme.embedded.storage.records import LINK_TYPE, METADATA_TYPE, WIDE_TOMBSTONE, LogPosition, Record
from trio_extreme.embedded.storage.store import OwnEvent, Store

DELAY = 0.002
"""Seconds between an append and its links, as on real servers."""
STEP = 100
"""Events that are processed before the node does something else."""

RIGHTS = b'{"$acl":{"$r":"$all","$mr":"$all"}}'
"""The metadata of every stream of links: anybody may read it, although it is a system stream."""
_NO_POSITION = "C:0/P:-1"


class StandardProjections:
    """All standard projections of a node. `after` schedules a call. Nothing is written while `is_overloaded`."""

    def __init__(
        self,
        store: Store,
        hub: Hub,
        after: Callable[[float, Callable[[], None]], None],
        is_overloaded: Callable[[], bool] = lambda: False,
    ) -> None:
        self._store = store
        self._hub = hub
        self._after = after
        self._is_overloaded = is_overloaded
        self._is_due = False
        #: Called when they have processed everything.
        self.on_idle: Callable[[], None] = lambda: None
        self._load()
        hub.on_publish.append(self.wake)

    def _load(self) -> None:
        # The common position, at which all up-to-date projections continue. `_search_position` sets it.
        self._next = LogPosition(0, 0)
        self._search = self._search_position()
        names = self._store.version.projections
        self._states = {name: read_state(self._store, name, number) for number, name in enumerate(names, 1)}

    def restart(self) -> None:
        """Reload the stored state after a restart. A crash may have lost the last links."""
        self._load()
        self.wake()

    def wake(self) -> None:
        """Process new events soon."""
        if not self._is_due:
            self._is_due = True
            self._after(DELAY, self._work)

    def _work(self) -> None:
        self._is_due = False
        if self._is_overloaded() or next(self._search, False):
            self.wake()
            return
        storage = self._store.storage
        for state in self.states:
            if state.is_enabled and state.position is not None:
                # One projection at a time catches up. At the common position, it is up to date.
                records = storage.forward(state.position, STEP)
                missed = [record for record in records if (record.commit, record.position) < self._next]
                links = list(self._make_links(missed, [state]))
                if not state.fault:
                    state.position = position_after(missed[-1]) if missed else None
                if links or state.position is None:
                    self._write([*links, state.to_event(self._next)])
                self.wake()
                break
        if records := storage.forward(self._next, STEP):
            self._next = position_after(records[-1])
            self._write(self._make_links(records, [state for state in self.states if state.is_up_to_date]))
            self.wake()
        if self.is_idle:
            self.on_idle()

    @property
    def is_idle(self) -> bool:
        """True if all enabled projections have processed the whole log."""
        return not self._is_due

    def _search_position(self) -> Iterator[bool]:
        """Find the common position, after the event of the last link. Yields True between its short steps."""
        storage = self._store.storage
        last: Record | None = None
        streams = chain((STREAMS,), *(storage.streams(prefix) for prefix in (*PREFIXES, STREAM)))
        for count, stream in enumerate(streams, 1):
            record = storage.last_event(stream)
            if record is not None and (last is None or record.commit_end > last.commit_end):
                last = record
            if count % STEP == 0:
                yield True
        if last is None:
            return
        # A client may have written to these streams too. In that case, look further back.
        position = LogPosition(last.commit_end, last.commit_end)
        while records := storage.backward(position, STEP):
            for record in records:
                if found := self._position_after(record):
                    self._next = found
                    return
            position = position_before(records[-1])
            yield True

    def _position_after(self, record: Record) -> LogPosition | None:
        """Return the common position when this event was written. None if no projection wrote it."""
        if record.type == TYPE and record.stream.removeprefix(STREAM) in self._states:
            position = read_position(record.event.metadata)
            return position if position and position.commit <= record.position else None
        is_link = record.stream == STREAMS or record.stream.startswith(PREFIXES)
        if not is_link or record.type not in (LINK_TYPE, REFERENCE_TYPE):
            return None
        position = read_position(record.event.metadata)
        if position is None or position >= (record.commit, record.position):
            return None
        found = self._store.storage.forward(position, 1)
        if not found or (found[0].commit, found[0].position) != position:
            return None
        return position_after(found[0])

    def _write(self, events: Iterable[OwnEvent]) -> None:
        if written := self._store.emit(list(events)):
            self._hub.publish(written)

    def _make_links(self, records: Sequence[Record], states: Sequence[ProjectionState]) -> Iterator[OwnEvent]:
        begun: set[str] = set()
        for record in records:
            source = find_source(self._store, record)
            if source is None:
                continue
            causes = source.causes
            for state in states:
                if state.fault:
                    continue
                state.processed += 1
                try:
                    link = MAKE_LINK[state.name](source, self._store, state.configuration)
                except CannotLink as error:
                    state.is_enabled = False
                    state.fault = str(error)
                    state.position = LogPosition(record.commit, record.position)
                    state.checkpoint = state.position
                    yield state.to_event(self._next)
                    continue
                if link is None:
                    continue
                if link.stream not in begun:
                    yield from self._stream_metadata(link.stream, state)
                begun.add(link.stream)
                tag = {"$v": state.signature, "$c": record.commit, "$p": record.position}
                yield OwnEvent(link.stream, link.type, link.data.encode(), dump({**tag, **link.extra, **causes}))

    def _stream_metadata(self, stream: str, state: ProjectionState) -> Iterator[OwnEvent]:
        """Yield the metadata that comes before the first link of a stream. After a reset, it hides the old links."""
        number = self._store.last_number(stream)
        if number < 0:
            yield first_metadata(self._store, stream, RIGHTS)
        elif state.epoch != FIRST_EPOCH and number != WIDE_TOMBSTONE:
            last = self._store.storage.last_event(stream)
            if last is not None and read_epoch(last.event.metadata) < state.epoch:
                yield first_metadata(self._store, stream, RIGHTS)

    @property
    def states(self) -> Sequence[ProjectionState]:
        return list(self._states.values())

    def state(self, name: str) -> ProjectionState | None:
        return self._states.get(name)

    def position_of(self, state: ProjectionState) -> LogPosition:
        """Return the position of the next event that a projection processes."""
        return state.position or self._common_position()

    def _common_position(self) -> LogPosition:
        for _ in self._search:
            pass
        return self._next

    def enable(self, state: ProjectionState) -> None:
        """Let a projection continue at its position."""
        if not state.is_enabled:
            state.configure()
            state.is_enabled = not state.fault
            state.written += 1
            state.version = state.written
            self._store_state(state)

    def update(self, state: ProjectionState, query: str, *, emits: bool | None, handler_type: str | None) -> None:
        """Replace the query of a projection, which keeps its position and its links. An invalid query faults it."""
        is_meant_to_run = state.is_enabled or bool(state.fault)
        state.query = query
        if emits is not None:
            state.emits = emits
        if handler_type and self._store.version.updates_handler_type:
            state.is_native = handler_type.startswith("native:")
        state.configure()
        state.is_enabled = is_meant_to_run and not state.fault
        if state.fault:
            state.position = self.position_of(state)
            state.checkpoint = state.position
        state.written += 1
        state.version = state.written
        self._store_state(state)

    def disable(self, state: ProjectionState) -> None:
        """Stop a projection. It keeps its position."""
        state.written += 1
        if state.is_enabled:
            state.position = self.position_of(state)
            state.is_enabled = False
            state.checkpoint = state.position
            self._store_state(state)

    def reset(self, state: ProjectionState) -> None:
        """Let a projection start again from the beginning. Its old links are hidden when it writes new ones."""
        state.position = LogPosition(0, 0)
        state.written += 1
        state.version = state.written
        state.epoch = state.version
        state.checkpoint = None
        state.processed = 0
        self._store_state(state)

    def _store_state(self, state: ProjectionState) -> None:
        self._write([state.to_event(self._common_position())])
        self.wake()

    def figures_of(self, state: ProjectionState) -> dict[str, Any]:
        """Return the status and statistics of a projection."""
        store = self._store
        position = self.position_of(state)
        is_new = not state.is_enabled and state.checkpoint is None
        is_done = not store.storage.forward(position, 1)
        progress = 100.0 if is_done or not store.log.end else round(100 * position.commit / store.log.end, 2)
        return {
            "coreProcessingTime": 0,
            "version": state.version,
            "epoch": state.epoch,
            "effectiveName": state.name,
            "writesInProgress": 0,
            "readsInProgress": 0,
            "partitionsCached": 1 if state.is_enabled or is_new else 2,
            "status": "Running" if state.is_enabled else "Faulted" if state.fault else "Stopped",
            "stateReason": state.fault,
            "name": state.name,
            "mode": "Continuous",
            "position": _NO_POSITION if is_new else _encode_position(position),
            "progress": -1.0 if is_new else progress,
            "lastCheckpoint": _NO_POSITION if state.checkpoint is None else _encode_position(state.checkpoint),
            "eventsProcessedAfterRestart": state.processed,
            "checkpointStatus": "",
            "bufferedEvents": 0,
            "writePendingEventsBeforeCheckpoint": 0,
            "writePendingEventsAfterCheckpoint": 0,
        }


def first_metadata(store: Store, stream: str, usual: bytes) -> OwnEvent:
    """Return the metadata that a projection writes before its first event in a stream, and again after a reset.

    It hides the events that are there. As on servers, it replaces the rights and limits that the stream had.
    """
    number = store.last_number(stream)
    data = usual if number < 0 else dump({"$tb": number + 1, **json.loads(usual)})
    return OwnEvent(META + stream, METADATA_TYPE, data, is_json=True)


def _encode_position(position: LogPosition) -> str:
    return f"C:{position.commit}/P:{position.prepare}"
