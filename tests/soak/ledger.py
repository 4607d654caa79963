"""Records written and delivered events, and compares them with the store at the end.

An event is known by one number, its `code`, which is also its id. Codes are kept in arrays, eight bytes an event, so
that hours of them neither hide the growth of the process nor keep the garbage collector busy.
"""

from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from uuid import UUID

from trio_extreme import Event, LogEvent, NewEvent, Position

OURS = "soak-"
"""The prefix of the soak's streams. The log has others too."""
_WRITER_SHIFT = 40


def make_id(writer: int, sequence: int) -> UUID:
    """Return the id of a writer's event. Writers are numbered from 1, because an id of zeros is refused."""
    return UUID(int=writer << _WRITER_SHIFT | sequence)


def codes_of(events: Iterable[NewEvent]) -> list[int]:
    return [event.id.int for event in events]


def _describe(code: int) -> str:
    return f"event {code & (1 << _WRITER_SHIFT) - 1} of writer {code >> _WRITER_SHIFT}"


@dataclass(frozen=True)
class Verdict:
    """The result of a run. `strange` counts events that nothing can explain, such as a stored one that was refused."""

    written: int
    delivered: int
    lost: int
    doubled: int
    out_of_order: int
    strange: int

    @property
    def faultless(self) -> bool:
        return not (self.lost or self.doubled or self.out_of_order or self.strange)


class Ledger:
    """Everything known of the events. `complain` gets each problem in words, when it is noticed."""

    def __init__(self, complain: Callable[[str], None]) -> None:
        self.complain = complain
        self._known: dict[str, array[int]] = defaultdict(lambda: array("Q"))
        self._doubtful = array("Q")
        self._refused = array("Q")
        self._trails: list[Trail] = []
        self.acknowledged_events = 0
        self.strange = 0

    @property
    def doubtful_events(self) -> int:
        """The number of events with an unknown outcome."""
        return len(set(self._doubtful))

    # --- results of writers

    def acknowledged(self, stream: str, first: int, codes: Sequence[int]) -> None:
        """These events have the numbers from `first` on."""
        self.acknowledged_events += len(codes)
        for number, code in enumerate(codes, first):
            self.learn(stream, number, code, "a writer was told")

    def doubtful(self, codes: Iterable[int]) -> None:
        """Note events with an unknown outcome."""
        self._doubtful.extend(codes)

    def refused(self, codes: Iterable[int]) -> None:
        """Note events that were not written by this attempt. Earlier doubts remain."""
        self._refused.extend(codes)

    # --- events of consumers

    def trail(self, name: str, stream: str, *, live: bool = False) -> Trail:
        """Return the record of one consumer of one stream."""
        trail = Trail(self, name, stream, live=live)
        self._trails.append(trail)
        return trail

    def length(self, stream: str) -> int:
        """Return how many events the stream has, as far as is known."""
        return len(self._known[stream])

    def behind(self) -> list[str]:
        """Describe the consumers that have not received all known events."""
        return [str(trail) for trail in self._trails if trail.lacks(len(self._known[trail.stream]))]

    def delivered(self) -> int:
        """Return how many events all consumers have received."""
        return sum([trail.delivered for trail in self._trails])

    def report_strange(self, text: str) -> None:
        self.strange += 1
        self.complain(text)

    def learn(self, stream: str, number: int, code: int, who: str) -> None:
        """Check that everybody reports the same event at a number."""
        known = self._known[stream]
        if number >= len(known):
            known.extend([0] * (number + 1 - len(known)))
        if known[number] not in (0, code):
            other = _describe(known[number])
            self.report_strange(f"{stream}/{number}: {who} {_describe(code)}, but it was {other}")
        known[number] = code

    # --- events in the store

    def judge(self, stored: Mapping[str, Sequence[int]]) -> Verdict:
        """Compare all records with the codes of each stream's stored events."""
        lost = sum([self._missing_from_store(stream, stored.get(stream, ())) for stream in self._known])
        lost += sum([trail.lost(len(stored.get(trail.stream, ()))) for trail in self._trails])
        doubled = self._stored_twice(stored) + sum([trail.doubled for trail in self._trails])
        self._find_refused_events(stored)
        return Verdict(
            written=sum(map(len, stored.values())),
            delivered=self.delivered(),
            lost=lost,
            doubled=doubled,
            out_of_order=sum([trail.out_of_order for trail in self._trails]),
            strange=self.strange,
        )

    def _missing_from_store(self, stream: str, stored: Sequence[int]) -> int:
        known = self._known[stream]
        for number, (code, there) in enumerate(zip(known, stored, strict=False)):
            if code not in (0, there):
                self.report_strange(f"{stream}/{number}: stored is {_describe(there)}, but it was {_describe(code)}")
        missing = len(known) - len(stored)
        if missing > 0:
            self.complain(f"{stream}: {missing} events are not in the store that were acknowledged or seen")
        return max(0, missing)

    def _stored_twice(self, stored: Mapping[str, Sequence[int]]) -> int:
        codes = sorted(chain.from_iterable(stored.values()))
        twice = [code for code, following in pairwise(codes) if code == following]
        for code in twice:
            self.complain(f"{_describe(code)} is in the store twice")
        return len(twice)

    def _find_refused_events(self, stored: Mapping[str, Sequence[int]]) -> None:
        refused = set(self._refused) - set(self._doubtful)
        for code in chain.from_iterable(stored.values()):
            if code in refused:
                self.report_strange(f"{_describe(code)} is in the store, and its writer was told that it is not")


class Trail:
    """The events that one consumer received from one stream.

    A catch-up consumer has to receive all of it. A `live` one may begin anywhere, and skip events once after each
    reported gap.
    """

    def __init__(self, ledger: Ledger, name: str, stream: str, *, live: bool) -> None:
        self._ledger = ledger
        self._name = name
        self.stream = stream
        self._may_skip = live
        #: The number of the event that should come next.
        self.reached = 0
        self._missing: set[int] = set()
        self.delivered = 0
        self.doubled = 0
        self.out_of_order = 0

    def __str__(self) -> str:
        return f"{self._name} is at {self.reached} of {self.stream}"

    def lacks(self, total: int) -> int:
        """Return how many events should have come since the last one; below 0 there were too many."""
        return 0 if self._may_skip else total - self.reached

    def gap_reported(self) -> None:
        """Note a reported gap before the next event."""
        self._may_skip = True

    def take(self, event: Event) -> None:
        self.saw(event.number, event.id.int)

    def saw(self, number: int, code: int) -> bool:
        """Record an event, and return whether it was the expected one."""
        self.delivered += 1
        self._ledger.learn(self.stream, number, code, f"{self._name} saw")
        if self._may_skip and number > self.reached:
            self.reached = number
        self._may_skip = False
        if number == self.reached:
            self.reached += 1
            return True
        self._record_unexpected(number)
        return False

    def _record_unexpected(self, number: int) -> None:
        where = f"{self._name}: {self.stream}/{number} came, where {self.reached} was to come"
        if number > self.reached:
            self._missing.update(range(self.reached, number))
            self.reached = number + 1
        elif number in self._missing:
            self._missing.discard(number)
            self.out_of_order += 1
            where += ", late"
        else:
            self.doubled += 1
            where += ", again"
        self._ledger.complain(where)

    def lost(self, total: int) -> int:
        """Return how many events never came."""
        behind = self.lacks(total)
        if behind < 0:
            self._ledger.report_strange(
                f"{self._name}: saw {-behind} events of {self.stream} that are not in the store"
            )
        lost = len(self._missing) + max(0, behind)
        if lost:
            first = min(self._missing, default=self.reached)
            self._ledger.complain(f"{self._name}: {lost} events of {self.stream} never came, the first {first}")
        return lost


class LogTrail:
    """The events that one consumer received from the log: a trail for each stream, and positions that only go up."""

    def __init__(self, ledger: Ledger, name: str, *, live: bool = False) -> None:
        self._ledger = ledger
        self._name = name
        self._live = live
        self._trails: dict[str, Trail] = {}
        self._position: Position | None = None

    def trail(self, stream: str) -> Trail:
        """Return the trail of one stream, whose events are expected from now on."""
        trail = self._trails.get(stream)
        if trail is None:
            trail = self._trails[stream] = self._ledger.trail(self._name, stream, live=self._live)
        return trail

    def gap_reported(self) -> None:
        for trail in self._trails.values():
            trail.gap_reported()

    def take(self, event: LogEvent) -> None:
        if event.stream.startswith(OURS):
            self.saw(event.stream, event.number, event.id.int, event.position)

    def saw(self, stream: str, number: int, code: int, position: Position) -> None:
        trail = self.trail(stream)
        in_turn = trail.saw(number, code)
        if in_turn and self._position is not None and position <= self._position:
            trail.out_of_order += 1
            self._ledger.complain(f"{self._name}: {stream}/{number} at {position} came after {self._position}")
        self._position = position
