"""The steps of the drill with examples/shop, and the checks at its end."""

import secrets
import signal
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

from tests.examples.drill.clients import ITEMS, Clients
from tests.examples.drill.deployment import Deployment
from tests.examples.drill.servers import wait_until
from tests.support.postgres import query
from trio_extreme import Filter, NewEvent, blocking, idempotency_key

OUTAGE = 7
"""Seconds. It is longer than the service's `operation_timeout`."""
SECOND_VERSION = [
    ('"20270104_0930"', '"20270105_0900"'),
    ("many INTEGER)", "many INTEGER, cents INTEGER DEFAULT 100)"),
    ('sales.many + 1"', 'sales.many + 1, cents = sales.cents + 100"'),
]
FIX = ("    item: str\n", '    item: str = "unknown"\n')


class Drill:
    """Each public method is a step. They run in the order of `STEPS`."""

    def __init__(self, stack, folder):
        self._stack = stack
        self._shop = Deployment(stack, folder)
        self._clients = Clients(
            lambda: [replica.url for replica in wait_until(lambda: self._shop.replicas, "a replica")]
        )
        self._first = self._prepare("first")

    def start(self):
        shop = self._shop
        for _ in range(2):
            shop.provision(self._first)
        shop.run_release_step(self._first)
        shop.add_replica(self._first)
        shop.add_replica(self._first)
        self._stack.enter_context(self._clients)
        shop.doctor()

    def restart_event_store(self, how=signal.SIGTERM):
        self._shop.store.stop(how)
        time.sleep(OUTAGE)  # The replicas must meet the outage, on the real clock.
        self._shop.store.start()

    def kill_event_store(self):
        self.restart_event_store(signal.SIGKILL)

    def restart_postgres(self):
        self._shop.postgres.stop()
        time.sleep(OUTAGE)  # The replicas must meet the outage, on the real clock.
        self._shop.postgres.start()

    def kill_active_replica(self):
        shop = self._shop
        active, *_ = wait_until(
            lambda: [each for each in shop.replicas if each.status_of("reports")["state"] == "live"], "a live listener"
        )
        active.stop(signal.SIGKILL)
        time.sleep(2)  # until the load balancer notices
        shop.remove_replica(active)
        shop.add_replica(active.release)

    def deploy(self):
        second = self._shop.prepare("second", *SECOND_VERSION)
        self._shop.run_release_step(second)
        self._shop.roll(second)

    def roll_back(self):
        self._shop.roll(self._first)

    def change_events_password(self):
        password = secrets.token_hex(8)
        self._shop.set_secret("events-password", password)
        with blocking.open_admin(self._shop.admin_url) as admin:
            admin.reset_password("shop", password)

    def change_database_password(self):
        shop = self._shop
        password = secrets.token_hex(8)
        query(shop.postgres.dsn, f"ALTER ROLE shop PASSWORD '{password}'")
        shop.pooler.set_password(password)
        shop.set_database_password(password)
        query(shop.postgres.dsn, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")

    def append_bad_event(self):
        with blocking.open_connection(self._shop.admin_url) as conn:
            conn.append(f"orders-{uuid4()}", NewEvent.json("OrderPlaced", {}))
        wait_until(self._has_dead_letters, "the dead letter")
        wait_until(self._is_mailer_stuck, "the stall of the outbox")
        wait_until(self._count_parked, "the parked event")
        assert "dead letter" in self._shop.doctor(code=1)

    def deploy_fix(self):
        """The version stays, so its release step meets the dead letter."""
        fixed = self._shop.prepare("first-fixed", FIX)
        self._shop.run_release_step(fixed)
        self._shop.roll(fixed)
        wait_until(lambda: not self._has_dead_letters() and not self._is_mailer_stuck(), "the retries")
        self._shop.as_admin("group", "replay-parked", "$all", "warehouse")
        wait_until(lambda: not self._count_parked(), "the replay")

    def restore(self):
        """Stop the service, and move it to an empty server by a backup."""
        shop = self._shop
        backup = shop.folder / "backup.jsonl"
        stopped = shop.replicas
        with self._clients.paused():
            for replica in stopped:
                shop.stop_replica(replica)
            backup.write_text(shop.as_admin("export", "$all"), "utf-8")
            shop.as_admin("verify", backup)
            shop.store.stop()
            shop.store.erase()
            shop.store.start()
            shop.as_admin("import", "--restore", backup)
            # As the manual says: create the users, and then repeat the restore.
            shop.provision(self._first)
            shop.as_admin("import", "--restore", backup)
            checkpoints = ["--postgres", shop.dsn, "--versions", "reports_v", "reports"]
            shop.as_admin("translate", backup, shop.admin_url, *checkpoints)
            for replica in stopped:
                shop.add_replica(replica.release)

    def check_recovery(self):
        """Wait until the service works again. Return the clients' outcomes, and the replicas' warnings."""
        shop = self._shop
        clients = self._clients

        def is_ready():
            for replica in shop.replicas:
                assert replica.is_running, replica.log.read_text("utf-8")
            return all(replica.is_ready() for replica in shop.replicas)

        def shows(accepted):
            response = shop.replicas[0].get("/sales")
            return response.is_success and Counter(response.json()) >= accepted

        wait_until(is_ready, "/ready")
        goal = Counter({item: clients.accepted[item] + 10 for item in ITEMS})
        wait_until(lambda: is_ready() and shows(goal), "ten more orders of each client in the read model")
        return clients.take_outcomes(), shop.take_warnings()

    def check_data(self):
        self._compare_with_events(Counter(unknown=1), self._prepare("second-fixed", *SECOND_VERSION, FIX))

    def _prepare(self, name, *changes):
        return self._shop.prepare(name, *changes)

    def _compare_with_events(self, other_orders, second):
        """`other_orders` are not from the clients, and `second` is a release with the second version."""
        shop = self._shop
        self._clients.finish()
        assert set(self._clients.take_outcomes()) <= {200}
        with blocking.open_connection(shop.admin_url) as conn:
            events = list(conn.read_all(filter=Filter.by_stream("orders-")))
        sold = Counter(event.json().get("item", "unknown") for event in events)
        assert sold == self._clients.accepted + other_orders

        # The idle version is behind.
        shop.run_release_step(second)
        assert dict(query(shop.dsn, "TABLE reports_v20270104_0930.sales")) == sold
        with_cents = {(item, many, 100 * many) for item, many in sold.items()}
        assert set(query(shop.dsn, "TABLE reports_v20270105_0900.sales")) == with_cents

        wait_until(lambda: self._has_received("/mail", events), "a receipt for each order")
        wait_until(lambda: self._has_received("/warehouse", events), "each order in the warehouse")
        shop.doctor()
        assert all(replica.is_running for replica in shop.replicas)

    def _has_received(self, path, events):
        return set(self._shop.partners.received[path]) == {idempotency_key(event, path) for event in events}

    def _has_dead_letters(self):
        return any(each.status_of("reports")["dead_letters"] for each in self._shop.replicas)

    def _is_mailer_stuck(self):
        return any(each.status_of("mailer")["stuck_on"] for each in self._shop.replicas)

    def _count_parked(self):
        with blocking.open_connection(self._shop.admin_url) as conn:
            stream = conn.read_stream("$persistentsubscription-$all::warehouse-parked", missing_ok=True)
            return len(list(stream))


def run_drill(drill_class, steps):
    with ExitStack() as stack:
        # Not pytest's folder, which the users of nginx and PgBouncer cannot enter.
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="drill-")))
        folder.chmod(0o755)
        drill = drill_class(stack, folder)
        for step, allowed, may_warn in steps:
            print(step.__name__, end=": ", flush=True)
            step(drill)
            outcomes, warnings = drill.check_recovery()
            print(dict(outcomes), f"and {len(warnings)} different warnings")
            assert set(outcomes) <= {200, *allowed}, "\n".join(warnings)
            assert may_warn or not warnings, "\n".join(warnings)
        drill.check_data()
