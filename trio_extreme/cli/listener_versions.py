"""Finds the listener that an action of `trio-extreme listeners` names, and its schema.

Rule 1: a listener on the search path always wins, because that is how a user selects a schema.
Rule 2: only a listing goes to a version by itself. During a deploy, a change could reach the wrong version.
"""

from collections.abc import Sequence
from typing import NamedTuple

from trio_extreme.checkpoints.sql.postgres.tables import NoCheckpointTable
from trio_extreme.cli.shared.database import GRANT_HINT, MISSING_GRANT, Database
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.output import notice, quote
from trio_extreme.cli.shared.schemas import in_schema, name_other_schemas
from trio_extreme.listeners.dead_letters.entries import DeadLetterEntry, entry_of
from trio_extreme.listeners.service.overview import UNKNOWN, Overview, load_overview
from trio_extreme.listeners.service.version_overviews import VersionOverview, load_versions
from trio_extreme.net.waits import waiting_for


class Request(NamedTuple):
    """An action, as the user has typed it."""

    action: str
    name: str
    #: The words after the name.
    arguments: Sequence[str]
    yes: bool
    #: The option that names the server, if the action needs one.
    server_flag: str = ""

    def command_for(self, database: Database) -> str:
        words = ["trio-extreme listeners", database.flag + self.server_flag, self.action]
        if self.action in ("discard", "fire", "drop") and not self.arguments:
            words.append("--all")
        if self.yes:
            words.append("--yes")
        return " ".join([*words, "--", quote(self.name), *map(quote, self.arguments)])


async def find_listener(database: Database, request: Request) -> tuple[Database, list[DeadLetterEntry]]:
    """Return the schema and the dead letters of the listener. Raises `CommandFailed` if there is no such listener."""
    name = request.name
    with waiting_for(f"the tables of {database.store}"):
        database, overview = await _find_schema(database, request)
    if overview.dead_letters is None:
        raise CommandFailed(f"{MISSING_GRANT}; nothing was changed", GRANT_HINT)
    if all(view.listener != name for view in overview.partitions):
        name_other_schemas(overview.other_schemas)
        raise CommandFailed(f"this database has no listener {name!r}", f"trio-extreme listeners {database.flag}")
    return database, list(map(entry_of, overview.dead_letters.get(name, [])))


async def _find_schema(database: Database, request: Request) -> tuple[Database, Overview]:
    """Return the schema to use, and its listeners. Raises `CommandFailed` if the user has to choose a version.

    If no version has the listener either, the result is the schema on the search path.
    """
    try:
        overview = await load_overview(database.store)
    except NoCheckpointTable as error:
        if chosen := await _choose_version(database, request, error.other_schemas):  # noqa: ASYNC120 - Ctrl-C wins
            return chosen
        name_other_schemas(error.other_schemas)
        raise
    states = {view.state for view in overview.partitions if view.listener == request.name}
    if not states:
        return await _choose_version(database, request, overview.other_schemas) or (database, overview)
    if states == {UNKNOWN} and request.action != "remove":
        # A service that has adopted versions keeps its previous checkpoint, for a rollback.
        for version in await load_versions(database.store, overview.other_schemas, with_idle=False):
            if _has(version, request.name):
                command = request.command_for(in_schema(database, version.schema))
                notice(f"not included: the listener with this name that runs in {version.schema}; try {command}")
    return database, overview


async def _choose_version(
    database: Database, request: Request, schemas: Sequence[str]
) -> tuple[Database, Overview] | None:
    versions = await load_versions(database.store, schemas, with_idle=True)
    candidates = [version for version in versions if _has(version, request.name)]
    if not candidates:
        return None
    name_other_schemas(sorted(set(schemas) - {version.schema for version in versions}))
    running = [version for version in candidates if version.is_running]
    if request.action in ("dead-letters", "deadlines") and len(running) == 1:
        (only,) = running
        notice(f"listener {request.name!r} runs in the version {only.schema}")
        return in_schema(database, only.schema), only.overview
    for version in candidates:
        state = "running" if version.is_running else "idle"
        notice(f"{version.schema} ({state}): {request.command_for(in_schema(database, version.schema))}")
    if request.action == "remove":
        notice(
            "remove leaves the tables of a version, so a rollback would apply every event twice. To delete a whole "
            f"version, use trio-extreme versions {database.flag} drop VERSION"
        )
    problem = f"listener {request.name!r} is in a version, which you have to select; nothing was changed"
    raise CommandFailed(problem, "one of the commands above, with the address of the database in place of DSN")


def _has(version: VersionOverview, name: str) -> bool:
    return any(view.listener == name for view in version.overview.partitions)
