"""Checks the models in the `setup` of a `DjangoCheckpoints`, and creates their tables for its driver.

Migrations must leave these tables alone, because they would rename or alter a table that an older version still serves.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from trio_extreme.checkpoints.drivers.django.aliases import in_place
from trio_extreme.errors import InvalidArgument, refuse


def check_models(models: object, schema: str) -> tuple[Any, ...]:
    """Return the models. Raises `InvalidArgument` unless all their tables are unmanaged, and in the schema."""
    if not isinstance(models, list | tuple) or not all(map(_is_model, models)):
        refuse("setup", "a list of models", models)
    for model in [*models, *filter(_is_model, _through_models(models))]:
        meta = model._meta
        if meta.auto_created and meta.managed and not meta.auto_created._meta.managed:
            raise InvalidArgument(
                f"setup: migrations would manage the table of {meta.label}, because it links to a managed model: "
                "give the field a through= model with managed = False, and add that model to setup"
            )
        if not meta.auto_created and model not in models:
            raise InvalidArgument(f"setup lacks {meta.label}, which a many-to-many field needs: add it")
        if meta.managed or not meta.db_table.startswith(f'"{schema}"."'):
            table = f"""f'"{{version.schema}}"."{meta.model_name}"'"""
            needs = f"db_table={table} in its field" if meta.auto_created else f"managed = False and db_table = {table}"
            raise InvalidArgument(f"setup: {meta.label} needs {needs}; otherwise all versions would share its table")
    return tuple(models)


def create_tables(wrapper: Any, models: Sequence[Any]) -> None:
    """Create the tables of the models, with their indexes and constraints, in the connection's open transaction."""
    with _as_managed(models), in_place(wrapper), wrapper.schema_editor() as editor:
        for model in models:
            editor.create_model(model)


def _is_model(value: object) -> bool:
    return isinstance(value, type) and hasattr(value, "_meta")


def _through_models(models: Sequence[Any]) -> list[Any]:
    """Return the models of the many-to-many tables. One that Django has not loaded yet is still a name."""
    return [field.remote_field.through for model in models for field in model._meta.local_many_to_many]


@contextmanager
def _as_managed(models: Sequence[Any]) -> Iterator[None]:
    """Django omits the indexes of an unmanaged model, and those of its many-to-many tables."""
    metas = [model._meta for model in [*models, *_through_models(models)]]
    for meta in metas:
        meta.managed = True
    try:
        yield
    finally:
        for meta in metas:
            meta.managed = False
