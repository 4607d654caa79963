"""What template strings become in PostgreSQL. As in psycopg, a field can also have an object of `psycopg.sql`."""

from string.templatelib import Interpolation
from typing import Any

from psycopg import sql
from psycopg.adapt import AdaptersMap

from trio_extreme.checkpoints.sql.templates import Parts, TemplateConverter

_FORMATS = {sql.Identifier: "i", sql.Literal: "l", sql.SQL: "q", sql.Composed: "q"}


class PostgresTemplates(TemplateConverter):
    """Converts templates for psycopg, with the adapters of a connection, or else with the global ones."""

    _database = "PostgreSQL"
    _placeholders = frozendict({"": "%s", "s": "%s", "t": "%t", "b": "%b"})
    _name_quote = '"'

    def __init__(self, adapters: AdaptersMap | None = None) -> None:
        # Not the connection itself, which another thread may be using.
        self._adapters = adapters

    def _add_field(self, parts: Parts, item: Interpolation[Any]) -> None:
        if not isinstance(item.value, sql.Composable):
            super()._add_field(parts, item)
            return
        wanted = next((each for kind, each in _FORMATS.items() if isinstance(item.value, kind)), None)
        kind = type(item.value).__name__
        if wanted is None:
            parts.refuse(item, f"is a {kind}, which a template cannot have: put the value itself into the field")
        if item.format_spec != wanted:
            parts.refuse(item, f"is of type {kind}: write {{{item.expression}:{wanted}}}")
        self._add_composable(parts, item.value)

    def _add_composable(self, parts: Parts, value: sql.Composable) -> None:
        if isinstance(value, sql.Composed):
            for each in value:
                self._add_composable(parts, each)
        elif isinstance(value, sql.SQL):
            parts.add_text(value.as_string())
        elif isinstance(value, sql.Identifier):
            parts.add_field(value.as_string())
        else:
            parts.add_literal(value.as_string(self._adapters))

    def _quote_value(self, parts: Parts, item: Interpolation[Any]) -> str:  # noqa: ARG002 - psycopg has its own errors
        return sql.Literal(item.value).as_string(self._adapters)
