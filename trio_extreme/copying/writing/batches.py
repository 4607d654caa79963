"""Cuts the events of a stream into appends that every server and proxy accepts."""

import sys
from collections.abc import Iterator, Sequence

from trio_extreme.model.events import NewEvent

APPEND_BYTES = 1_000_000
"""The size of an append, unless one event is larger. Servers before 25.1 accept 1 MiB over gRPC, and so does nginx."""

_EVENT_OVERHEAD = 128
"""Bytes for the id and the framing of an event."""


def cut_into_appends(
    events: Sequence[NewEvent], *, most_events: int = sys.maxsize, most_bytes: int = APPEND_BYTES
) -> Iterator[slice]:
    """Yield the slice of `events` for each append, in order. An event above `most_bytes` is alone in its own."""
    start = 0
    total = 0
    for index, event in enumerate(events):
        # A character of a type can take more than one byte.
        size = len(event.data) + len(event.metadata) + 2 * len(event.type) + _EVENT_OVERHEAD
        if index > start and (total + size > most_bytes or index - start == most_events):
            yield slice(start, index)
            start = index
            total = 0
        total += size
    if events:
        yield slice(start, len(events))
