"""Child processes that read commands from standard input, answer with lines of JSON, and stop when their input ends."""

import json
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from subprocess import PIPE
from typing import Any

import trio


class Child:
    """The parent's side."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self._buffer = b""

    async def send(self, command: str) -> None:
        await self.process.stdin.send_all(command.encode() + b"\n")

    async def receive(self) -> Any:
        while b"\n" not in self._buffer:
            chunk = await self.process.stdout.receive_some()
            assert chunk, f"{self.process} has ended by itself"
            self._buffer += chunk
        line, _, self._buffer = self._buffer.partition(b"\n")
        return json.loads(line)

    async def ask(self, command: str) -> Any:
        await self.send(command)
        return await self.receive()


@asynccontextmanager
async def open_child(module: str, **options: Any) -> AsyncIterator[Child]:
    """Start a module of this folder that calls `run_child`. Leaving the block waits for its end."""
    command = [sys.executable, "-m", f"tests.soak.{module}", json.dumps(options)]
    process = await trio.lowlevel.open_process(command, stdin=PIPE, stdout=PIPE)
    try:
        yield Child(process)
    finally:
        with trio.move_on_after(10, shield=True):
            await process.stdin.aclose()
            await process.wait()
        process.kill()
        await trio.aclose_forcefully(process.stdout)


def run_child(main: Callable[..., Awaitable[None]]) -> None:
    """Run the child's main function with the options of `open_child`."""
    options = json.loads(sys.argv[1])
    if options.get("verbose"):
        log_to_stderr(logging.INFO)
    trio.run(lambda: main(**options))


def answer(value: object) -> None:
    print(json.dumps(value), flush=True)


def log_to_stderr(level: int) -> None:
    logging.basicConfig(level=level, format="%(asctime)s.%(msecs)03d %(message)s", datefmt="%H:%M:%S")
