"""Defines Django models in a test. Django is imported when it is used."""

from types import SimpleNamespace

import pytest

from tests.support.drivers import DRIVERS
from trio_extreme import ReadModelVersion

FIRST = ReadModelVersion("reports", "1")


@pytest.fixture
def django(dsn):
    """The alias of the database, Django's module `models`, and a function that defines a model."""
    alias = DRIVERS["django"].alias(dsn)
    from django.apps.registry import Apps  # noqa: PLC0415 - see above
    from django.db import connections, models  # noqa: PLC0415 - see above

    def define(name, fields, *, schema=FIRST.schema, **options):
        table = f'"{schema}"."{name.lower()}s"' if schema else f"{name.lower()}s"
        options = {"apps": apps, "app_label": "shop", "managed": not schema, "db_table": table, **options}
        fields = {"id": models.BigAutoField(primary_key=True), **fields}
        return type(name, (models.Model,), {"__module__": __name__, "Meta": type("Meta", (), options), **fields})

    def migrate(*managed):
        with connections[alias].schema_editor() as editor:
            for model in managed:
                editor.create_model(model)

    apps = Apps()
    yield SimpleNamespace(alias=alias, models=models, define=define, migrate=migrate)
    connections[alias].close()
