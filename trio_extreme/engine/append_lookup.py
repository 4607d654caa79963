"""Finds out whether the events of an append without an answer are in their stream.

A server recognises a retry by the event ids if the expected version is a number. Otherwise it only knows recent ids,
and forgets them when it restarts. So we read the stream backwards and look for the events.

It is harder to prove that they are missing. This is certain once every event was seen down to the lowest number that
they can have, or down to events that are much older than the append. One such event is not enough: the events of an
explicit transaction have the time when they were written, not committed, so newer events can have lower numbers.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from math import inf

from trio_extreme.errors import StreamNotFound
from trio_extreme.model.values import MAX_READ
from trio_extreme.operations.reading import LAST, SearchStream, StreamPage

MAX_EVENTS = MAX_READ
MAX_BYTES = 16 * 1024 * 1024
"""The limits of a search that knows no lowest number."""

SURELY_OLDER = 300.0
"""How many seconds an event must be older than the append, because the server's clock may differ from ours."""

OLD_EVENTS = 512
OLD_BYTES = 4 * 1024 * 1024
"""How many older events in a row prove that the newer ones are missing. Slow transactions rarely have more."""


class AppendLookup:
    """Reads a stream once for all appends to it that wait for the result.

    Send `operation` and pass its page to `take` until `done`. An append that is then neither found nor absent
    stays uncertain.

    `appends` has the event ids of each append. `oldest` is the time when the first of them began, in seconds since
    1970. `floor` is the lowest number that the events can have.
    """

    def __init__(self, stream: str, appends: Iterable[Sequence[bytes]], oldest: float, floor: int = 0) -> None:
        self._stream = stream
        # How often each id must still be found: an append can have one event several times.
        self._missing: Counter[bytes] = Counter()
        for ids in appends:
            self._missing |= Counter(ids)
        self._old_before = oldest - SURELY_OLDER
        self._floor = floor
        # The ids that were found, by event number.
        self._found: dict[int, bytes] = {}
        self._next = LAST
        self._expected: int | None = None
        #: The last number of the stream, -1 if it does not exist.
        self.last_number = -1
        # Every event from this number up was seen.
        self._lowest: float = inf
        # The last events in a row that are older than the append.
        self._old_events = 0
        self._old_bytes = 0
        self._complete = False
        self._events = 0
        self._bytes = 0
        self.done = not self._missing

    def operation(self, count: int, *, require_master: bool | None = True) -> SearchStream:
        """Make the request for the next `count` events at most."""
        most = count if self._floor else min(count, MAX_EVENTS - self._events)
        return SearchStream(
            self._stream, self._next, most, backwards=True, resolve_links=False, require_master=require_master
        )

    def take(self, page: StreamPage) -> None:
        """Search a page."""
        self._events += len(page.events)
        self._bytes += page.size
        if self._expected is None:
            self._expected = page.last_number
            self.last_number = self._expected
        gapless = True
        for event in page.events:
            gapless = gapless and event.number == self._expected
            self._expected = event.number - 1
            # Without a creation time it is zero, and the event may be new.
            if 0 < event.created.timestamp() < self._old_before:
                self._old_events += 1
                self._old_bytes += len(event.data) + len(event.metadata)
            else:
                self._old_events = 0
                self._old_bytes = 0
            if gapless:
                self._lowest = event.number
            if self._missing[event.id_bytes]:
                self._missing[event.id_bytes] -= 1
                self._found[event.number] = event.id_bytes
        self._next = page.next
        old_enough = self._old_events >= (1 if page.is_end else OLD_EVENTS) or self._old_bytes >= OLD_BYTES
        self._complete = self.last_number < self._floor or (gapless and (self._lowest <= self._floor or old_enough))
        too_long = not self._floor and (self._events >= MAX_EVENTS or self._bytes >= MAX_BYTES)
        exhausted = page.is_end or too_long
        self.done = self._complete or not gapless or not self._missing.total() or exhausted

    def not_found(self, error: StreamNotFound) -> None:
        """Note that there is no stream. If it was soft-deleted, the events may have been deleted with it."""
        if error.last_number is not None:
            self.last_number = error.last_number
            self._complete = error.last_number < self._floor
        self.done = True

    def give_up(self) -> None:
        """Note that the stream cannot be read, so that events that were not found stay uncertain."""
        self.done = True

    def numbers_of(self, ids: Sequence[bytes]) -> tuple[int, int] | None:
        """Return the first and last event number of an append, if all its events were found in a row."""
        for first, event_id in self._found.items():
            if event_id in ids[:1] and all(self._found.get(number) == each for number, each in enumerate(ids, first)):
                return first, first + len(ids) - 1
        return None

    def is_absent(self, ids: Sequence[bytes], floor: int = 0) -> bool:
        """True if it is certain that none of these events, whose numbers would be at least `floor`, was written."""
        return bool(ids) and set(ids).isdisjoint(self._found.values()) and (self._complete or self._lowest <= floor)
