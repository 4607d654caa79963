"""Situations that the simulation must produce, each with the text that shows it in a trace."""

from tests.simulation.simulation import simulate

_OF_BOTH_PROTOCOLS = {
    "a backward read through a transaction": "backwards through a transaction",
    "one that starts inside it": "backwards from inside a transaction",
    "a join that is given up": "gives up a join before its answer",
}

SITUATIONS = {
    "frames cut apart": "struck: reset",
    "silence": "struck: silence",
    "a stall of the program": "the program stands still",
    "a restart of the node": "fault at",
    "a node that is not ready": "NOT_HANDLED",
    "a subscription that the node ends": "SUBSCRIPTION_DROPPED",
    "a heartbeat of the node": "HEARTBEAT_REQUEST",
    "a connection that is refused": "connecting: refuse",
    "an outcome that nobody knows": "OutcomeUnknown",
    "a call that is out of time": "OperationTimedOut",
    "a wrong version": "WrongExpectedVersion",
    "a transaction": "left without a commit",
    "one that goes on elsewhere": "hands on transaction",
    "one whose writer does not give up": "continues transaction",
    "a cancelled call": "unknown: Cancelled",
    "a stream deleted for ever": "StreamDeleted",
    "a consumer that fell behind": "FellBehind()",
    "one that was told of a gap": "Reconnected(gap_possible=True)",
    "one that missed nothing": "Reconnected(gap_possible=False)",
    "one that was ahead": "AheadOfServer(",
    "one that went on later": "leaves to resubscribe",
    "a server that filters": "FILTERED_SUBSCRIBE_TO_STREAM",
    "one that does not": "does not filter",
    "a checkpoint between events": "Checkpoint(",
    "a worker that crashes": "crashes",
    "one that naks": "PERSISTENT_SUBSCRIPTION_NAK_EVENTS",
    "a call whose connection was left": "ConnectionClosed",
    "a scavenge": "begins a scavenge",
    "an empty append to a deleted stream": "an empty append meets a tombstone",
    **_OF_BOTH_PROTOCOLS,
}

SITUATIONS_OVER_GRPC = {
    "a subscription at a scavenged position": "a subscription without a filter starts at the scavenged",
    "one with a filter": "a subscription with a filter starts at the scavenged",
    "an index that ends too early": "an index is cut forwards",
    "one that is read backwards": "an index is cut backwards",
    "an empty append that could break scavenges": "an empty append meets a tombstone of 26.1",
    "a join whose connection breaks": "stays behind",
    **_OF_BOTH_PROTOCOLS,
}

BY_KIND = {"": SITUATIONS, "grpc": SITUATIONS_OVER_GRPC}


def situations_of(seed: int, kind: str) -> set[str]:
    headlines = simulate(seed, kind).trace.headlines()
    return {name for name, text in BY_KIND[kind].items() if text in headlines}
