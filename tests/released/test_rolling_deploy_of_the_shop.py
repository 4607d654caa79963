"""Two replicas of examples/shop go from 0.15.0 to today's package and back, by the steps of the changelog.

The servers, the clients and the checks are those of the drill. Old replicas run the shop and the package of 0.15.0.
"""

# ruff: noqa: S608 - all SQL is the test's own

import compileall
from collections import Counter
from uuid import uuid4

import psycopg
import pytest

from tests.examples.drill.clients import STALE
from tests.examples.drill.servers import wait_until
from tests.released.deployment import remove_records
from tests.released.programs import extract
from tests.support.drill import SECOND_VERSION, Drill, run_drill
from tests.support.example_shop import FILES, edited_files, read_shop
from tests.support.postgres import query
from tests.support.systems import needs_signals
from trio_extreme import NewEvent, blocking

pytestmark = [pytest.mark.long, pytest.mark.postgres, needs_signals]

LISTENERS = {"reports", "mailer"}
SCHEMAS = "SELECT schemaname FROM pg_tables WHERE tablename = 'trio_extreme_checkpoints'"
END_ONE_ACTIVE_SESSION = """
    SELECT pg_terminate_backend(min(pid)) FROM pg_locks
    WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND granted
"""
REPLACING = [
    ("receipts, filter=ORDERS)", "receipts, filter=ORDERS, replaces=PostgresCheckpoints(database_url))"),
    ("aio, idempotency_key", "aio, PostgresCheckpoints\nfrom .settings import database_url"),
    ("idempotency_key(event, path)", "str(event.id)"),
]
"""The manual's step that replaces the old mailer with an outbox."""
MAX_REPEATS = 10
"""For each partner. Only a request that is under way when its listener stops may be repeated."""


def active_in(replica):
    return {name for name in LISTENERS if replica.status_of(name)["state"] == "live"}


class Upgrade(Drill):
    """Its first release is that of 0.15.0."""

    def __init__(self, stack, folder):
        super().__init__(stack, folder)
        self._new = self._prepare_replacing("new")
        self._other_orders = Counter()

    def _prepare(self, name, *changes):
        # Python looks in the current folder first, so the release finds this package.
        release = self._shop.folder / name
        release.mkdir()
        extract("0.15.0", ["trio_extreme", "examples/shop"], release)
        compileall.compile_dir(release / "trio_extreme", quiet=2)
        return self._shop.prepare(name, *changes, files=read_shop(release))

    def _prepare_replacing(self, name, *changes):
        return self._shop.prepare(name, *changes, files=edited_files(FILES, *REPLACING))

    def split_listeners(self):
        """Make each replica the standby of one listener, as a restart of the database can."""
        shop = self._shop
        active, standby = shop.replicas
        assert (active_in(active), active_in(standby)) == (LISTENERS, set())
        with self._clients.paused():
            with active.frozen():
                query(shop.postgres.dsn, END_ONE_ACTIVE_SESSION)
                wait_until(lambda: active_in(standby), "the takeover of one listener")
            self._write_as_another_service()
            wait_until(lambda: len(active_in(active)) == 1 and active.is_ready(), "the loss of that listener")

    def prepare_the_deploy(self):
        self._shop.provision(self._new)
        self._shop.run_release_step(self._new)

    def replace_one_replica(self):
        """A successor that started earlier could take a listener, and the other old replica would then exit."""
        shop = self._shop
        leaving, staying = sorted(shop.replicas, key=lambda replica: "reports" not in active_in(replica))
        shop.stop_replica(leaving)
        wait_until(lambda: active_in(staying) == LISTENERS, "the takeover by the other old replica")
        shop.add_replica(self._new)
        self._write_as_another_service()

    def replace_the_active_replica(self):
        shop = self._shop
        old, new = shop.replicas
        assert (active_in(old), active_in(new)) == (LISTENERS, set())
        assert self._schemas_with_records() == set()
        shop.add_replica(self._new)
        shop.stop_replica(old)

    def deploy_a_new_version(self):
        self._write_as_another_service()
        second = self._prepare_replacing("second", *SECOND_VERSION)
        self._shop.run_release_step(second)
        self._shop.roll(second)

    def go_back(self):
        """The clients' requests wait for a replica, and the orders of another service pile up."""
        shop = self._shop
        for replica in shop.replicas:
            shop.stop_replica(replica)
        self._write_as_another_service()
        schemas = self._schemas_with_records()
        assert schemas == {"reports_v20270104_0930", "reports_v20270105_0900"}
        with psycopg.connect(shop.dsn, autocommit=True) as db:
            remove_records(db, schemas)
        shop.provision(self._first)
        shop.run_release_step(self._first)
        for _ in range(2):
            shop.add_replica(self._first)

    def check_data(self):
        self._compare_with_events(self._other_orders, self._prepare("old-second", *SECOND_VERSION))
        assert self._schemas_with_records() == set()
        assert not self._has_dead_letters()
        assert self._count_parked() == 0
        repeats = {path: keys.total() - len(keys) for path, keys in self._shop.partners.received.items()}
        print(f"{(self._clients.accepted + self._other_orders).total()} orders, and these repeats: {repeats}")
        assert max(repeats.values()) <= MAX_REPEATS

    def _has_received(self, path, events):
        return set(self._shop.partners.received[path]) == {str(event.id) for event in events}

    def _write_as_another_service(self):
        """Append orders, and what else the warehouse finds in `$all`: events of an unknown type, and links."""
        stream = f"orders-{uuid4()}"
        with blocking.open_connection(self._shop.admin_url) as conn:
            conn.append(stream, [NewEvent.json("OrderPlaced", {"item": "salt"}) for _ in range(20)])
            conn.append("invoices", [NewEvent.json("InvoiceSent", {}) for _ in range(20)])
            conn.append("salty", [NewEvent("$>", f"{number}@{stream}".encode()) for number in range(20)])
        self._other_orders["salt"] += 20

    def _schemas_with_records(self):
        dsn = self._shop.dsn
        return {
            schema
            for (schema,) in query(dsn, SCHEMAS)
            for (text,) in query(dsn, f"SELECT checkpoint FROM {schema}.trio_extreme_checkpoints")
            if ";format=5" in text
        }


# As in the drill: the outcomes that clients may see besides status 200, and whether replicas may log warnings.
STEPS = [
    (Upgrade.start, set(), False),
    (Upgrade.split_listeners, set(), True),
    (Upgrade.prepare_the_deploy, set(), False),
    (Upgrade.replace_one_replica, set(), False),
    (Upgrade.replace_the_active_replica, set(), False),
    (Upgrade.deploy_a_new_version, {STALE}, False),
    (Upgrade.go_back, set(), False),
]


def test_the_shop_is_upgraded_and_rolled_back_during_writes():
    run_drill(Upgrade, STEPS)
