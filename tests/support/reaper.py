"""Kills the servers and replicas of a test run that has ended without cleaning up, as it does after a timeout.

As a program, this file reads process ids from a pipe. The pipe ends when the test process does, however that happens.
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path


def tie_to_this_process(process):
    """Let a process and its children end at the latest when this process does. It works only on Linux."""
    if sys.platform == "linux":
        os.write(_pipe_to_reaper(), f"{process.pid} {_start_of(process.pid)}\n".encode())
    return process


def children_of(parent):
    for path in Path("/proc").glob("[0-9]*"):
        if _fields_of(path.name)[1:2] == [str(parent)]:
            yield int(path.name)


@cache
def _pipe_to_reaper():
    reading, writing = os.pipe()
    # In a session of its own, the reaper survives a signal to the run's process group. It forks, so that nobody has to
    # wait for it.
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.run([sys.executable, "-I", __file__], stdin=reading, start_new_session=True, check=True, **quiet)
    os.close(reading)
    return writing


def _fields_of(pid):
    """Return the fields of a process's status from the third on, or none if the process is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return []


def _start_of(pid):
    """Return the start time of a process, which tells it from a later one with the same id."""
    return "".join(_fields_of(pid)[19:20]) or "gone"


def _kill_with_children(pid):
    with suppress(ProcessLookupError):
        # A stopped process starts no child that the list would miss.
        os.kill(pid, signal.SIGSTOP)
        for child in list(children_of(pid)):
            _kill_with_children(child)
        os.kill(pid, signal.SIGKILL)


if __name__ == "__main__" and not os.fork():
    for number, start in [line.split() for line in sys.stdin]:
        if start != "gone" and _start_of(number) == start:
            _kill_with_children(int(number))
