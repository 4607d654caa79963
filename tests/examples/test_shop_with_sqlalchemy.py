"""examples/shop, with the manual's changes for SQLAlchemy, under uvicorn with two workers, and a real PostgreSQL."""

import os
import re
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from uuid import UUID, uuid4

import httpx
import pytest

from tests.support.bridge_apis import wait_until
from tests.support.example_processes import TIMEOUT, serving, url_of
from tests.support.example_shop import edited_files, save
from tests.support.postgres import dsn, postgres, query
from tests.support.versioned_service import NUMBER, SQLALCHEMY
from trio_extreme import NewEvent, blocking

__all__ = ["dsn", "postgres"]

pytestmark = pytest.mark.postgres

ANA, BEN, CEM = (str(UUID(int=number)) for number in range(3))
CUSTOMERS = [ANA, ANA, BEN, CEM]
"""One for each client. Two of them conflict."""

DAWDLE = """
CREATE OR REPLACE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_sleep({seconds}); RETURN NULL; END';
"""
TRIGGERS = """
CREATE TRIGGER in_handler AFTER INSERT ON reports_v1.sales EXECUTE FUNCTION dawdle();
CREATE CONSTRAINT TRIGGER in_commit AFTER UPDATE ON reports_v1.trio_extreme_checkpoints INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION dawdle();
"""
HOLDERS = (
    "FROM pg_stat_activity JOIN pg_locks USING (pid) "
    "WHERE locktype = 'advisory' AND objsubid = 1 AND mode = 'ExclusiveLock' AND granted"
)
SESSIONS = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
HANDLER, COMMIT = "INSERT INTO reports_v1.sales", "COMMIT"
CHANGES = [
    (NUMBER, "1"),
    ("listener, mailer", "listener"),
    # TCP has no persistent subscriptions on $all.
    ("warehouse = partners.make_warehouse(conn)\n", ""),
    ("MAX_ORDERS = 100", "MAX_ORDERS = 100_000"),
]


class Service:
    """uvicorn, its workers and their database."""

    def __init__(self, server, client, dsn):
        self.server, self.client, self.query = server, client, partial(query, dsn)
        self.ordered = []

    def workers(self):
        return [int(pid) for pid in re.findall(r"Started server process \[(\d+)\]", self.server.log)]

    def until_started(self, count):
        self.server.until(lambda: self.server.log.count("Application startup complete") >= count)

    def post(self, customer, id):
        """Order an item that has the customer's name, so that the sales count each customer's orders."""
        return self.client.post(f"/orders/{customer}", params={"item": customer, "id": id}).status_code

    def order(self, customer):
        """Place an order, as a client that repeats a request until it is answered."""
        id_, deadline = str(uuid4()), time.monotonic() + TIMEOUT
        while True:
            with suppress(httpx.TransportError):
                status = self.post(customer, id_)
                if status == 200:
                    return self.ordered.append(customer)
                assert status == 503, self.server.log
            assert time.monotonic() < deadline, self.server.log

    @contextmanager
    def under_load(self):
        def keep_ordering(customer):
            while not done.is_set():
                self.order(customer)

        done = threading.Event()
        with ThreadPoolExecutor(len(CUSTOMERS)) as threads:
            clients = [threads.submit(keep_ordering, customer) for customer in CUSTOMERS]
            try:
                yield
            finally:
                done.set()
        for client in clients:
            client.result()

    def until_holder_is_in(self, statement):
        """Wait until the worker with the lock is in the middle of a statement. Return its port for the database."""
        sql = f"SELECT client_port {HOLDERS} AND wait_event = 'PgSleep' AND starts_with(query, %s)"
        ((port,),) = self.server.until(lambda: self.query(sql, [statement]))
        return port

    def kill_holder_in(self, statement):
        started = len(self.workers())
        worker = self._worker_with(self.until_holder_is_in(statement))
        self.until_holder_is_in(statement)
        os.kill(worker, signal.SIGKILL)
        self.until_started(started + 1)

    def _worker_with(self, port):
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
        for worker in self.workers():
            for path in Path(f"/proc/{worker}/fd").glob("*"):
                with suppress(FileNotFoundError):
                    if str(path.readlink()) in sockets:
                        return worker
        raise AssertionError(f"no worker has port {port}")

    def cut_in(self, statement, sessions):
        self.until_holder_is_in(statement)
        self.query(f"SELECT pg_terminate_backend(pid, 10000) {sessions}")

    def until_all_is_counted(self):
        """A last order shows that the listener has passed all others."""
        last = str(uuid4())
        self.order(last)
        self.server.until(lambda: last in self.sales())

    def sales(self):
        return dict(self.query("SELECT item, count(*) FROM reports_v1.sales GROUP BY item"))


@pytest.fixture
def service(tmp_path, dsn, event_store_server):
    save(tmp_path, edited_files(SQLALCHEMY, *CHANGES))
    variables = {"TRIO_EXTREME_URL": url_of(event_store_server), "DATABASE_URL": dsn}
    command = ["uvicorn", "shop.web:app", "--workers", "2", "--fd", "{fd}", "--no-access-log"]
    with serving(tmp_path, variables, *command) as (server, client):
        started = Service(server, client, dsn)
        started.until_started(2)
        # So that a fault can hit the middle of a statement.
        query(dsn, DAWDLE.format(seconds=0.03) + TRIGGERS)
        yield started


@pytest.mark.parametrize(
    ("event_store_options", "rounds"),
    [
        pytest.param({}, 1, id="gRPC"),
        pytest.param({}, 10, id="gRPC, long", marks=pytest.mark.long),
        pytest.param({"version": "22.10"}, 10, id="TCP, long", marks=pytest.mark.long),
    ],
)
def test_each_order_counts_once_through_kills_and_outages(service, postgres, event_store_server, rounds):
    with service.under_load():
        for _ in range(rounds):
            service.kill_holder_in(HANDLER)
            service.kill_holder_in(COMMIT)
            service.cut_in(HANDLER, SESSIONS)
            service.cut_in(COMMIT, HOLDERS)
            service.until_holder_is_in(COMMIT)
            postgres.kill()
            assert service.client.get("/sales").status_code == 503
            postgres.start()
    service.until_all_is_counted()

    ordered = Counter(service.ordered)
    assert service.sales() == ordered
    with blocking.open_connection(event_store_server.settings) as conn:
        assert {customer: conn.last_number(f"orders-{customer}") + 1 for customer in ordered} == ordered
    assert len(service.workers()) == 2 + 2 * rounds, "a worker has ended that was not killed"
    assert service.query(f"SELECT count(*) {HOLDERS}") == [(1,)]


def test_a_query_shows_a_command_and_sigterm_ends_both_workers_cleanly(service):
    assert service.client.get("/sales").json() == {}
    for number in range(1, 9):
        service.order(ANA)
        assert service.client.get("/sales").json() == {ANA: number}

    # The request waits for a handler that never ends by itself.
    service.query(DAWDLE.format(seconds=3600))
    with ThreadPoolExecutor(1) as thread:
        request = thread.submit(service.post, ANA, str(uuid4()))
        service.until_holder_is_in(HANDLER)
        assert service.server.terminate() == 0
        assert request.result() == 200
    assert service.server.log.count("Application shutdown complete") == 2
    assert not re.search("Traceback|ERROR|Warning", service.server.log), service.server.log
    # The server notices within half a second that the client of a running statement is gone.
    wait_until(lambda: service.query(f"SELECT pid {HOLDERS}") == [])
    assert service.sales() == {ANA: 8}


def test_a_bad_event_becomes_a_dead_letter_and_an_error_of_the_listener_ends_its_worker(service, event_store_server):
    with blocking.open_connection(event_store_server.settings) as conn:
        conn.append("orders-ana", NewEvent.json("Frozen", {}))
    service.server.until(lambda: "made a dead letter of" in service.server.log)
    assert len(service.workers()) == 2
    service.query("UPDATE reports_v1.trio_extreme_checkpoints SET checkpoint = 'nonsense'")
    service.server.until(lambda: "Finished server process" in service.server.log)
    assert re.search(r"CheckpointError: checkpoint 'reports' .* is damaged", service.server.log)
