"""A shop with a read model and a mailer, whose server loses events, and an operator who follows the manual."""

import gzip
import re
import shlex
import shutil
import time
from datetime import UTC, datetime
from textwrap import dedent

import pytest

from tests.cli.shell import TIMEOUT, run
from tests.support.moves import settle, steps_of, url_of
from tests.support.read_models import PostgresModel, SqliteModel, blocks_of
from trio_extreme import ALL, Filter, NewEvent, blocking

HOUR = 3600


def time_ago(seconds, pattern="%Y-%m-%dT%H:%M"):
    return datetime.fromtimestamp(time.time() - seconds, UTC).strftime(pattern)


def block_with(pattern, language="sh", page="restore"):
    (block,) = [dedent(block) for block in blocks_of(page, language) if re.search(pattern, block)]
    return block


class Shop:
    """Each order has a number. The first server's clock is an hour behind, so the restore is half an hour ago."""

    def __init__(self, start_server, folder, model, store_option, *, grpc):
        self.model = model
        self.store_option = store_option
        self.folder = folder
        self.stream = ALL
        self.options = {}
        self.sent = []
        self.bad = set()
        self._start_server = start_server
        self._grpc = grpc
        (folder / "server").mkdir()
        self._start(age=HOUR)

    def _start(self, age):
        path = self.folder / "server/log"
        # Before 24.10, a listener over gRPC waits twenty seconds until a failed read counts as another log.
        version = "26.1" if self._grpc else "23.10"
        self.server = self._start_server(version=version, projections=True, path=path, now=lambda: time.time() - age)
        self.url = url_of(self.server, grpc=self._grpc)
        settle(self.server)

    def take_snapshot(self):
        self.server.stop()
        shutil.copytree(self.folder / "server", self.folder / "snapshot")
        self._start(age=HOUR)

    def restore_snapshot(self):
        self.server.stop()
        shutil.rmtree(self.folder / "server")
        shutil.copytree(self.folder / "snapshot", self.folder / "server")
        self._start(age=0)

    def lose_server(self):
        self.server.stop()
        shutil.rmtree(self.folder / "server")
        (self.folder / "server").mkdir()
        self._start(age=0)

    def order(self, *numbers):
        for number in numbers:
            stream = "order-1" if self.stream == "order-1" else f"order-{number}"
            self.server.append(stream, NewEvent.json("Placed", {"n": number}))
        settle(self.server)

    def lose_orders(self, kept, *names, **options):
        """Let listeners handle some orders, and the orders 98 and 99, which the restored files lack."""
        self.order(*kept)
        self.take_snapshot()
        self.order(98, 99)
        self.work(*names, **options)
        self.restore_snapshot()

    def listener(self, conn, name, **options):
        def handle(event, *db):
            if event.type != "Placed":
                return
            if (number := event.json()["n"]) in self.bad:
                raise KeyError(number)
            if name == "mailer":
                self.sent.append(number)
            else:
                db[0].execute(f"INSERT INTO seen VALUES ({number})")  # noqa: S608 - a number

        own = {"checkpoints": self.model.store(), "filter": Filter.by_stream("order-") if self.stream == ALL else None}
        return blocking.Listener(conn, self.stream, handle, name=name, **own | self.options | options)

    def work(self, *names, **options):
        """Run listeners until they have caught up."""
        with blocking.fail_after(TIMEOUT), blocking.open_connection(self.url) as conn:
            listeners = [self.listener(conn, name, **options) for name in names or ("totals", "mailer")]
            with blocking.run_listeners(*listeners):
                for listener in listeners:
                    listener.catch_up()

    def words_of(self, pattern):
        """Return the arguments of the page's command that matches, with this shop's addresses and times."""
        line = block_with(pattern).replace('--postgres "$DATABASE_URL"', shlex.join(self.store_option))
        line = re.sub(r"esdb://\S+", shlex.quote(self.url), line)
        return shlex.split(re.sub(r"\d{4}-\d\d-\d\dT\S+", time_ago(HOUR / 2), line))[1:]

    def run(self, pattern, *more):
        return run("", *self.words_of(pattern), *more)

    def checkpoints(self):
        return sorted(self.model.query("SELECT * FROM trio_extreme_checkpoints"))


@pytest.fixture(params=["tcp", "grpc"])
def protocol(request):
    return request.param


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def database(request):
    return request.param


@pytest.fixture
def shop(request, start_server, tmp_path, monkeypatch, *, protocol, database):
    monkeypatch.chdir(tmp_path)
    if database == "sqlite":
        model, address = SqliteModel(tmp_path / "shop.db"), "shop.db"
    else:
        model = PostgresModel(address := request.getfixturevalue("dsn"))
    return Shop(start_server, tmp_path, model, (f"--{database}", address), grpc=protocol == "grpc")


def only(**values):
    """Limit a test to one protocol or database."""

    def decorate(test):
        for name, value in values.items():
            marks = [pytest.mark.postgres] if value == "postgres" else []
            test = pytest.mark.parametrize(name, [pytest.param(value, marks=marks)])(test)
        return test

    return decorate


TRANSLATE = "translate.* totals mailer"


def back_up(shop):
    (shop.folder / "backup.jsonl.gz").write_bytes(gzip.compress(run("export $all --url", shop.url).out.encode()))


def restore(shop):
    shop.lose_server()
    for step in steps_of(shop.run("import --restore")):
        if words := shlex.split(step, comments=True)[1:]:
            assert run("", *words).code == 0
    settle(shop.server)
