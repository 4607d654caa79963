"""Decrypting all TLS records that have arrived in one read.

`ssl.SSLObject.read` returns one record, and a server sends about one record per live event. `trio.SSLStream` lets other
tasks run after each read, so a backlog would be handled one event per scheduler round.
"""

import ssl
from typing import Any, cast

import trio

_MAX_RECORD = 16_384
_BACKLOG_FACTOR = 4


def wrap_client(stream: trio.abc.Stream, context: ssl.SSLContext, name: str, read_size: int) -> trio.SSLStream[Any]:
    """Return a TLS stream whose `receive_some` decrypts all that has arrived. `read_size` is for the socket."""
    draining = cast("ssl.SSLContext", _DrainingContext(context))
    return trio.SSLStream(_LargeReads(stream, read_size), draining, server_hostname=name, https_compatible=True)


class _LargeReads(trio.abc.Stream):
    """Passes everything on. `trio.SSLStream` names no size when it reads, and a socket then returns only 64 KiB."""

    def __init__(self, stream: trio.abc.Stream, size: int) -> None:
        self._stream = stream
        self._size = size
        self._next_size = size

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        data = await self._stream.receive_some(max_bytes or self._next_size)
        # Each read here costs `trio.SSLStream` several scheduler rounds, so a backlog gets fewer and larger ones.
        self._next_size = self._size * _BACKLOG_FACTOR if len(data) > self._size // 2 else self._size
        return data

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()


class _DrainingContext:
    """Stands for a context in `trio.SSLStream`, which only calls `wrap_bio`. The context itself is not changed."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **options: Any) -> _DrainingObject:
        return _DrainingObject(self._context.wrap_bio(incoming, outgoing, **options), incoming, outgoing)


class _DrainingObject:
    """An `ssl.SSLObject` whose `read` continues until the incoming BIO is empty."""

    def __init__(self, wrapped: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> None:
        self._wrapped = wrapped
        self._incoming = incoming
        self._outgoing = outgoing
        self._error: ssl.SSLError | None = None
        self.write = wrapped.write

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)

    def read(self, size: int) -> bytes:
        """Return up to `size` bytes. An error that follows some data is raised by the next call."""
        if self._error is not None:
            raise self._error
        read = self._wrapped.read
        incoming = self._incoming
        # Python allocates the whole size for each call, although a record has no more than this.
        data = read(min(size, _MAX_RECORD))
        parts = [data]
        size -= len(data)
        try:
            while data and size and incoming.pending:
                data = read(size if size < _MAX_RECORD else _MAX_RECORD)  # noqa: FURB136 - a call for each record
                parts.append(data)
                size -= len(data)
        except ssl.SSLWantReadError:
            # The rest of the last record has not arrived.
            pass
        except ssl.SSLError as error:
            self._error = error.with_traceback(None)
            # Trio would send OpenSSL's alert before it returns the data, and lose the data if that fails.
            self._outgoing.read()
        return b"".join(parts)
