"""The soak's embedded node, which keeps its log in a file, in a child process that gets killed.

`storm` starts the node's own faults and `calm` ends them. Each command is answered with the faults since the last one.
"""

import sys
from functools import partial
from math import inf
from random import Random

import trio

from tests.soak.processes import answer, run_child
from trio_extreme.embedded import open_node


async def serve(*, port: int, path: str, version: str, seed: int, rate: float, longest: float, **_: object) -> None:
    async with open_node(port=port, version=version, path=path) as node, trio.open_nursery() as nursery:
        play = partial(node.faults.play, Random(seed), seconds=inf, rate=rate, longest=longest)

        async def storm(task_status: trio.TaskStatus[trio.CancelScope]) -> None:
            with trio.CancelScope() as scope:
                task_status.started(scope)
                await play()

        async for line in trio.wrap_file(sys.stdin):
            if line == "storm\n":
                storming = await nursery.start(storm)
            elif line == "calm\n":
                storming.cancel()
            history = node.faults.history
            answer([f"node {one.name}" for one in history if one.details != "over" and "hit" not in one.details])
            history.clear()
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    run_child(serve)
