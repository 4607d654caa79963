"""Follows the upgrade steps about the app `trio_extreme.django`, in a project whose release and settings change."""

import json
import subprocess
import sys

import pytest

from tests.released.programs import ROOT, extract
from tests.support.read_models import TIMEOUT, SqliteModel
from tests.support.upgrade_steps import code_in_step
from trio_extreme import NewEvent, blocking

pytestmark = pytest.mark.slow

MODELS = """
from django.db import models

class Sale(models.Model):
    number = models.IntegerField()

class Report(models.Model):
    number = models.IntegerField()

    class Meta:
        managed = False
        db_table = "reports"
"""

PROGRAM = """
import json, sys
import django
from django.conf import settings
from django.core.management import call_command

url, folder, apps, *commands = sys.argv[1:]
sys.path.append(folder)
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder}/shop.db"}
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=json.loads(apps))
django.setup()

from shop.models import Report, Sale
from trio_extreme import ALL, Filter, blocking
from trio_extreme.checkpoints.django import DjangoCheckpoints

def count(event, db):
    Sale.objects.create(number=event.number)
    Report.objects.create(number=event.number)

for command in commands:
    if command != "listen":
        call_command(*command.split())
        continue
    with blocking.open_connection(url) as conn:
        orders = Filter.by_stream("orders")
        listener = blocking.Listener(conn, ALL, count, checkpoints=DjangoCheckpoints(), name="sales", filter=orders)
        with blocking.run_listeners(listener) as running:
            running.settle()
"""


class Project(SqliteModel):
    """A listener writes each event's number to a table that Django manages, and to one that it does not manage."""

    def __init__(self, folder, url):
        super().__init__(folder / "shop.db")
        self.folder = folder
        self.url = url
        self.apps = ["shop"]
        (folder / "shop").mkdir()
        (folder / "shop" / "models.py").write_text(MODELS, "utf-8")
        self.query("CREATE TABLE reports (id INTEGER PRIMARY KEY, number INTEGER)")

    def add_app(self):
        app, setting, *_ = code_in_step("You use `DjangoCheckpoints`")
        assert setting == "INSTALLED_APPS"
        self.apps.append(json.loads(app))

    def place_order(self):
        with blocking.open_connection(self.url) as conn:
            conn.append("orders", NewEvent("Placed"))

    def run(self, package, *commands):
        """Run management commands, or `listen`, with the release in this folder. Return the errors of a failed run."""
        command = [sys.executable, "-c", PROGRAM, self.url, self.folder, json.dumps(self.apps), *commands]
        done = subprocess.run(command, cwd=package, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        return done.stderr if done.returncode else None

    def numbers(self):
        """Return the numbers in the managed table, and those in the unmanaged table."""
        queries = ["SELECT number FROM shop_sale ORDER BY number", "SELECT number FROM reports ORDER BY number"]
        return [[number for (number,) in self.query(sql)] for sql in queries]


@pytest.fixture
def project(tmp_path, event_store_server):
    return Project(tmp_path, event_store_server.connection_string)


@pytest.mark.parametrize(("is_followed", "reports"), [(True, [0, 1]), (False, [0, 0, 1])], ids=["followed", "left out"])
def test_an_unmanaged_table_is_emptied_with_flush(project, is_followed, reports):
    project.add_app()
    project.place_order()
    assert project.run(ROOT, "migrate --run-syncdb", "listen", "flush --no-input") is None
    assert project.numbers() == [[], [0]]
    if is_followed:
        project.query("DELETE FROM reports")
    project.place_order()
    assert project.run(ROOT, "listen") is None
    assert project.numbers() == [[0, 1], reports]


def test_0_15_continues_without_the_app_and_a_second_upgrade_adds_it_again(project, tmp_path_factory):
    def deploy(package):
        project.place_order()
        assert project.run(package, "migrate --run-syncdb", "listen") is None
        return project.numbers()

    old = tmp_path_factory.mktemp("release")
    extract("0.15.0", ["trio_extreme"], old)
    assert deploy(old) == [[0]] * 2
    project.add_app()
    assert deploy(ROOT) == [[0, 1]] * 2

    step = code_in_step("You go back to 0.15")
    project.query(*[code for code in step if "instr" in code])
    (app,) = [json.loads(code) for code in step if code.startswith('"')]
    project.apps.remove(app)
    assert deploy(old) == [[0, 1, 2]] * 2

    # Django's table of migrations still lists the app's migration.
    project.add_app()
    assert deploy(ROOT) == [[0, 1, 2, 3]] * 2
