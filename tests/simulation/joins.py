"""Joins of groups that are answered late, and the consumers that stay behind.

Rule 1: over gRPC, a client cancels a join before its answer only if it closes the connection.
Rule 2: after all workers have left, their groups have no consumers, although the connections are still open.

No client can help a join whose connection breaks, or that a proxy resets. Its consumer stays until the calm begins.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from random import Random

import trio

from tests.simulation.group_consumers import Team
from tests.simulation.network import SERVED, Link
from tests.simulation.spying import spy
from tests.simulation.trace import Trace
from trio_extreme.embedded import Node
from trio_extreme.embedded.grpc.caller import Caller
from trio_extreme.wire.commands import Command

_CLOSING = 1.0
"""Seconds between the end of a client's calls and the end of their connection, at most."""
_DETECTION = 25
"""Seconds in which the node drops a connection that has gone silent."""


async def answer_joins_late(node: Node, rate: float, random: Random) -> None:
    """Now and then, hold back the answers to the next joins, until this is cancelled."""
    try:
        while True:
            seconds = random.choice((0.3, 1.5, 4.0))
            node.faults.answer_late(seconds, Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, count=random.randint(1, 3))
            await trio.sleep(random.expovariate(rate))
    finally:
        node.faults.clear()


@contextmanager
def watching_joins(node: Node, nursery: trio.Nursery, calm_at: float, trace: Trace) -> Iterator[None]:
    """Check rule 1, and remove the consumers that have stayed behind once it is calm."""
    groups = node._service.groups

    async def follow(caller: Caller, link: Link, error: str) -> None:
        await trio.sleep(_CLOSING)
        if groups._correlations(caller):
            trace.note("node", f"a consumer of {link!r} stays behind")
            if "the peer reset" in error and not link.client_end.is_closed:
                trace.problem(f"a join on {link!r} was cancelled before its answer, and its consumer stays behind")
        await trio.sleep_until(calm_at + _CLOSING)
        groups.forget(caller, lost=False)

    def note_unconfirmed_end(caller: Caller) -> None:
        (link,) = SERVED.get()
        nursery.start_soon(follow, caller, link, str(caller._call._request.error))

    with spy(Caller, "discard_answers", note_unconfirmed_end):
        yield


async def check_consumers_have_left(node: Node, teams: Sequence[Team], trace: Trace) -> None:
    """Check rule 2."""
    groups = [group for team in teams if (group := team.group(node)) is not None]
    for _ in range(_DETECTION):
        if not any(group.consumers for group in groups):
            return
        await trio.sleep(1)
    trace.problem(f"all workers have left, and consumers stay behind: {groups}")
