"""Translates links, `number@stream`, to the numbers that their events have on the target.

A link to an event that is not copied gets a number that no event has. Otherwise it would lead to the event that moves
up. A gap is recorded only with the first event after it, so until then the source is asked.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import last_event, last_number, retry
from trio_extreme.copying.numbers import Numbers
from trio_extreme.copying.selection import Selection, metadata_stream_of
from trio_extreme.errors import EventNotFound, StreamDeleted, StreamNotFound
from trio_extreme.model.values import MAX_NUMBER

_GONE = MAX_NUMBER - 1


@dataclass
class Links:
    """The links of one copy."""

    source: Connection
    target: Connection
    numbers: Numbers
    selection: Selection

    async def translate(self, data: bytes) -> bytes:
        """Return the data to write for a link."""
        if (link := _parse(data)) is None:
            return data
        stream, number = link
        at = await self.numbers.find(stream, number)
        if at is not None and self._may_be_lost(stream, number):
            with suppress(StreamDeleted):
                if at > await last_number(self.target, stream) and await self._is_missing(stream, number):
                    at = None
        return data if at == number else _encode(stream, at)

    async def is_translation(self, data: bytes, copy: bytes) -> bool:
        """Return whether `copy` is right for a link with this data. Unlike `translate`, this only reads."""
        if (link := _parse(data)) is None:
            return copy == data
        stream, number = link
        at = await self.numbers.find(stream, number)
        if copy == (data if at == number else _encode(stream, at)):
            return True
        is_dead = copy == _encode(stream, None)
        return is_dead and self._may_be_lost(stream, number) and await self._is_missing(stream, number)

    def _may_be_lost(self, stream: str, number: int) -> bool:
        """Return whether this event can be in a gap that is not recorded yet."""
        is_copied = not stream.startswith("$") and self.selection.includes(stream)
        return is_copied and number < _GONE and not self.numbers.has_passed(stream, number)

    async def _is_missing(self, stream: str, number: int) -> bool:
        """Return whether an event is left out, hidden or gone, and not just still to be written."""
        try:
            with suppress(EventNotFound, StreamNotFound):
                event = await retry(self.source.read_event, stream, number, resolve_links=False)
                return self.selection.convert(event) is None
            if (last := await last_event(self.source, stream)) is not None:
                return number < last.number
            # Only metadata can hide all events of a stream.
            return await last_event(self.source, metadata_stream_of(stream)) is not None
        except StreamDeleted:
            return True


def _parse(data: bytes) -> tuple[str, int] | None:
    number, _, stream = data.decode(errors="replace").partition("@")
    return (stream, int(number)) if number.isdecimal() and stream and len(number) <= len(str(MAX_NUMBER)) else None


def _encode(stream: str, number: int | None) -> bytes:
    return f"{_GONE if number is None else number}@{stream}".encode()
