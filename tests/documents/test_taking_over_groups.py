"""Follows "Take over from another consumer" for a group of the real kurrentdbclient. No event may be lost."""

import asyncio
import json
import re
import sqlite3
import threading
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress

import kurrentdbclient as official
import pytest

from tests.support.official_client import in_thread, wait_until
from tests.support.pages import read_page
from trio_extreme import ALL, Filter, NewEvent, SqliteCheckpoints, aio, blocking
from trio_extreme.testing import serve_event_store

pytestmark = [pytest.mark.slow, pytest.mark.versions("26.1")]

PAGE = read_page("taking-over")
(CODE,) = [block for block in re.findall(r"^```py\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE) if "def drain" in block]
(STORE,) = re.findall(r"`(INSERT INTO .*?)`", PAGE)
STREAMS = ["order-0", "$ce-order", ALL]


class Mailer:
    """A service with the group `mailer`, its old consumer and its new ones."""

    def __init__(self, server, conn, admin, stream, database):
        self.server = server
        self.conn = conn
        self.admin = admin
        self.stream = stream
        self.database = database
        self.filter = None
        self.written = 0
        self.handled = Counter()
        self.broken = set()

    def write(self, count=1):
        for _ in range(count):
            stream = "order-0" if self.stream == "order-0" else f"order-{self.written % 3}"
            self.conn.append(stream, NewEvent.json("Placed", self.written))
            self.written += 1

    def writing(self):
        def write():
            while not stop.wait(0.03):
                self.write()

        stop = threading.Event()
        return in_thread(write, stop.set)

    def handle(self, event, db=None):
        self.handled[event.json()] += 1

    def work(self):
        """Wait until an event has been handled that is not written yet."""
        wanted = self.written + 3
        wait_until(lambda: self.handled[wanted])

    def pile_up(self, count=5):
        wanted = self.written + count
        wait_until(lambda: self.written >= wanted)

    def info(self):
        return self.admin.group(self.stream, "mailer")

    def create_with_old_client(self, caplog):
        with official.KurrentDBClient(self.server.connection_string) as client:
            if self.stream != ALL:
                client.create_subscription_to_stream("mailer", self.stream, resolve_links=self.stream == "$ce-order")
                return
            client.create_subscription_to_all("mailer")
        self.conn.ensure_persistent(ALL, "mailer")
        (shown,) = re.findall(r"exists with (Filter.*), but you asked", caplog.text)
        self.filter = eval(shown, {"Filter": Filter})  # noqa: S307 - a user copies it from the log

    @contextmanager
    def old_consumer(self):
        def consume():
            # This error says that the consumer was stopped before it could ack an event.
            with suppress(official.exceptions.ProgrammingError):
                handle_events()

        def handle_events():
            for event in events:
                number = json.loads(event.data)
                if number in self.broken:
                    events.nack(event, "park")
                else:
                    self.handled[number] += 1
                    events.ack(event)

        with official.KurrentDBClient(self.server.connection_string) as client:
            if self.stream == ALL:
                events = client.read_subscription_to_all("mailer")
            else:
                events = client.read_subscription_to_stream("mailer", self.stream)
            with in_thread(consume, events.stop):
                yield

    def group_listener(self):
        return blocking.run_listeners(blocking.GroupListener(self.conn, self.stream, "mailer", self.handle))

    def listener(self):
        options = {"checkpoints": SqliteCheckpoints(self.database), "name": "mailer", "filter": self.filter}
        return blocking.run_listeners(blocking.Listener(self.conn, self.stream, self.handle, **options))

    def call(self, function, *arguments):
        """Call a function of the page."""

        async def main():
            address = self.server.connection_string
            async with aio.open_connection(address) as conn, aio.open_admin(address) as admin:
                return await names[function](conn, admin, self.stream, "mailer", *arguments)

        names = {}
        exec(CODE, names)  # noqa: S102 - the page's code
        return asyncio.run(main())

    def query(self, sql):
        with closing(sqlite3.connect(self.database)) as db, db:
            db.execute("CREATE TABLE IF NOT EXISTS trio_extreme_checkpoints (name TEXT PRIMARY KEY, checkpoint TEXT)")
            return db.execute(sql).fetchall()

    def replace_group(self):
        self.query(STORE.replace("…", self.call("drain")))

    def go_back(self):
        ((checkpoint,),) = self.query("SELECT checkpoint FROM trio_extreme_checkpoints")
        self.call("go_back", checkpoint, self.filter)
        self.query("DELETE FROM trio_extreme_checkpoints")

    def wait_for_all(self):
        wait_until(lambda: self.handled[self.written - 1])
        assert sorted(self.handled) == list(range(self.written))


@pytest.fixture
def mailer(version, stream, tmp_path):
    with (
        serve_event_store(version=version, projections=True) as server,
        blocking.open_connection(server.connection_string) as conn,
        blocking.open_admin(server.connection_string) as admin,
    ):
        yield Mailer(server, conn, admin, stream, tmp_path / "mailer.db")


@pytest.mark.parametrize("version", ["23.10", "26.1"])
@pytest.mark.parametrize("stream", STREAMS)
def test_keep_a_group_replace_it_and_go_back_while_writes_go_on(mailer, caplog):
    mailer.create_with_old_client(caplog)
    settings = mailer.info().settings
    mailer.broken = {1, 2}
    mailer.write(3)
    with ExitStack() as last_consumer:
        with mailer.writing():
            with mailer.old_consumer():
                wait_until(lambda: mailer.info().parked == 2)
            mailer.pile_up()
            # The new release starts, and the old one runs beside it during a rollback.
            assert not mailer.conn.ensure_persistent(mailer.stream, "mailer", filter=mailer.filter)
            with ExitStack() as rollback:
                with mailer.group_listener():
                    mailer.work()
                    rollback.enter_context(mailer.old_consumer())
                    mailer.work()
                mailer.work()
            assert mailer.info().settings == settings

            mailer.broken = set()
            with mailer.group_listener():
                mailer.admin.replay_parked(mailer.stream, "mailer")
                wait_until(lambda: mailer.handled[1] and mailer.handled[2])
                mailer.work()
            mailer.replace_group()
            with mailer.listener():
                mailer.work()
                mailer.server.call(lambda node: node.faults.restart())
                mailer.work()
            mailer.pile_up()

            mailer.go_back()
            last_consumer.enter_context(mailer.old_consumer())
            mailer.work()
        mailer.wait_for_all()
    assert mailer.info().settings.replace(start_from=settings.start_from) == settings
    # The listener has not begun again at the first event.
    assert (mailer.handled[1], mailer.handled[2]) == (1, 1)


@pytest.mark.parametrize("stream", STREAMS)
def test_replace_a_group_that_is_never_idle(mailer, caplog):
    """Its consumer is far behind, and stops with an early event unhandled while later ones are handled."""
    mailer.create_with_old_client(caplog)
    mailer.write(600)
    with ExitStack() as running:
        with mailer.writing():
            with mailer.conn.subscribe_persistent(mailer.stream, "mailer") as events:
                for event in events:
                    if event.json() != 20:
                        mailer.handle(event)
                        events.ack(event)
                    if event.json() == 40:
                        break
            mailer.replace_group()
            running.enter_context(mailer.listener())
            mailer.work()
        mailer.wait_for_all()
    assert {mailer.handled[number] for number in range(21)} == {1}


@pytest.mark.parametrize("stream", ["order-0", ALL])
def test_replace_an_idle_group_and_go_back_before_the_first_event(mailer, caplog):
    mailer.create_with_old_client(caplog)
    mailer.replace_group()
    mailer.write(3)
    mailer.go_back()
    with mailer.old_consumer():
        mailer.wait_for_all()


@pytest.mark.parametrize("stream", STREAMS)
def test_no_checkpoint_is_returned_while_a_parked_event_is_unhandled(mailer, caplog):
    mailer.create_with_old_client(caplog)
    mailer.broken = {1}
    mailer.write(3)
    with mailer.old_consumer():
        wait_until(lambda: mailer.info().parked and mailer.handled[2])
    with pytest.raises(RuntimeError, match="start a consumer"):
        mailer.replace_group()
    with mailer.group_listener():
        wait_until(lambda: mailer.handled[1] and not mailer.info().summary.in_flight)
    mailer.write(2)
    mailer.replace_group()
    with mailer.listener():
        mailer.wait_for_all()
