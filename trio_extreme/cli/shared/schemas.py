"""Names the schemas whose listeners a command does not see, because it reads only one table of checkpoints."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from urllib.parse import quote

from trio_extreme.checkpoints.sql.postgres.tables import NoCheckpointTable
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
    if not re.fullmatch(r"[a-z0-9_]+", schema):
        # The server splits the options at spaces, and then converts a name without quotation marks to lower case.
        schema = re.sub(r"[\s\\]", r"\\\g<0>", '"' + schema.replace('"', '""') + '"')
    return "options=" + quote(f"-csearch_path={schema}", safe="")
