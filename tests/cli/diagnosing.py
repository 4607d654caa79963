"""Helpers for the tests of what `doctor` reports about listeners."""

import json

from tests.support.postgres import query
from trio_extreme.checkpoints.sql.statements import POSTGRES


def fail(event, db):
    raise KeyError


def add_table(dsn, schema):
    query(
        dsn,
        f"CREATE SCHEMA IF NOT EXISTS {schema}; " + POSTGRES.create.format(table=f"{schema}.trio_extreme_checkpoints"),
    )


def warnings_of(result):
    lines = map(json.loads, result.lines)
    return [line["says"].partition("; ")[0] for line in lines if line["result"] == "warning"]
