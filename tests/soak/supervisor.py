"""The child process that runs the soak's proxy, and kills and restarts the node behind it.

It prints the proxy's port. Then it reads commands in turn: `storm` starts the faults, and `calm` ends them and is
answered with the number of faults of each kind so far.
"""

import logging
import sys
from collections import Counter
from contextlib import AsyncExitStack
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import trio

from tests.soak.processes import answer, open_child, run_child
from tests.soak.proxy import FAULTS, Proxy, listen

logger = logging.getLogger(__name__)

KILLS = 0.25
"""Kills of the node for each fault of the network."""


class Supervisor:
    def __init__(self, random: Random, stack: AsyncExitStack, **options: Any) -> None:
        self._random = random
        self._stack = stack
        self._options = options
        self._rate, self._longest = options["rate"], options["longest"]
        self.counts: Counter[str] = Counter()

    async def start_node(self) -> None:
        child = open_child("node", seed=self._random.getrandbits(32), **self._options)
        self._node = await self._stack.enter_async_context(child)
        await self.command_node("report")

    async def command_node(self, command: str) -> None:
        self.counts.update(await self._node.ask(command))

    async def kill_repeatedly(self) -> None:
        """Kill and restart the node until cancelled. It is running afterwards."""
        while True:
            await trio.sleep(self._random.uniform(0, 2 / (self._rate * KILLS)))
            with trio.CancelScope(shield=True):
                await self.command_node("report")
                # Right after its answer, the node would never be in the middle of a request.
                await trio.sleep(self._random.uniform(0, 0.05))
                self._node.process.kill()
                await self._stack.aclose()
                await trio.sleep(self._begin("node SIGKILL", self._longest / 2))
                await self.start_node()
                await self.command_node("storm")

    async def break_network(self, proxy: Proxy) -> None:
        """Apply faults until cancelled. Half-open links stay so: their clients have to find out."""
        while True:
            await trio.sleep(self._random.expovariate(self._rate))
            fault = self._random.choice(FAULTS)
            await proxy.apply(fault, self._begin(f"network {fault}", self._longest))

    def _begin(self, fault: str, longest: float) -> float:
        """Count and log a fault, and return its duration."""
        seconds = self._random.uniform(0, longest)
        self.counts[fault] += 1
        logger.info("%s, %.3f s", fault, seconds)
        return seconds


async def serve(*, seed: int, **options: Any) -> None:
    random, commands = Random(seed), trio.wrap_file(sys.stdin)
    async with await listen(random) as listener:
        port = listener.socket.getsockname()[1]
    with TemporaryDirectory() as folder:
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
            supervisor = Supervisor(Random(seed + 1), stack, port=port, path=f"{folder}/node.db", **options)
            await supervisor.start_node()
            proxy = Proxy(port, random)
            answer(await nursery.start(proxy.run))
            while await commands.readline():
                await supervisor.command_node("storm")
                async with trio.open_nursery() as storm:
                    storm.start_soon(supervisor.break_network, proxy)
                    storm.start_soon(supervisor.kill_repeatedly)
                    await commands.readline()
                    storm.cancel_scope.cancel()
                await supervisor.command_node("calm")
                answer(supervisor.counts)
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    run_child(serve)
