"""A Django project that moves and empties its database: `python -m tests.checkpoints.django_project URL FOLDER`."""

import sys
from pathlib import Path
from urllib.parse import urlsplit

import django
import pymysql
from django.conf import settings
from django.core.management import call_command

from trio_extreme import DeadLetter, NewEvent, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints
from trio_extreme.testing import serve_event_store

ENGINES = {"postgresql": "postgresql", "mysql": "mysql", "sqlite": "sqlite3"}
MODELS = "from django.db import models\nclass Sale(models.Model):\n    number = models.IntegerField()\n"


def configure(url, folder):
    (folder / "reports").mkdir()
    (folder / "reports" / "models.py").write_text(MODELS, encoding="utf-8")
    sys.path.insert(0, str(folder))
    pymysql.install_as_MySQLdb()
    parts = urlsplit(url)
    database = {"ENGINE": f"django.db.backends.{ENGINES[parts.scheme]}", "NAME": parts.path[1:]}
    database |= {"HOST": parts.hostname, "PORT": parts.port, "USER": parts.username, "PASSWORD": parts.password}
    old = {"ENGINE": "django.db.backends.sqlite3", "NAME": folder / "old.db"}
    settings.configure(DATABASES={"default": database, "old": old}, INSTALLED_APPS=["reports", "trio_extreme.django"])
    django.setup()


def main(url, folder):
    def listen(alias, bad=()):
        def count(event, db):
            if event.number in bad:
                raise KeyError
            Sale.objects.using(alias).create(number=event.number)

        store = DjangoCheckpoints(alias)
        listener = blocking.Listener(conn, "orders", count, checkpoints=store, name="sales", on_error=on_error)
        with blocking.run_listeners(listener) as running:
            running.settle()
        return sorted(Sale.objects.using(alias).values_list("number", flat=True))

    configure(url, folder)
    from reports.models import Sale  # noqa: PLC0415 - it needs the settings

    on_error = None if url.startswith("mysql") else DeadLetter()
    bad = [2] if on_error else []
    call_command("check", fail_level="WARNING", databases=["default"], verbosity=0, tags=["models"])
    call_command("makemigrations", "trio_extreme", check=True, dry_run=True, verbosity=3)
    with serve_event_store() as server, blocking.open_connection(server.connection_string) as conn:
        conn.append("orders", [NewEvent("Placed") for _ in range(3)])

        # The store has created its tables before the app's migration.
        call_command("migrate", "reports", run_syncdb=True, database="old", verbosity=0)
        assert listen("old", bad) == [0, 1, 2][: 3 - len(bad)]
        call_command("migrate", database="old", verbosity=0)

        dump = str(folder / "dump.json")
        call_command("dumpdata", output=dump, database="old", verbosity=0)
        call_command("migrate", run_syncdb=True, verbosity=0)
        call_command("loaddata", dump, verbosity=0)
        assert listen("default") == [0, 1, 2]

        call_command("migrate", "trio_extreme", "zero", verbosity=0)
        assert listen("default") == [0, 1, 2]

        call_command("flush", interactive=False, verbosity=0)
        assert listen("default") == [0, 1, 2]


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
