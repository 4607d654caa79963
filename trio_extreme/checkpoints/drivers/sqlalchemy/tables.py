"""Checks the `MetaData` in the `setup` of an `SqlAlchemyCheckpoints`, and creates its tables for its driver.

Only the tables of the metadata's own schema belong to the version. The others are there for joins and foreign keys.
"""

from typing import Any

import sqlalchemy
from sqlalchemy.dialects import postgresql

from trio_extreme.errors import InvalidArgument, refuse


def check_metadata(metadata: object, schema: str) -> sqlalchemy.MetaData:
    """Return the metadata. Raises `InvalidArgument` unless it has the schema."""
    if not isinstance(metadata, sqlalchemy.MetaData):
        refuse("setup", "a MetaData(schema=version.schema)", metadata)
    if metadata.schema != schema:
        refuse("setup", "a MetaData(schema=version.schema)", metadata, f"its schema is {metadata.schema!r}")
    return metadata


def refuse_shared_types(metadata: sqlalchemy.MetaData, dialect: sqlalchemy.Dialect) -> None:
    """Raise `InvalidArgument` if SQLAlchemy would create the type of a column outside the version."""
    for table in _own_tables(metadata):
        for column in table.columns:
            if _is_shared(column.type, dialect):
                raise InvalidArgument(
                    f"setup: all versions would share the type of {table.name}.{column.name}, so none could change "
                    "it: give it the version's schema, as in Enum(Status, schema=version.schema)"
                )


def create_missing_tables(metadata: sqlalchemy.MetaData, connection: sqlalchemy.Connection) -> None:
    own = _own_tables(metadata)
    inspector = sqlalchemy.inspect(connection)
    # Even without a missing table, `create_all` would run the hooks of the metadata, and create types.
    if not all(inspector.has_table(table.name, table.schema) for table in own):
        metadata.create_all(connection, own)


def _own_tables(metadata: sqlalchemy.MetaData) -> list[sqlalchemy.Table]:
    return [table for table in metadata.tables.values() if table.schema == metadata.schema]


def _is_shared(kind: Any, dialect: sqlalchemy.Dialect) -> bool:
    """Return whether a column's type is an enum or a domain without a schema, or an array of one."""
    kind = kind.dialect_impl(dialect)
    if isinstance(kind, sqlalchemy.TypeDecorator):
        return _is_shared(kind.impl, dialect)
    if isinstance(kind, sqlalchemy.ARRAY):
        return _is_shared(kind.item_type, dialect)
    is_named = isinstance(kind, postgresql.DOMAIN) or (isinstance(kind, sqlalchemy.Enum) and kind.native_enum)
    return is_named and kind.schema is None
