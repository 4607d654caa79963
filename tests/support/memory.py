"""Measuring memory to a few kilobytes.

tracemalloc counts what every thread and every finalizer allocates. In pytest's process, that includes the thread that
talks to the other workers, and the garbage of earlier tests.
"""

import ast
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def call_in_new_process(function, *arguments):
    """Return the result of a module's function. The arguments and the result must be literals."""
    program = f"from {function.__module__} import {function.__name__} as function; print(function(*{arguments!r}))"
    command = [sys.executable, "-W", "error", "-c", program]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    return ast.literal_eval(output)
