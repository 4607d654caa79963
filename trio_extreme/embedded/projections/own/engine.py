"""The JavaScript engine, in a process that starts with the first query.

In a process of its own, a query cannot stall or crash the node, and the engine's time limit, which counts the processor
time of the whole process, counts only the query. The process stores nothing: if it dies, the next one continues.
"""

import json
import re
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib import resources
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import trio
from trio.testing import MockClock

# It runs in another process, but tools that bundle a program find modules only through import statements.
lazy from trio_extreme.embedded.projections.own import worker  # noqa: F401

TIME_LIMIT = 1.0
"""Seconds of processor time for compiling a query, and for handling one event."""
MEMORY_LIMIT = 128 * 1024 * 1024
"""Bytes that one query may allocate."""
KILL_TIMEOUT = 10.0
"""Seconds after which the process ends if the engine could not interrupt a query."""
MISSING = "projections of your own need the extra `projections`: pip install 'trio-extreme[projections]'"

_LIMITS = {
    "InternalError: interrupted": f"the query took more than {TIME_LIMIT:g} s of processor time",
    "InternalError: out of memory": f"the query needs more than {MEMORY_LIMIT >> 20} MiB of memory",
}
_NO_MEMORY_FOR_ERROR = ("null", "(Failed obtaining QuickJS error string. Concurrency issue?)")
_DIED = f"the JavaScript engine crashed, or the query ran for more than {KILL_TIMEOUT:g} s"
_LONGEST_REASON = 2000
_FRAME = re.compile(r"<input>:(\d{1,9}):(\d{1,9})\)?\n(?!    at parse \(native\))")
"""The line and column of a frame in a stack trace. One above `JSON.parse` has a place in the JSON instead."""

_OWN_GROUP: int = getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0)
"""Windows has this flag instead of sessions."""


class Program(NamedTuple):
    """A query, with the number of its context. The context keeps the query's global variables."""

    number: int
    query: str


class Answer(NamedTuple):
    """The results of an order, and the error that ended it early."""

    results: list[Any]
    error: str | None
    #: Lines for the log, each after the name of its level.
    notes: Sequence[Sequence[str]] = ()


def find_engine() -> Path | None:
    """Return the folder that holds the engine's module, without importing it. None if it is not installed."""
    spec = find_spec("_quickjs")
    return None if spec is None or spec.origin is None else Path(spec.origin).parent


class Engine:
    """Carries out the orders of `runtime.js`, one at a time."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = trio.Lock()
        # The program's other threads must not hold up its projections.
        self._limiter = trio.CapacityLimiter(1)
        self._numbers = count()
        self._unused: list[Program] = []
        self._is_running = False

    def load(self, query: str) -> Program:
        """Return a new program. Its first order compiles it."""
        # The engine gives all code the same file name, so only their lines tell the query's frames from the runtime's.
        return Program(next(self._numbers), "\n" * _runtime_lines() + query)

    def unload(self, program: Program) -> None:
        """Free a program's memory before the next order."""
        self._unused.append(program)

    async def ask(self, program: Program, order: str, **argument: object) -> Answer:
        """Carry out an order. If cancelled, this still waits for its end, so that the next answer is not this one's."""
        async with self._lock:
            while self._unused and self._process is not None:
                await self._exchange(self._unused.pop(), "forget", {})
            return await self._exchange(program, order, argument)

    async def run(self) -> None:
        """Wait until cancelled, and then end the process. It is only started meanwhile."""
        self._is_running = True
        try:
            await trio.sleep_forever()
        finally:
            self._is_running = False
            if self._process is not None:
                self._process.kill()
            with trio.move_on_after(KILL_TIMEOUT, shield=True):
                async with self._lock:
                    self._stop()

    async def _exchange(self, program: Program, order: str, argument: dict[str, object]) -> Answer:
        await trio.lowlevel.checkpoint()
        if not self._is_running:
            return Answer([], "the node is not running")
        request = f"{json.dumps([*program, order])}\n{json.dumps(argument)}\n".encode()
        if self._process is None or self._process.poll() is not None:
            self._stop()
            folder = find_engine()
            if folder is None:
                return Answer([], MISSING)
            try:
                self._process = _start(folder)
            except OSError as error:
                return Answer([], f"the JavaScript engine cannot be started: {error}")
            request = f"{json.dumps(_runtime())}\n".encode() + request
        if isinstance(trio.lowlevel.current_clock(), MockClock):
            # That clock would jump while a thread waits.
            lines = _talk(self._process, request)
        else:
            lines = await trio.to_thread.run_sync(_talk, self._process, request, limiter=self._limiter)
        # When the node stops, the process is killed. That is no fault of the query.
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            failure, results, notes = map(json.loads, lines)
        except ValueError, RecursionError:
            self._stop()
            return Answer([], _DIED)
        return Answer(results, None if failure is None else _explain(failure), notes)

    def _stop(self) -> None:
        process = self._process
        self._process = None
        if process is not None:
            # Leaving the block closes the pipes, and waits for the process.
            with suppress(OSError), process:
                process.kill()


@cache
def _runtime() -> str:
    return (resources.files("trio_extreme.embedded.projections.own") / "runtime.js").read_text("utf-8")


def _runtime_lines() -> int:
    return _runtime().count("\n")


def _start(folder: Path) -> subprocess.Popen[bytes]:
    arguments = json.dumps([str(folder), TIME_LIMIT, MEMORY_LIMIT, KILL_TIMEOUT])
    # Python cannot run a file that is inside a zip file, but it can import one. Without `site` it starts faster.
    program = "import sys; sys.path.append(sys.argv[1]); import worker; worker.main(sys.argv[2])"
    command = [sys.executable, "-I", "-S", "-B", "-c", program, str(Path(__file__).parent), arguments]
    pipe = subprocess.PIPE
    # In a session or group of its own, it does not get the Ctrl-C that is meant for the node.
    return subprocess.Popen(  # noqa: S603 - our own program
        command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, start_new_session=True, creationflags=_OWN_GROUP
    )


def _talk(process: subprocess.Popen[bytes], request: bytes) -> list[bytes]:
    """Send a request, and return the three lines of the answer. They are incomplete if the process has died."""
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        process.stdin.write(request)
        process.stdin.flush()
    except OSError:
        return []
    return [process.stdout.readline() for _ in range(3)]


def _explain(error: str) -> str:
    """Return the reason for a fault: the error, and where in the query it was thrown."""
    message, _, trace = error.strip().partition("\n    at ")
    if message.partition("\n")[0] in _NO_MEMORY_FOR_ERROR:
        message = "InternalError: out of memory"
    message = _LIMITS.get(message, message.removeprefix("Error: ").removesuffix("\nundefined"))
    message = message[:_LONGEST_REASON].encode(errors="replace").decode()
    for line, column in _FRAME.findall(trace + "\n"):
        if (own := int(line) - _runtime_lines()) > 0:
            return f"{message} (line {own}:{column})"
    return message
