"""The program that runs queries, each in a context of the JavaScript engine. `engine` starts it in a new process.

A context has the language and `runtime.js`, and nothing that leads outside. The first line on stdin is that file. Then
each request is two lines: its head, and the argument of its order. Each answer is three lines on stdout: the error or
null, the results, and the notes for the log.
"""

import faulthandler
import json
import sys

# Importing `typing` would slow down the start.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

WINDOWS_STACK = 3 * 1024 * 1024
"""Bytes of stack for a query on Windows, where the engine's frames are three times as large. Its default is 1 MiB."""


class Program:
    """One query in its context."""

    def __init__(self, context: Any, runtime: str, seconds: float, memory: int) -> None:
        self._context = context
        self._order = context.eval(runtime)
        self._memory = memory
        self._is_compiled = False
        context.set_time_limit(seconds)

    def obey(self, query: str, order: str, argument: str) -> tuple[str | None, str]:
        """Carry out an order. Return its error, and the lines of its results and notes up to the error."""
        error = None
        self._context.set_memory_limit(self._memory)
        try:
            if not self._is_compiled:
                self._context.eval(query)
                self._is_compiled = True
            self._order(order, argument)
        except Exception as failure:  # noqa: BLE001 - the engine also raises errors of Python, for invalid Unicode
            error = str(failure)
        # The query may still hold all the memory that it may have.
        self._context.set_memory_limit(2 * self._memory)
        return error, self._order("report", "")


def new_context() -> Any:
    # The package `quickjs` only adds a pool of threads to this module, and takes three times as long to start.
    context = __import__("_quickjs").Context()
    if sys.platform == "win32":
        context.set_max_stack_size(WINDOWS_STACK)
    return context


def serve(folder: str, seconds: float, memory: int, patience: float) -> None:
    """Answer requests until stdin ends. `folder` holds the engine's module."""
    sys.path.append(folder)
    runtime = json.loads(sys.stdin.buffer.readline())
    programs: dict[int, Program] = {}
    while head := sys.stdin.buffer.readline():
        number, query, order = json.loads(head)
        argument = sys.stdin.buffer.readline().decode()
        # The engine cannot interrupt all of its own functions. This ends the process even if the node is gone.
        faulthandler.dump_traceback_later(patience, exit=True)
        error = None
        results = "[]\n[]"
        try:
            if order == "forget":
                programs.pop(number, None)
            else:
                if number not in programs:
                    programs[number] = Program(new_context(), runtime, seconds, memory)
                error, results = programs[number].obey(query, order, argument)
        except ImportError as failure:
            error = f"the JavaScript engine is installed, but cannot be imported: {failure}"
        faulthandler.cancel_dump_traceback_later()
        sys.stdout.buffer.write(f"{json.dumps(error)}\n{results}\n".encode())
        sys.stdout.buffer.flush()


def main(arguments: str) -> None:
    """Run `serve` with the arguments in a JSON array."""
    if sys.platform == "win32":
        import threading  # noqa: PLC0415 - it would slow down the start elsewhere

        # The main thread's stack is too small.
        threading.stack_size(2 * WINDOWS_STACK)
        threading.Thread(target=serve, args=json.loads(arguments)).start()
    else:
        serve(*json.loads(arguments))
