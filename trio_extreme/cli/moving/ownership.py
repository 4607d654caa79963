"""Keeps a plain `import` from changing the metadata of the target's own streams, which includes deleting them.

Rule 1: a stream is the target's own if it shows an event or has metadata that the input lacks. The input may have those
further on, so its metadata waits until all of them have come.
Rule 2: the default ACL, and the metadata of `$all` and of projected streams, apply to all streams. They wait if the
target has any stream of its own.
Rule 3: a mirror has no streams of its own, unless one is longer than it was on the source when that deleted it.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from trio_extreme.cli.moving.truncation import InputEvent, with_truncation
from trio_extreme.copying.reading.servers import Server
from trio_extreme.copying.reading.system_streams import is_programs_own, is_projected
from trio_extreme.copying.selection import is_soft_delete, parse_metadata
from trio_extreme.copying.writing.metadata import without_truncation
from trio_extreme.model.events import Event, NewEvent
from trio_extreme.model.metadata import SETTINGS, DefaultAcl, is_metastream, metastream, stream_of
from trio_extreme.model.values import ALL

_PROJECTED_METADATA = {"$acl": {"$r": "$all", "$mr": "$all"}}
"""What a standard projection sets when it first writes to a stream, and with a `$tb` after a reset."""


def holds_metadata(stream: str) -> bool:
    """Return whether the last event of a stream sets permissions or limits."""
    return is_metastream(stream) or stream == SETTINGS


def is_set_by_operator(stream: str, event: Event | NewEvent) -> bool:
    """Return whether an event sets other rights or limits on a projected stream than its projection does."""
    if not (is_metastream(stream) and is_projected(stream_of(stream))):
        return False
    return without_truncation(event) not in ({}, _PROJECTED_METADATA)


@dataclass(kw_only=True)
class Ownership:
    """Passes events on to `append`, and metadata only if it changes no stream of the target's own."""

    target: Server
    append: Callable[[Sequence[InputEvent]], Awaitable[None]]
    #: Says whether a stream of the target shows events that the input has not had so far.
    has_others: Callable[[str], Awaitable[bool]]
    #: The lengths that deleted streams had on the source, as far as the input has told them.
    source_lengths: Mapping[str, int]
    is_mirror: bool
    may_delete: bool
    # The last metadata that is not written, by the stream that is to hold it; and the ids of all metadata so far.
    _held: dict[str, InputEvent] = field(default_factory=dict)
    _seen: set[bytes] = field(default_factory=set)

    async def write(self, batch: Sequence[InputEvent]) -> None:
        """Take events of one stream."""
        stream = batch[0].stream
        if not holds_metadata(stream):
            await self.append(batch)
            if metastream(stream) in self._held and (self.is_mirror or not await self.has_others(stream)):
                await self._release(metastream(stream))
            return
        for item in batch:
            self._seen.add(item.event.id_bytes)
            self._held[stream] = item
            await self._release(stream)

    async def find_withheld(self) -> list[str]:
        """At the end: return the streams that the input's metadata would change, unless the user expects that."""
        held = self._held.items()
        return [stream_of(name) for name, item in held if self._differs(item, await self.target.last_event(name))]

    def _differs(self, item: InputEvent, stored: Event | None) -> bool:
        new = item.event
        if item.stream == SETTINGS:
            return stored is None or DefaultAcl.parse(stored.data) != DefaultAcl.parse(new.data)
        if is_soft_delete(new):
            return self.may_delete and not is_soft_delete(stored)
        truncates = parse_metadata(new).truncate_before not in (None, parse_metadata(stored).truncate_before)
        return (truncates and self.may_delete) or without_truncation(new) != without_truncation(stored)

    async def _release(self, name: str) -> None:
        item = self._held[name]
        stored = await self.target.last_event(name)
        if stored is None or stored.id_bytes != item.event.id_bytes:
            if not await self._may_replace(item, stored):
                return
            hidden = parse_metadata(stored).truncate_before
            if hidden and self._is_foreign(stored) and not parse_metadata(item.event).truncate_before:
                # Otherwise a mirror would uncover the events that it has deleted.
                item = with_truncation(item, hidden)
        del self._held[name]
        await self.append([item])

    async def _may_replace(self, item: InputEvent, stored: Event | None) -> bool:
        owner = stream_of(item.stream)
        if is_soft_delete(item.event):
            last = await self.target.last_number(owner)
            if last is not None and (not self.may_delete or last >= self.source_lengths.get(owner, last + 1)):
                return False
        elif is_soft_delete(stored) and self._is_foreign(stored):
            # Any metadata would revive the stream.
            return False
        if self.is_mirror:
            return True
        if self._is_foreign(stored):
            return False
        if owner in (ALL, SETTINGS) or is_projected(owner):
            return not await self._has_own_streams()
        return not await self.has_others(owner)

    def _is_foreign(self, stored: Event | None) -> bool:
        if stored is None or stored.id_bytes in self._seen:
            return False
        return not is_projected(stream_of(stored.stream)) or is_set_by_operator(stored.stream, stored)

    async def _has_own_streams(self) -> bool:
        async for page in self.target.log():
            for stream in dict.fromkeys(event.stream for event in page):
                if is_programs_own(stream) and await self.has_others(stream):
                    return True
        return False
