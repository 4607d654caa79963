"""The writers and consumers that use a cluster while it fails, over real sockets and in the simulation."""

from collections.abc import Sequence
from random import Random

import trio

from tests.soak.consumers import follow, follow_batches
from tests.soak.ledger import OURS, Ledger, LogTrail
from tests.soak.writers import AnyVersionWriter, CompetingWriter, SoleWriter, Writer
from trio_extreme import Connection, Settings
from trio_extreme.embedded import Cluster

SHARED, CAREFUL, RIVALS = STREAMS = (OURS + "shared", OURS + "careful", OURS + "rivals")


def settings_of(cluster: Cluster, **options: object) -> Settings:
    nodes = [node.settings.web_endpoint for node in cluster.nodes]
    return Settings(nodes=nodes, username="admin", password="changeit", first_attempts=None, **options)


def make_writers(conn: Connection, ledger: Ledger, random: Random) -> list[Writer]:
    kinds = [(AnyVersionWriter, SHARED)] * 2 + [(SoleWriter, CAREFUL)] + [(CompetingWriter, RIVALS)] * 2
    return [kind(conn, ledger, stream, number, random) for number, (kind, stream) in enumerate(kinds, 1)]


def start_consumers(nursery: trio.Nursery, ledger: Ledger, streams: Sequence[str], **conns: Connection) -> None:
    """Follow each stream on each connection, and the log on the first."""
    log = LogTrail(ledger, "the log")
    for stream in streams:
        log.trail(stream)
        for name, conn in conns.items():
            nursery.start_soon(follow, conn.subscribe(stream), ledger.trail(f"{stream} from {name}", stream).take)
    nursery.start_soon(follow_batches, next(iter(conns.values())).subscribe_all(), log.take)
