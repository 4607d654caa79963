"""Helpers for Windows and macOS. The marks skip a test if the system lacks what it needs."""

import ctypes
import os
import socket
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

WINDOWS = sys.platform == "win32"
WINE = WINDOWS and hasattr(ctypes.windll.ntdll, "wine_get_version")


def _can_make_symlinks():
    with TemporaryDirectory() as folder:
        link = Path(folder, "link")
        with suppress(OSError):
            link.symlink_to("target")
        return link.is_symlink()


needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="Windows has no fork")
needs_movable_files = pytest.mark.skipif(WINDOWS, reason="Windows neither moves nor deletes a file that is open")
needs_proc = pytest.mark.skipif(sys.platform != "linux", reason="only Linux describes its processes in /proc")
needs_resource = pytest.mark.skipif(WINDOWS, reason="Windows has no module `resource`, which limits a process")
needs_sh = pytest.mark.skipif(WINDOWS, reason="Windows has no POSIX shell")
needs_signals = pytest.mark.skipif(WINDOWS, reason="Windows cannot send a signal to a single process or thread")
needs_symlinks = pytest.mark.skipif(
    WINDOWS and not _can_make_symlinks(), reason="Windows creates symbolic links only with a privilege, and Wine never"
)
needs_terminal = pytest.mark.skipif(WINDOWS, reason="Windows has no pseudo-terminals with `termios`")


def require(mark):
    """Skip the running test if one of these marks would. For the helpers of tests that are not async."""
    (is_lacking,) = mark.args
    if is_lacking:
        pytest.skip(mark.kwargs["reason"])


@contextmanager
def refusing_port():
    """Yield a port of 127.0.0.1 that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        if sys.platform == "darwin":
            # macOS leaves attempts unanswered while the port is bound.
            reserved.close()
        yield port
