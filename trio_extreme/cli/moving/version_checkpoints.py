"""Finds the versions of read models that have the checkpoints which `translate --postgres` was given.

Rule 1: only the versions that `--versions` chooses are translated, because others may follow another server.
Rule 2: every other version that has such a checkpoint, or may have one, is named.
Rule 3: those other versions never make the command fail or wait for long. They may belong to other services.
"""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from trio_extreme.checkpoints.sql.store import OBSERVER, open_session
from trio_extreme.checkpoints.version import read_model_of
from trio_extreme.cli.shared.database import Database
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.output import notice, quote
from trio_extreme.cli.shared.schemas import in_schema, list_schemas
from trio_extreme.errors import CheckpointError
from trio_extreme.net.waits import waiting_for

_SEARCH_TIME = 5.0
"""Seconds for each query whose result only goes into a notice."""


class StoredCheckpoint(NamedTuple):
    """A checkpoint to translate."""

    name: str
    #: The schema of its version, or None for the checkpoint table on the search path.
    version: str | None = None


async def find_checkpoints(database: Database, names: Sequence[str], prefixes: Sequence[str]) -> list[StoredCheckpoint]:
    """Return the checkpoints to translate. A name is missing if only versions that were not chosen have it."""
    with waiting_for(f"the schemas of {database.store}"):
        on_path, schemas = await (list_schemas(database) if prefixes else _try_list_schemas(database))
    for prefix in prefixes:
        if not any(_is_chosen(schema, [prefix]) for schema in schemas):
            problem = f"--versions: no version begins with {prefix!r}; nothing was changed"
            raise CommandFailed(problem, f"trio-extreme versions {database.flag}")
    others = sorted(schema for schema in schemas if schema != on_path)
    chosen = [schema for schema in others if _is_chosen(schema, prefixes)]
    left_out = await _report_left_out(database, names, [each for each in others if each not in chosen])
    if not (chosen or left_out):
        return list(map(StoredCheckpoint, names))
    found = []
    for schema in chosen if on_path is None else [on_path, *chosen]:
        with waiting_for(f"the checkpoints in schema {schema}"):
            stored = await _load_names(database, schema)
        found += [StoredCheckpoint(name, None if schema == on_path else schema) for name in names if name in stored]
    # The attempt to translate these explains that they do not exist.
    known = left_out | {each.name for each in found}
    return found + [StoredCheckpoint(name) for name in names if name not in known]


def _is_chosen(schema: str, prefixes: Sequence[str]) -> bool:
    """Return whether a schema begins with a prefix. `page_v` means the versions of `page`, not of `page_views`."""
    patterns = [re.escape(prefix) + ("[0-9]" if prefix.endswith("_v") else "") for prefix in prefixes]
    return any(re.match(pattern, schema) for pattern in patterns)


async def _try_list_schemas(database: Database) -> tuple[str | None, Sequence[str]]:
    with trio.move_on_after(_SEARCH_TIME), suppress(CheckpointError):
        return await list_schemas(database)
    notice("it is unknown whether versions of read models have checkpoints with these names: none is translated")
    return None, []


async def _report_left_out(database: Database, names: Sequence[str], schemas: Sequence[str]) -> set[str]:
    """Name the versions among the schemas that have one of these checkpoints. Return the names that they have."""
    versions = []
    found: set[str] = set()
    for schema in filter(read_model_of, schemas):
        stored = await _try_load_names(database, schema)
        if stored is None:
            notice(f"not translated: {schema}, whose checkpoints cannot be read, and may have these names")
        elif shared := set(names).intersection(stored):
            versions.append(schema)
            found |= shared
    if versions:
        options = sorted({f"--versions {quote(f'{read_model_of(schema)}_v')}" for schema in versions})
        notice(
            f"not translated: the checkpoints with these names in {', '.join(versions)}. Unless those versions follow "
            f"another server, repeat the command with {' '.join(options)}"
        )
    return found


async def _try_load_names(database: Database, schema: str) -> Collection[str] | None:
    with trio.move_on_after(_SEARCH_TIME), suppress(CheckpointError):
        return await _load_names(database, schema)
    return None


async def _load_names(database: Database, schema: str) -> Collection[str]:
    async with open_session(in_schema(database, schema).store, OBSERVER) as session:
        return await session.load_all()
