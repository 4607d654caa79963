"""Finds the schemas that have a table of checkpoints, and names those whose listeners a command does not see."""

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from urllib.parse import quote

from trio_extreme.checkpoints.sql.postgres.session import PostgresSession
from trio_extreme.checkpoints.sql.postgres.tables import NoCheckpointTable
from trio_extreme.checkpoints.sql.store import OBSERVER, open_session
from trio_extreme.cli.shared.database import Database
from trio_extreme.cli.shared.output import counted, notice

_MOST_SHOWN = 10


def name_other_schemas(schemas: Sequence[str]) -> None:
    """Print the first schemas on standard error, with the option that selects one."""
    if not schemas:
        return
    names = ", ".join(map(repr, schemas[:_MOST_SHOWN]))
    if further := schemas[_MOST_SHOWN:]:
        names += f" and {counted(len(further), 'other')}"
    notice(
        f"not checked: the listeners in other schemas with a checkpoint table: {names}. To check one, add an option "
        f"such as ?{option_for(schemas[0])} to the URL of the database"
    )


@contextmanager
def naming_schemas_if_no_table() -> Iterator[None]:
    """Name the schemas that have a table of checkpoints, if the block fails because the search path has none."""
    try:
        yield
    except NoCheckpointTable as error:
        name_other_schemas(error.other_schemas)
        raise


def option_for(schema: str) -> str:
    """Return the parameter of a URL that makes a schema the search path."""
    return "options=" + quote(_setting_for(schema), safe="")


def _setting_for(schema: str) -> str:
    if not re.fullmatch(r"[a-z0-9_]+", schema):
        # The server splits the options at spaces, and then converts a name without quotation marks to lower case.
        schema = re.sub(r"[\s\\]", r"\\\g<0>", '"' + schema.replace('"', '""') + '"')
    return f"-csearch_path={schema}"


async def list_schemas(database: Database) -> tuple[str | None, Sequence[str]]:
    """Return the schema of the first table of checkpoints on the search path, and all schemas with such a table."""
    try:
        async with open_session(database.store, OBSERVER) as session:
            assert isinstance(session, PostgresSession)
            return session.table_schema, [session.table_schema, *await session.list_other_schemas()]
    except NoCheckpointTable as error:
        return None, error.other_schemas


def in_schema(database: Database, schema: str) -> Database:
    assert database.store_in is not None
    if database.separator == " ":
        option = "options=" + re.sub(r"[\s\\']", r"\\\g<0>", _setting_for(schema))
    else:
        option = option_for(schema)
    return Database(database.store_in(schema), "--postgres " + shlex.quote(f"DSN{database.separator}{option}"))
