"""Warns if a listener skips events of its stream, because they were hidden before it read them.

The main loop and the feeds of partitions call it for each list of events. A gap in the event numbers is all that it
needs, so it makes no request, and costs nothing per event. Positions in the log show no such gaps.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

from trio_extreme.listeners.diagnostics.projection_resets import ResetWatch
from trio_extreme.listeners.run_state import Run
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.warning_codes import with_code

logger = logging.getLogger("trio_extreme.listeners")


def warn_of_hidden_events(events: Sequence[Any], after: Any, source: Source, run: Run, resets: ResetWatch) -> None:
    """Log the first gap of a run. `events` follow the event number `after`, and `resets` has seen them."""
    if after in (None, source.rebuilt, source.beginning):
        # At its first start and after a rebuild, a listener begins with whatever the stream still has.
        after = events[0].checkpoint - 1
    if events[-1].checkpoint - after <= len(events):
        return
    for event in events:
        is_gap = event.checkpoint > after + 1 and not resets.has_reported(event.checkpoint)
        if is_gap and run.is_first_report("hidden-events"):
            logger.warning(
                "%s skips events %d to %d of %r, which expired or were truncated or deleted before it read them. If "
                "it needs every event, raise max_age or max_count, and let it catch up before you remove events",
                *(run.waits.who, after + 1, event.checkpoint - 1, source.stream),
                extra=with_code("hidden-events"),
            )
        after = event.checkpoint
