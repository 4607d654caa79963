"""The works that are measured side by side."""

from dataclasses import dataclass

SIZES = (256, 4096)
"""Bytes of data in an event."""

SIDES = {
    "bare": "bare loop",
    "floor": "bare loop with tasks",
    "lists": "by lists",
    "events": "async for",
    "photon": "photon-pump",
    "node": "node-eventstore-client",
}
"""The columns. "lists" and "events" are this library."""

OURS = ("bare", "floor", "lists", "events")
"""These are measured in one process."""
OTHERS = ("photon", "node")
_READERS = ("bare", "lists", "events", *OTHERS)
_ONE_WAY = ("bare", "events", *OTHERS)


@dataclass(frozen=True)
class Work:
    """A number of events or appends, by event size. `sides` are the clients that can do it.

    `server` is a canned peer ("peer") or an embedded node ("node").
    """

    name: str
    title: str
    counts: dict[int, int]
    server: str = "peer"
    sides: tuple[str, ...] = _ONE_WAY


PUSHED = {256: 50_000, 4096: 20_000}
"""Events that the peer pushes to a subscriber. It always pushes all, so each client must take all."""

WORKS = (
    Work("pages", "pages of 500", PUSHED, sides=_READERS),
    Work("catch_up", "catch-up subscription", PUSHED, sides=_READERS),
    Work("live", "live subscription", PUSHED, sides=_READERS),
    Work("in_turn", "appends, one after the other", {256: 2000, 4096: 2000}, sides=(*_ONE_WAY, "floor")),
    Work("pipelined", "appends, 100 at a time", {256: 10_000, 4096: 5000}, sides=(*_ONE_WAY, "floor")),
    Work("batches", "appends of 500 events", {256: 50_000, 4096: 20_000}),
    Work("group", "persistent subscription, an ack for each", PUSHED, sides=(*_READERS, "floor")),
    Work("many", "100 live subscriptions", {256: 51_200}),
    Work("pings", "pings while live events come", {256: 50_000}, sides=("events", "photon")),
    Work("b1", "Extreme: 100 appends of 10 events", {256: 1000}, server="node", sides=("events", "photon", "node")),
    Work("b2", "Extreme: an append of 1000 events", {256: 1000}, server="node", sides=("events", "photon", "node")),
    Work("b3", "Extreme: 50,000 in one append, 1000 more, read meanwhile", {256: 50_000}, server="node",
         sides=("events", "photon", "node")),
)  # fmt: skip

DOCUMENTED = ("pages", "catch_up", "live", "in_turn", "pipelined", "batches", "group")
"""The works whose figures are in the documentation, with the first of `SIZES`."""
