"""Adopts the tables of `DjangoCheckpoints`, or creates them as the store does. Reversing this keeps them."""

from typing import Any

from django.db import migrations, models  # pyright: ignore[reportMissingImports]

from trio_extreme.checkpoints.sql import dead_letters
from trio_extreme.checkpoints.sql.statements import BY_DIALECT, OTHER, TABLE_NAME


def create_missing_tables(_apps: object, editor: Any) -> None:
    """Create the tables that are not on the search path. `IF NOT EXISTS` would hide one in a later schema."""
    vendor = editor.connection.vendor
    letters = dead_letters.CREATE
    if vendor not in ("postgresql", "sqlite"):
        # There, the table stays empty, and a key cannot have the type TEXT. Django's commands still need it.
        letters = letters.partition(",\n    PRIMARY KEY")[0] + ")"
    existing = editor.connection.introspection.table_names()
    for table, sql in (TABLE_NAME, BY_DIALECT.get(vendor, OTHER).create), (dead_letters.DEAD_LETTERS, letters):
        if table not in existing:
            editor.execute(sql.format(table=table))


class Migration(migrations.Migration):  # type: ignore[misc]  # Django has no types
    """Adds both models."""

    initial = True
    # MySQL cannot create a table in a transaction.
    atomic = False

    operations = (
        migrations.RunPython(create_missing_tables, migrations.RunPython.noop),
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(
                    name="Checkpoint",
                    fields=[
                        ("name", models.CharField(max_length=255, primary_key=True, serialize=False)),
                        ("checkpoint", models.TextField()),
                    ],
                    options={"db_table": TABLE_NAME, "default_permissions": ()},
                ),
                migrations.CreateModel(
                    name="DeadLetter",
                    fields=[
                        (
                            "pk",
                            models.CompositePrimaryKey(
                                "listener", "key_hash", "checkpoint", "prepare_position", serialize=False
                            ),
                        ),
                        ("listener", models.TextField()),
                        ("key_hash", models.TextField()),
                        ("checkpoint", models.BigIntegerField()),
                        ("prepare_position", models.BigIntegerField()),
                        ("key_version", models.TextField()),
                        ("stream", models.TextField()),
                        ("event_number", models.BigIntegerField()),
                        ("event_id", models.TextField()),
                        ("added", models.FloatField()),
                        ("error", models.TextField(null=True)),
                        ("is_gone", models.IntegerField()),
                        ("requests", models.IntegerField()),
                    ],
                    options={"db_table": dead_letters.DEAD_LETTERS, "default_permissions": ()},
                ),
            ]
        ),
    )
