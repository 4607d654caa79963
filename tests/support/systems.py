"""Marks that skip a test where the system lacks what it needs. On Linux, none of them skips."""

import os
import sys

import pytest

WINDOWS = sys.platform == "win32"

needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="Windows has no fork")
needs_proc = pytest.mark.skipif(sys.platform != "linux", reason="only Linux describes its processes in /proc")
needs_resource = pytest.mark.skipif(WINDOWS, reason="Windows has no module `resource`, which limits a process")
needs_sh = pytest.mark.skipif(WINDOWS, reason="Windows has no POSIX shell")
needs_signals = pytest.mark.skipif(WINDOWS, reason="Windows cannot send a signal to a single process or thread")
needs_terminal = pytest.mark.skipif(WINDOWS, reason="Windows has no pseudo-terminals with `termios`")


def require(mark):
    """Skip the running test if one of these marks would. A helper calls this for all the tests that use it."""
    (is_lacking,) = mark.args
    if is_lacking:
        pytest.skip(mark.kwargs["reason"])
