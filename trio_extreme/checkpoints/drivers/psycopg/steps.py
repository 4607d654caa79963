"""Generators that talk to PostgreSQL, and leave the waiting to their caller.

psycopg has such a generator for a statement, and `sql/postgres/long_queues.py` has one for a pipeline. Trio, a handler
or a thread can take their steps, and one can take over from another.

Rule 1: a step never blocks, so it is harmless to take one although the socket is not ready.
Rule 2: steps are taken to their end, or the connection is cut. They find out by themselves that it is lost.
"""

import selectors
import socket
from collections.abc import Generator
from contextlib import suppress

type Steps = Generator[int, int]
"""They yield the events of `selectors` to wait for."""

LONGEST_WAIT = 0.1
"""Seconds after which libpq is asked again. The socket does not show data that TLS has already decrypted."""

# `select` would reject a descriptor above 1023, and the default selector needs a descriptor of its own.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


def next_step(steps: Steps) -> int | None:
    """End the current wait. Return the next one, or None if the steps have ended."""
    try:
        return steps.send(selectors.EVENT_READ)
    except StopIteration:
        return None


def resumed(steps: Steps, wanted: int) -> Steps:
    """Return the remaining steps, beginning with the wait that they have asked for."""
    with suppress(StopIteration):
        while True:
            wanted = steps.send((yield wanted))


def take_all(steps: Steps, sock: socket.socket) -> None:
    """Block until the steps have ended. A cancellation or the heartbeat ends them, if necessary by cutting `sock`."""
    wanted = next(steps, None)
    while wanted is not None:
        with _Selector() as selector:
            selector.register(sock, wanted)
            selector.select(LONGEST_WAIT)
        wanted = next_step(steps)
