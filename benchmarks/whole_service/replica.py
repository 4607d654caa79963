"""The work that a replica does on either side: its read models, and the requests that it answers.

Each of eight kinds of streams concerns one to five read models, three on average. A replica prints the seconds of its
start. It then answers each line of its input, a JSON list with a method of `Replica` and its arguments.
"""

import json
import os
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, make_dataclass
from itertools import count
from typing import Any

MODELS = range(20)
KINDS = range(8)
_SLOTS = [kind for kind, models in zip(KINDS, [1, 2, 3, 4, 5, 3, 3, 3], strict=True) for _ in range(models)]
KINDS_OF = [_SLOTS[model :: len(MODELS)] for model in MODELS]
CLASSES = [make_dataclass(f"Sold{kind}", [("count", int), ("text", str)]) for kind in KINDS]

SETUP = "CREATE TABLE IF NOT EXISTS sales (model INTEGER, item TEXT, total BIGINT, PRIMARY KEY (model, item))"
ADD = """INSERT INTO sales VALUES (%s, %s, %s)
    ON CONFLICT (model, item) DO UPDATE SET total = sales.total + excluded.total"""

_EVENTS_PER_STREAM = 10
_STATUS_INTERVAL = 0.01


def prefix_of(kind: int) -> str:
    return f"kind{kind}-"


def _first_model_of(kind: int) -> int:
    return next(model for model in MODELS if kind in KINDS_OF[model])


@dataclass
class Replica:
    """Answers the requests of the benchmark, in asyncio or on Trio."""

    #: The `Application` of `library.py` or `loops.py`.
    application: Any
    sleep: Callable[[float], Awaitable[None]]
    to_thread: Callable[[Callable[[], str]], Awaitable[str]]

    def __post_init__(self) -> None:
        self._turns = count()

    async def serve(self, began: float) -> None:
        print(time.perf_counter() - began, flush=True)
        while line := await self.to_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(self, method)(*arguments)), flush=True)
        # The loops have no way to stop, and the parent process is gone.
        os._exit(0)

    async def processor_time(self) -> float:
        return time.process_time()

    async def send_commands(self, commands: int, interval: float) -> list[float]:
        """Send commands at a steady rate. Return the seconds that each has waited for one read model."""
        waits, start = [], time.perf_counter()
        for number in range(commands):
            await self.sleep(max(0, start + number * interval - time.perf_counter()))
            kind, written = await self._send_command()
            began = time.perf_counter()
            await self.application.reached(_first_model_of(kind), written)
            waits.append(time.perf_counter() - began)
        return waits

    async def reach_all_models(self) -> None:
        """Send a command of each kind, and wait until all read models have their events."""
        written = dict([await self._send_command() for _ in KINDS])
        for model in MODELS:
            for kind in KINDS_OF[model]:
                await self.application.reached(model, written[kind])

    async def wait_for_status(self) -> float:
        """Send a command, and return the seconds until a listener's status shows its event."""
        kind, written = await self._send_command()
        began = time.perf_counter()
        while not self.application.is_in_status(_first_model_of(kind), written):
            await self.sleep(_STATUS_INTERVAL)
        return time.perf_counter() - began

    async def _send_command(self) -> tuple[int, Any]:
        lap, kind = divmod(next(self._turns), len(KINDS))
        stream = f"{prefix_of(kind)}{os.getpid()}.{lap // _EVENTS_PER_STREAM}"
        return kind, await self.application.decide(stream, CLASSES[kind](1, "x" * 180))
