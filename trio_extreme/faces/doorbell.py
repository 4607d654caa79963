"""Wakes Trio's thread. Unlike Trio's token it has no lock, which a signal handler that raises could leave held."""

from __future__ import annotations

import socket
import time
from contextlib import suppress

import trio

_LAST_RINGS = 1000
"""Milliseconds for which `close` waits for rings that have begun."""


class Doorbell:
    """A pair of sockets."""

    def __init__(self) -> None:
        self.sockets = socket.socketpair()
        self._receiver, self._sender = self.sockets
        self._is_closed = False
        self._rings: set[object] = set()
        for each in self.sockets:
            each.settimeout(0)
        # Only on Windows are they TCP sockets, which would hold a byte back.
        with suppress(OSError):
            self._sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        self._is_closed = True
        # A ring that is under way could write to the next file that gets this descriptor.
        for _ in range(_LAST_RINGS):
            if not self._rings:
                break
            time.sleep(0.001)
        for each in self.sockets:
            each.close()

    def ring(self) -> None:
        """End the current or the next wait, unless it is closed. Any thread or signal handler may call this."""
        ring = object()
        try:
            self._rings.add(ring)
            if not self._is_closed:
                self._sender.send(b"!")
        except BlockingIOError:
            # The buffer is full of earlier rings.
            pass
        finally:
            self._rings.discard(ring)

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self._receiver)
        with suppress(BlockingIOError):
            self._receiver.recv(4096)
