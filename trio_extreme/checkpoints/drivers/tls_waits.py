"""Keeps psycopg from waiting for the end of a result that TLS has already taken from the socket.

An older libpq can leave the end of a large TLS record inside OpenSSL, as behind a proxy that ends TLS. psycopg wakes
its generators ten times a second, but they ask libpq only if the socket is ready. Asking never blocks, so it is
harmless to report a ready socket each time. Each `Connection` calls `poll_during_waits` for its driver.
"""

from collections.abc import Generator
from typing import Any


def poll_during_waits(driver: Any) -> None:
    """Make an encrypted connection of psycopg ask libpq at each wake-up. Other connections stay as they are."""
    wait = getattr(driver, "wait", None)
    is_encrypted = getattr(getattr(driver, "pgconn", None), "ssl_in_use", False)
    if wait is None or not is_encrypted:
        return

    def wait_and_poll(steps: Generator[int, int, object], *args: object, **options: object) -> object:
        # With an async connection, the result is awaitable.
        return wait(_always_ready(steps), *args, **options)

    driver.wait = wait_and_poll


def _always_ready[T](steps: Generator[int, int, T]) -> Generator[int, int, T]:
    try:
        wanted = next(steps)
        while True:
            ready = yield wanted
            wanted = steps.send(ready or wanted)
    except StopIteration as end:
        result: T = end.value
        return result
