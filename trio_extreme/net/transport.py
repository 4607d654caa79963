"""Opens streams to a node. Tests and simulations replace the network here.

Everything that opens a connection accepts a `Connect`, which returns an open stream or raises `OSError`. The caller
limits the time.
"""

from __future__ import annotations

import os
import ssl
import sys
from collections.abc import Awaitable, Callable
from functools import cache
from typing import NamedTuple, TypeAlias

import trio

from trio_extreme.errors import CertificateRefused, ConnectionLost, InvalidArgument
from trio_extreme.model.nodes import join_address
from trio_extreme.model.spelling import Spelling

Connect: TypeAlias = Callable[[str, int], Awaitable[trio.abc.Stream]]
"""A function that opens a stream to a host and port."""


class Address(NamedTuple):
    """The address of a server, and the name that its certificate must have."""

    host: str
    port: int
    name: str

    def __str__(self) -> str:
        return join_address(self.host, self.port)


Tls: TypeAlias = bool | ssl.SSLContext
"""True for TLS with the authorities that this machine trusts, or a user's context."""

READ_SIZE = 262_144
"""How many bytes to receive at a time. With 1 MiB reading is slower, with 4 KiB ten times slower."""


TCP_PORT_HINT = "if this is the server's TCP port (1113 by default), use its HTTP port (2113), where it speaks gRPC"
"""For a peer that should speak gRPC, and has failed without showing its protocol."""


async def connect_tcp(host: str, port: int) -> trio.abc.Stream:
    """Open a TCP stream. If the name has several addresses, they are tried as in RFC 8305.

    Raises `OSError`, and `InvalidArgument` for a host that is no valid name, such as `a..b`.
    """
    try:
        return await trio.open_tcp_stream(host, port)
    except ValueError as error:
        raise InvalidArgument(f"host must be a valid name or address, not {host!r}: {error}") from error


def write_at_once(stream: trio.abc.Stream) -> Callable[[bytes], int] | None:
    """Return a function that writes to a stream without waiting, or None if there is none for such a stream.

    It returns how many bytes were taken, and raises `OSError`, or `BlockingIOError` if none were. Nobody else may be
    sending at that moment.
    """
    # Windows has no file descriptors for sockets, and TLS may have to read before it can write.
    if sys.platform == "win32" or type(stream) is not trio.SocketStream:
        return None
    # Not kept: the number of a closed socket may belong to another file.
    fileno = stream.socket.fileno
    return lambda data: os.write(fileno(), data)


async def start_tls(
    stream: trio.abc.Stream, tls: Tls, name: str, *, http2: bool = False, spelling: Spelling | None = None
) -> trio.abc.Stream:
    """Start TLS on a stream, with a server whose certificate has this name. On failure the stream is closed.

    `http2` asks for HTTP/2 on a port where a server also speaks HTTP/1.1. Errors name options as `spelling` does.

    Raises `CertificateRefused`, `ConnectionLost` if the handshake fails for another reason, and `InvalidArgument` for
    an invalid name. If the peer later closes without `close_notify`, the stream just ends: frames and HTTP show
    whether they are complete.
    """
    spelling = spelling or Spelling()
    try:
        context = tls if isinstance(tls, ssl.SSLContext) else default_context()
        # A new connection takes the list that its context has at this moment.
        context.set_alpn_protocols(["h2" if http2 else "http/1.1"])
        secure = trio.SSLStream(stream, context, server_hostname=name, https_compatible=True)
        await secure.do_handshake()
    except BaseException as error:
        with trio.CancelScope(shield=True):
            await trio.aclose_forcefully(stream)
        if isinstance(error, trio.BrokenResourceError):
            failure = _handshake_failure(error.__cause__, name, spelling, http2=http2)
            raise failure from error  # noqa: ASYNC104 - not a cancellation
        if isinstance(error, ValueError):
            msg = (
                f"{spelling.name('tls_server_name')} must be a name that a certificate can have, not {name!r}: {error}"
            )
            raise InvalidArgument(msg) from error  # noqa: ASYNC104 - as above
        raise
    return secure


@cache
def default_context() -> ssl.SSLContext:
    """Return the context with this machine's trusted authorities. Making it takes longer than a handshake."""
    return ssl.create_default_context()


_OUT_OF_DATE = (9, 10)
_OTHER_NAME = (62, 64)
"""Error numbers of OpenSSL."""
_TRUSTING = {
    "settings": "tls_ca_file= in a URL, or with tls=ssl.create_default_context(cafile=…)",
    "eventstore": "tls_ca_file= in the URL",
    "esdb": "tlsCaFile= in the URL",
    "dotnet": "Settings.from_url(text, tls=ssl.create_default_context(cafile=…)), since the string has no key for it",
}


def _handshake_failure(
    cause: BaseException | None, name: str, spelling: Spelling, *, http2: bool
) -> CertificateRefused | ConnectionLost:
    if isinstance(cause, ssl.SSLCertVerificationError):
        if cause.verify_code in _OTHER_NAME:
            advice = f"it is not for {name!r}; connect to a name in the certificate"
            if spelling.kind != "esdb":
                advice += f", or set {spelling.name('tls_server_name')} to one"
        elif cause.verify_code in _OUT_OF_DATE:
            advice = "the server needs a new one, unless the clock of this machine is wrong"
        else:
            advice = f"no trusted authority has signed it; name the authority's file with {_TRUSTING[spelling.kind]}"
        return CertificateRefused(f"the server's certificate is refused ({cause.verify_message}): {advice}")
    other_port = f"; {TCP_PORT_HINT}" if http2 else ""
    if isinstance(cause, ssl.SSLError) and cause.reason == "WRONG_VERSION_NUMBER":
        advice = f"connect without TLS ({spelling.tls(on=False)}), or to its secure port"
        return ConnectionLost(f"the server does not speak TLS on this port: {advice}{other_port}")
    # Python does not know the name of this alert with every OpenSSL, but has its text.
    if isinstance(cause, ssl.SSLError) and "no application protocol" in str(cause):
        return ConnectionLost(
            "the peer does not offer the protocol in the TLS handshake (ALPN): gRPC needs h2, and the web interface "
            "http/1.1. If it is a proxy, turn that on for this port"
        )
    why = cause.reason if isinstance(cause, ssl.SSLError) and cause.reason else "it closed the connection"
    advice = (
        f"is this a port with TLS, and does it speak TLS 1.2 or later? If it has none, set {spelling.tls(on=False)}"
    )
    return ConnectionLost(f"the TLS handshake failed ({why}): {advice}{other_port}")
