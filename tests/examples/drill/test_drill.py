"""The drill: two replicas of examples/shop go through an ordinary month, while clients keep ordering.

The replicas have TLS, nginx, PgBouncer, and only the permissions of the example's script. No replica may exit, no
client may get status 500, and at the end the data must be complete. `nox -s drill` runs it.

The event store is the embedded node, unless DRILL_SERVER is a command that runs a real server in the foreground. That
command gets the ports for HTTP, TCP and replication, and then options of the server. DRILL_CERTIFICATES can name a
folder with node.crt, node.key and ca/ca.crt, for 127.0.0.1.
"""

import pytest

from tests.examples.drill.clients import STALE
from tests.support.drill import Drill, run_drill
from tests.support.systems import needs_signals

pytestmark = [pytest.mark.long, needs_signals]


# Each step with the outcomes that clients may see besides status 200, and whether replicas may log warnings.
# During a deploy a query can be stale, because `has_reached` waits only for its own version.
STEPS = [
    (Drill.start, set(), False),
    (Drill.restart_event_store, {503}, True),
    (Drill.kill_event_store, {503}, True),
    (Drill.restart_postgres, {503}, True),
    (Drill.kill_active_replica, {"no response"}, True),
    (Drill.deploy, {STALE}, False),
    (Drill.roll_back, {STALE}, False),
    (Drill.change_events_password, set(), True),
    (Drill.change_database_password, {503}, True),
    (Drill.restart_event_store, {503}, True),
    (Drill.append_bad_event, set(), True),
    (Drill.deploy_fix, set(), True),
    (Drill.restore, set(), False),
]


def test_the_shop_survives_a_month():
    run_drill(Drill, STEPS)
