"""Wakes Trio's background thread when another thread has posted work for it. `thread.py` uses it.

Waking must take no lock, because a signal handler that raises could leave the lock held. That rules out Trio's token.
"""

import socket
import time
from contextlib import suppress

import trio

_LAST_SENDS = 1000
"""Milliseconds for which `close` waits for calls of `wake` that have begun."""


class WakeupSocket:
    """A pair of sockets."""

    def __init__(self) -> None:
        self.sockets = socket.socketpair()
        self._receiver, self._sender = self.sockets
        self._is_closed = False
        self._sends: set[object] = set()
        for each in self.sockets:
            each.settimeout(0)
        # Only on Windows are they TCP sockets, which would hold a byte back.
        with suppress(OSError):
            self._sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        self._is_closed = True
        # A send that is under way could write to the next file that gets this descriptor.
        for _ in range(_LAST_SENDS):
            if not self._sends:
                break
            time.sleep(0.001)
        for each in self.sockets:
            each.close()

    def wake(self) -> None:
        """End the current or the next wait, unless it is closed. Any thread or signal handler may call this."""
        send = object()
        try:
            self._sends.add(send)
            if not self._is_closed:
                self._sender.send(b"!")
        except BlockingIOError:
            # The buffer is full of earlier wake-ups.
            pass
        finally:
            self._sends.discard(send)

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self._receiver)
        with suppress(BlockingIOError):
            self._receiver.recv(4096)
