"""Filters, each with a function that says which records match it."""

from collections.abc import Callable
from typing import NamedTuple

from trio_extreme import Filter
from trio_extreme.embedded.storage.records import Record


class FilterCase(NamedTuple):
    """A filter, and the function that says the same."""

    filter: Filter
    matches: Callable[[Record], bool]


FILTERS = (
    FilterCase(Filter.by_stream("s"), lambda record: record.stream in ("sole", "shared")),
    FilterCase(Filter.by_stream("pipe", "$$"), lambda record: record.stream == "pipe" or record.stream[:2] == "$$"),
    FilterCase(Filter.by_stream(regex="^(re|do)"), lambda record: record.stream in ("reborn", "doomed")),
    FilterCase(Filter.by_stream(regex="o.e$"), lambda record: record.stream == "sole"),
    FilterCase(Filter.by_type("$"), lambda record: record.type[0] == "$"),
    FilterCase(Filter.exclude_system(), lambda record: record.type[0] != "$"),
    # Nothing matches, so only checkpoints arrive.
    FilterCase(Filter.by_type("never"), lambda record: record.type == "never"),
)
"""They match anything from most of the log to none of it."""

BRIEF_STREAM = "brief"
"""It keeps only its last event."""

BRIEF = FilterCase(Filter.by_stream("brief"), lambda record: record.stream in ("brief", "brief-kept"))
BRIEF_BY_INDEX = BRIEF._replace(filter=Filter.by_index("$idx-ce-brief"))
"""Scavenges remove most of these events."""

EVENTS = 5
"""Skipped events between two checkpoints. A day is too short for the library's 10,000."""
