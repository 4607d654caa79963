"""Requests about the node over gRPC: ping, gossip, what it can do, and scavenging."""

import re
from typing import Any

from trio_extreme.grpc.atomic import RECORDS
from trio_extreme.grpc.calls import CallFailed
from trio_extreme.grpc.exchange import Exchange, Features
from trio_extreme.model.values import ScavengeResult, ScavengeStatus
from trio_extreme.operations.base import INDEXES
from trio_extreme.operations.filtering import CheckFilterSupport, ServerTraits
from trio_extreme.operations.node import Ping, Scavenge

SAYS_CAUGHT_UP = (23, 10)
"""The first version whose subscriptions say when they have sent all stored events."""

UPDATES_REMOVE_FILTERS = ((22, 10, 0), (22, 10, 1), (22, 10, 2), (22, 10, 3), (23, 6, 0))
"""The releases on which an update removes the filter of a group."""

SILENT_GOSSIP = (
    "A single server 20.10 never answers the first gRPC call, and gRPC is not supported before 22.10: connect to "
    "such a server over TCP, with eventstore://HOST:1113 and the server option EnableExternalTcp"
)

_VERSION = re.compile(r"([0-9]{1,4})\.([0-9]{1,4})(?:\.([0-9]{1,4}))?")


async def ping(exchange: Exchange, _: Ping) -> None:
    """Read the gossip, which everybody may. Servers check the credentials of every call."""
    watch = exchange.session.watch
    try:
        watch.begin(await exchange.ask("Gossip/Read"))
    except CallFailed:
        watch.note_failed_ping()
        raise


async def check_filter_support(exchange: Exchange, _: CheckFilterSupport) -> ServerTraits:
    features = await exchange.session.features(exchange.credentials)
    return ServerTraits(
        filters=True,
        skips_events=False,
        searches=features.version >= SAYS_CAUGHT_UP,
        # Both came with 26.0.3.
        takes_deleted_for_missing=RECORDS.lower() in features.methods,
        has_checks=RECORDS.lower() in features.methods,
        has_indexes=features.has(INDEXES),
        updates_remove_filters=features.version in UPDATES_REMOVE_FILTERS,
    )


async def scavenge(exchange: Exchange, operation: Scavenge) -> ScavengeResult:
    try:
        answer = await exchange.ask("Operations/StartScavenge", options={"thread_count": 1})
    except CallFailed as failure:
        if failure.exception == "access-denied":
            raise operation.denied() from None
        raise
    status = ScavengeStatus.IN_PROGRESS if answer.scavenge_result == answer.InProgress else ScavengeStatus.STARTED
    return ScavengeResult(status, scavenge_id=answer.scavenge_id or None)


def read_features(answer: Any) -> Features:
    match = _VERSION.match(answer.event_store_server_version)
    methods = frozenset(f"{each.service_name.rpartition('.')[2]}/{each.method_name}".lower() for each in answer.methods)
    return Features(tuple(int(part) for part in match.groups() if part) if match else (), methods)
