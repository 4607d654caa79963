"""Chooses the application protocols that `start_tls` offers in a handshake (ALPN).

The list belongs to the `SSLContext`, which the program may share with other clients. A connection copies the list when
it is created. Python cannot read the list, so the user's list cannot be restored.

Rule 1: the TCP protocol offers nothing, because server 21.10 rejects that. HTTP does, because a proxy may route by it.
Rule 2: `h2` does not stay in the context, because a client that speaks only HTTP/1.1 would then negotiate it.
"""

import os
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_CLEARS_LIST = (1, 1, 1, 12)
"""OpenSSL 1.1.1l. Earlier versions report an error for an empty list."""

_locks: dict[int, threading.Lock] = {}
"""Connections in several threads share a context. Each process has its own lock, because a fork may inherit it held."""


@contextmanager
def offering(context: ssl.SSLContext, protocol: str | None) -> Iterator[None]:
    """Set the offer of the connections that are created in this block. The block must not wait."""
    neutral = [] if ssl.OPENSSL_VERSION_INFO >= _CLEARS_LIST else ["http/1.1"]
    with _locks.setdefault(os.getpid(), threading.Lock()):
        try:
            context.set_alpn_protocols(neutral if protocol is None else [protocol])
            yield
        finally:
            context.set_alpn_protocols(neutral)
