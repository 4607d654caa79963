"""Puts PostgreSQL or a node some milliseconds away, and counts the round trips to it.

The relay runs in another process. It uses `select`, because the timers of an event loop are too coarse.
"""

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ctypes import c_long
from multiprocessing import get_context, parent_process
from multiprocessing.synchronize import Event
from typing import NamedTuple

from psycopg.conninfo import conninfo_to_dict, make_conninfo

DELAY = 0.001
"""Seconds for which the relay holds each request back."""


class Relay(NamedTuple):
    """The way to the distant database."""

    dsn: str
    #: In shared memory. A request that follows an answer begins a round trip.
    round_trips: c_long


@contextmanager
def running_relay(dsn: str) -> Iterator[Relay]:
    """Run a relay to a PostgreSQL server on this machine."""
    with relaying(int(str(conninfo_to_dict(dsn)["port"])), DELAY) as (port, round_trips):
        yield Relay(make_conninfo(dsn, port=port), round_trips)


@contextmanager
def relaying(port: int, delay: float) -> Iterator[tuple[int, c_long]]:
    """Run a relay to any server on this machine. Yield its port, and its count of round trips."""
    context = get_context("spawn")
    round_trips = context.RawValue(c_long)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        is_ready = context.Event()
        process = context.Process(target=_serve, args=(listener, port, delay, round_trips, is_ready))
        process.start()
        try:
            assert is_ready.wait(60), "the relay has not started"
            yield listener.getsockname()[1], round_trips
        finally:
            process.terminate()
            process.join()


def _serve(listener: socket.socket, port: int, delay: float, round_trips: c_long, is_ready: Event) -> None:
    def accept() -> None:
        while True:
            client, _ = listener.accept()
            threading.Thread(target=_carry, args=(client, port, delay, round_trips), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    is_ready.set()
    parent = parent_process()
    assert parent is not None
    parent.join()


def _carry(client: socket.socket, port: int, delay: float, round_trips: c_long) -> None:
    # Each part has its own time, so that the delays of a pipeline do not add up.
    held: deque[tuple[float, bytes]] = deque()
    is_answered = True
    with suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as server:
        for sock in client, server:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            timeout = max(0, held[0][0] - time.monotonic()) if held else None
            readable, _, _ = select.select([client, server], [], [], timeout)
            for source in readable:
                if not (data := source.recv(1 << 16)):
                    return
                if source is server:
                    client.sendall(data)
                else:
                    held.append((time.monotonic() + delay, data))
                    round_trips.value += is_answered
                is_answered = source is server
            while held and held[0][0] <= time.monotonic():
                server.sendall(held.popleft()[1])
