"""What template strings become in SQLite."""

import sqlite3
from contextlib import closing
from string.templatelib import Interpolation
from typing import Any

from trio_extreme.checkpoints.sql.templates import Parts, TemplateConverter


class SqliteTemplates(TemplateConverter):
    """Converts templates for the module `sqlite3`."""

    _database = "SQLite"
    _placeholders = frozendict({"": "?", "s": "?"})
    # SQLite takes a name in double quotes for a string if no column has that name.
    _name_quote = "`"

    def _quote_value(self, parts: Parts, item: Interpolation[Any]) -> str:
        # In this way, the literal has the value that a parameter would have, also with the program's adapters.
        with closing(sqlite3.connect(":memory:")) as db:
            literal: str
            literal, sent = db.execute("SELECT quote(:value), :value", {"value": item.value}).fetchone()
        if isinstance(sent, str) and "\0" in sent:
            parts.refuse(item, f"has a NUL character, at which a literal would end: write {{{item.expression}}}")
        # After a minus sign, a negative number would begin a comment.
        return f" {literal}" if literal.startswith("-") else literal
