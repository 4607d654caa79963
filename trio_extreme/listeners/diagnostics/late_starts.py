"""Warns if a rebuild or a new version fills an empty read model from a `start` that omits earlier events.

That happens to a program that has passed the position of its previous consumer as `start`.
"""

import logging

from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.warning_codes import with_code

logger = logging.getLogger("trio_extreme.listeners")


def warn_of_late_start(subject: str, source: Source) -> None:
    """Log a WARNING unless `start` is the beginning. `subject` names the rebuild or the version."""
    if source.rebuilt != source.beginning:
        logger.warning(
            "%s begins at start=%s, so its read model lacks all earlier events of %r. If it needs them, and its "
            "handler has no side effects, remove start= and call rebuild()",
            *(subject, source.start, source.stream),
            extra=with_code("late-start"),
        )


def warn_of_late_version(who: str, source: Source, session: Session | None) -> None:
    """Do the same for a listener's first start, if its store has a version. Only one replica must call this."""
    if isinstance(session, PostgresSession) and session.version is not None:
        warn_of_late_start(f"the new version of {who}", source)
