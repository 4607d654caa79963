"""A projection's states and tag, and everything that it writes.

Rule: output is only written in one batch with a checkpoint. So whatever a restart handles again has written nothing,
and nothing is emitted twice. Without output, a checkpoint is written now and then, which also frees the memory of the
changed states.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from trio_extreme.embedded.projections.own.definition import CONFIG, Fault
from trio_extreme.embedded.projections.own.sources import Tag
from trio_extreme.embedded.projections.standard import RIGHTS, first_metadata
from trio_extreme.embedded.projections.state import STREAM
from trio_extreme.embedded.storage.metadata import dump
from trio_extreme.embedded.storage.reading import read_event
from trio_extreme.embedded.storage.records import WIDE_TOMBSTONE, Record
from trio_extreme.embedded.storage.store import OwnEvent, Store

ROOT = ""
"""The partition of a query that has no others."""
_MOST_EVENTS = CONFIG["checkpointHandledThreshold"]
_MOST_CHARACTERS = 16 * 1024 * 1024
"""A checkpoint is due after this many events, or if the changed states of partitions are this large."""
_CHECKPOINT_METADATA = b'{"$maxCount":2}'
_USUAL_METADATA = b'{"$acl":{}}'


class Signature(NamedTuple):
    """The `$v` in the metadata of everything that a projection writes."""

    id: int
    epoch: int
    version: int
    format: int

    def __str__(self) -> str:
        return ":".join(map(str, self))

    def continues(self, other: Signature) -> bool:
        """Return whether both belong to the same projection, without a reset in between."""
        return (self.id, self.epoch) == (other.id, other.epoch)


def read_signature(record: Record) -> Signature | None:
    """Return the signature of an event, or None if no projection wrote it."""
    try:
        return Signature(*map(int, json.loads(record.event.metadata)["$v"].split(":")))
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None


def stream_of(name: str, kind: str, partition: str = ROOT) -> str:
    """Return the name of one of a projection's own streams, such as `$projections-NAME-PARTITION-result`."""
    return f"{STREAM}{name}-{partition}-{kind}" if partition else f"{STREAM}{name}-{kind}"


class Progress:
    """A projection's work since its last checkpoint. Without `write`, it stores nothing."""

    checkpoint_type = "$ProjectionCheckpoint"

    def __init__(
        self, store: Store, name: str, signature: Signature, write: Callable[[Sequence[OwnEvent]], None] | None
    ) -> None:
        self._store = store
        self.name = name
        self.signature = signature
        self._write = write
        #: The tag of the last checkpoint, and that of the last handled event. None if there is none.
        self.checkpoint = self._read_tag()
        self.tag = self.checkpoint
        self._changed: dict[str, str] = {}
        self._unsaved_events = 0
        self._output: list[OwnEvent] = []
        # The last event number of each stream that is ready for output, including that in `_output`.
        self._numbers: dict[str, int] = {}

    def _last_checkpoint(self, partition: str) -> Record | None:
        if self._write is None:
            return None
        last = self._store.storage.last_event(stream_of(self.name, "checkpoint", partition))
        signature = last and read_signature(last)
        return last if signature and self.signature.continues(signature) else None

    def _read_tag(self) -> Tag | None:
        last = self._last_checkpoint(ROOT)
        if last is None:
            return None
        return {key: value for key, value in json.loads(last.event.metadata).items() if key != "$v"}

    def pair_of(self, partition: str) -> str | None:
        """Return the JSON of `[state, result]` of a partition, or None if it has had no event."""
        if partition in self._changed:
            return self._changed[partition]
        last = self._last_checkpoint(partition)
        data = "[]" if last is None else last.event.data.decode(errors="replace")
        return None if data == "[]" else data

    def advance(self, tag: Tag, partition: str | None, pair: str) -> None:
        """Record that an event was handled."""
        self.tag = tag
        self._unsaved_events += 1
        if partition is not None:
            self._changed[partition] = pair

    def metadata(self, tag: Tag, more: Mapping[str, Any] | None = None) -> bytes:
        """Return the metadata of an event that is written for the event at `tag`."""
        ours = {"$v": str(self.signature), **tag}
        return dump(ours | {key: value for key, value in (more or {}).items() if key not in ours})

    def emitted_metadata(self, tag: Tag, more: Mapping[str, Any], /) -> bytes:
        """Return the metadata of an event or link that the query emits."""
        return self.metadata(tag, more)

    def check_target(self, stream: str) -> bool:
        """Raise `Fault` if a stream cannot take output. Return True if the projection has not written to it yet."""
        if stream in self._numbers:
            return False
        if self._store.last_number(stream) == WIDE_TOMBSTONE:
            raise Fault(f"Stream {stream} is deleted. Cannot emit events to it")
        last = read_event(self._store, stream, -1)
        if not isinstance(last, Record):
            hidden = self._store.storage.last_event(stream)
            earlier = hidden and read_signature(hidden)
            return not (earlier and self.signature.continues(earlier)) or self._store.is_soft_deleted(stream)
        theirs = read_signature(last)
        ours = self.signature
        # An earlier projection of the same name may have left its streams.
        if not stream.startswith(STREAM):
            if theirs is None:
                raise Fault(
                    f"The '{stream}' stream managed by projection {ours.id} has been written to from the outside."
                )
            if theirs.id != ours.id:
                raise Fault(f"Multiple projections emitting to the same stream detected. Stream: '{stream}'.")
        return theirs is None or not ours.continues(theirs)

    def add(self, event: OwnEvent, metadata: bytes | None = None) -> int:
        """Add output for the next checkpoint, and return its event number. Raises as `check_target` does.

        `metadata` is for the stream, if this is its first event.
        """
        stream = event.stream
        if stream not in self._numbers:
            if self.check_target(stream):
                usual = RIGHTS if stream.startswith("$") else _USUAL_METADATA
                self._output.append(first_metadata(self._store, stream, metadata or usual))
            self._numbers[stream] = self._store.last_number(stream)
        self._output.append(event)
        self._numbers[stream] += 1
        return self._numbers[stream]

    def track(self, stream: str) -> None:
        """Note a stream that is to be deleted with the projection."""
        tracked = stream_of(self.name, "emittedstreams")
        if self._store.is_soft_deleted(tracked) and tracked not in self._numbers:
            self._output.append(first_metadata(self._store, tracked, _USUAL_METADATA))
        self._numbers[tracked] = 0
        self._output.append(OwnEvent(tracked, "$StreamTracked", stream.encode()))

    @property
    def is_checkpoint_due(self) -> bool:
        """True if there is output, or much has changed."""
        if self._output or self._unsaved_events >= _MOST_EVENTS:
            return True
        return sum(len(pair) for partition, pair in self._changed.items() if partition) > _MOST_CHARACTERS

    def save(self) -> None:
        """Write the output, the changed states and the tag, all or nothing. Raises `Fault`."""
        try:
            if self._write is None or self.tag is None or not self._unsaved_events:
                return
            metadata = self.metadata(self.tag)
            pairs = {partition: pair for partition, pair in self._changed.items() if partition}
            for partition, pair in (pairs | {ROOT: self.pair_of(ROOT) or "[]"}).items():
                stream = stream_of(self.name, "checkpoint", partition)
                kind = "$Checkpoint" if partition else self.checkpoint_type
                self.add(OwnEvent(stream, kind, pair.encode(), metadata, is_json=True), _CHECKPOINT_METADATA)
            self._write(self._output)
            self.checkpoint = self.tag
            self._unsaved_events = 0
            self._changed.clear()
        finally:
            self._output = []
            self._numbers = {}


class Engine2Progress(Progress):
    """The progress of a projection of engine 2, which signs nothing that it emits, and holds it until a checkpoint."""

    checkpoint_type = "$ProjectionCheckpoint.V2"

    def emitted_metadata(self, _tag: Tag, _more: Mapping[str, Any], /) -> bytes:
        return b""

    def check_target(self, stream: str) -> bool:
        # It cannot tell its own events from those of others, so it appends after any.
        if stream.startswith(STREAM) or self._store.last_number(stream) == WIDE_TOMBSTONE:
            return super().check_target(stream)
        return stream not in self._numbers and self._store.is_soft_deleted(stream)

    @property
    def is_checkpoint_due(self) -> bool:
        return self._unsaved_events >= _MOST_EVENTS
