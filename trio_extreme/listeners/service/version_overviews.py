"""The listeners in the versions of read models, for `listeners` and the page of `browse`. It changes nothing.

A version that cannot be read is left out, because it may belong to another team. The callers name such schemas.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import trio

from trio_extreme.checkpoints.driver_store import DriverStore
from trio_extreme.checkpoints.sql.store import SqlCheckpoints
from trio_extreme.checkpoints.survey import open_survey
from trio_extreme.checkpoints.version import read_model_of
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.service.overview import Overview, load_reports, read_overview


class VersionOverview(NamedTuple):
    """One schema that is named like a version."""

    schema: str
    #: Whether a replica has published its status there lately.
    is_running: bool
    overview: Overview


async def load_versions(
    store: SqlCheckpoints[Any], schemas: Sequence[str], *, with_idle: bool, seconds: float = math.inf
) -> list[VersionOverview]:
    """Return those versions among the schemas that can be read within this time."""
    versions = sorted(filter(read_model_of, schemas))
    if not versions:
        await trio.lowlevel.checkpoint()
        return []
    assert isinstance(store, DriverStore)
    # If time runs out, the previous versions of one read model must not have hidden the latest of another.
    latest = {read_model_of(schema): schema for schema in versions}.values()
    versions.sort(key=lambda schema: schema not in latest)
    found = []
    with trio.move_on_after(seconds), suppress(CheckpointError):
        async with open_survey(store) as session:
            for schema in versions:
                with suppress(CheckpointError):
                    await session.turn_to(schema)
                    is_running = bool(await load_reports(session))
                    if is_running or with_idle:
                        found.append(VersionOverview(schema, is_running, await read_overview(session)))
    return sorted(found, key=lambda version: version.schema)
