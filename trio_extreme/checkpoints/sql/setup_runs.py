"""Decides whether a store's `setup` has to run, from a record of the texts that have run. It does no I/O.

The record is stored data: format 1. `postgres/setup.py` and `sqlite_setup.py` keep it beside the checkpoints.

Rule 1: a text runs if it is new, however many listeners and replicas share it.
Rule 2: a text runs again if a listener starts with it after a text that has run later. That is a rollback, which needs
its own views and functions back. A listener that only reconnects leaves those of a newer release alone.
Rule 3: a text runs again if a table, index or view that it names has been dropped.
Rule 4: a text runs again if a listener has no checkpoint, and a table that it names has been emptied. The read model is
being built anew, and needs its seed rows.
"""

import json
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from hashlib import sha256
from typing import Final

from trio_extreme.errors import InvalidArgument

HEADING: Final = "trio_extreme setup runs, format 1: "

_MOST_UNUSED = 20
"""So many texts are kept after their last listener has changed its text, because old replicas may still use them."""


@dataclass
class _Run:
    checksum: str
    #: The listeners whose latest start had this text.
    listeners: list[str]
    #: The objects that the text names, each with whether it was a table with rows after the run.
    objects: dict[str, bool]


class SetupRuns:
    """The record of one table of checkpoints. It is one line of `text`, whose other lines it keeps."""

    def __init__(self, text: str) -> None:
        self._other_lines: list[str] = []
        # Ordered by the time of their latest run.
        self._runs: list[_Run] = []
        for line in text.splitlines():
            if not line.startswith(HEADING):
                self._other_lines.append(line)
                continue
            # Without a record, each text runs once more, and so repairs it.
            with suppress(ValueError, TypeError, KeyError):
                stored = json.loads(line.removeprefix(HEADING))
                self._runs = [_Run(each["checksum"], list(each["listeners"]), dict(each["objects"])) for each in stored]

    def __str__(self) -> str:
        return "\n".join([*self._other_lines, HEADING + json.dumps([asdict(run) for run in self._runs])])

    def is_due(
        self,
        checksum: str,
        starting: Collection[str],
        objects: Collection[str],
        is_built_anew: Callable[[list[str]], bool],
    ) -> bool:
        """Return whether a text has to run. `starting` has the listeners that start, and not those that reconnect.

        `objects` are those that the text names and that exist. `is_built_anew` applies rule 4 to some of them.
        """
        run = self._find(checksum)
        if run is None or any(name not in objects for name in run.objects):
            return True
        if any(name in starting for later in self._runs[self._runs.index(run) + 1 :] for name in later.listeners):
            return True
        filled = [name for name, had_rows in run.objects.items() if had_rows]
        return bool(filled) and is_built_anew(filled)

    def note_run(self, checksum: str, listener: str, objects: Mapping[str, bool]) -> None:
        """Note that a listener has run a text, which has left these objects."""
        former = self._find(checksum)
        if former is not None:
            self._runs.remove(former)
        self._runs.append(_Run(checksum, [] if former is None else former.listeners, dict(objects)))
        self.note_start(checksum, listener)

    def note_start(self, checksum: str, listener: str) -> bool:
        """Note that a listener has started with a text that has run. Return whether the record has changed."""
        run = self._find(checksum)
        assert run is not None
        if listener in run.listeners:
            return False
        for other in self._runs:
            other.listeners = [name for name in other.listeners if name != listener]
        run.listeners.append(listener)
        for unused in [each for each in self._runs if not each.listeners][:-_MOST_UNUSED]:
            self._runs.remove(unused)
        return True

    def _find(self, checksum: str) -> _Run | None:
        return next((run for run in self._runs if run.checksum == checksum), None)


def checksum_of(setup: str, schema: str) -> str:
    """Return the checksum of a text that creates its tables in this schema."""
    return sha256(f"{schema}\0{setup}".encode()).hexdigest()[:16]


def changes_connection(what: str, alternative: str = "") -> InvalidArgument:
    """Return the error for a `setup` whose effect the other connections would lack."""
    return InvalidArgument(
        f"setup runs only once, so other connections would lack {what}: move those statements from setup= to "
        f"configure=, which runs on each connection{alternative and '. '}{alternative}"
    )
