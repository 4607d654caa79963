"""Frames: what a TCP connection carries (docs/internals/protocol.md, 1.1 and 1.2).

Rule 1: only this file knows the layout of a frame.
Rule 2: whatever a peer sends, this allocates at most one frame of the allowed size, and raises only `ProtocolError`.
"""

import struct
from collections.abc import Callable
from typing import TypeAlias

from trio_extreme.errors import FrameTooLarge, InvalidArgument, ProtocolError
from trio_extreme.model.values import Credentials, check_credentials

MAX_FRAME_SIZE = 64 * 1024 * 1024
"""The largest length, in bytes after the length prefix, that servers accept."""

LENGTH_SIZE = 4
HEADER_SIZE = 18
"""Command, flags, correlation id: the shortest frame."""

AUTHENTICATED = 0x01
"""The flag of frames with credentials between header and payload."""

SKIPPED = 0x00
"""The command of the small frame that replaces one above the limit. Servers do not use this code."""

NO_CORRELATION = bytes(16)
"""The correlation id of messages about the whole connection."""

BACKGROUND_MARK = b"\xffbg"
"""The end of the correlation id of a background check. Only the embedded node looks at it."""

Frame: TypeAlias = tuple[int, int, bytes, bytes]
"""Command, flags, correlation id, and the bytes that follow."""

FrameBatch: TypeAlias = tuple[int, int, bytes, list[bytes]]
"""Frames in a row with the same header, such as pushed events: command, flags, correlation id, and the bytes that
follow in each. One tuple for each event would take as long as finding the event."""

_HEADER = struct.Struct("<iBB16s")
# The whole header as one value, to compare it with that of the frame before.
_LENGTH_AND_HEADER = struct.Struct("<i18s")
_LENGTH = struct.Struct("<i")
_SKIPPED_BODY = struct.Struct("<qq")
_HEAD_SIZE = LENGTH_SIZE + HEADER_SIZE
# Smaller chunks are joined in one bytearray, because a list of single bytes would need fifty times the memory.
_SMALL_CHUNK = 4096


def encode_head(command: int, correlation: bytes, payload_size: int, credentials: bytes = b"") -> bytes:
    """Encode everything before the payload of a frame. `credentials` comes from `encode_credentials`."""
    flags = AUTHENTICATED if credentials else 0
    return _HEADER.pack(HEADER_SIZE + len(credentials) + payload_size, command, flags, correlation) + credentials


def encode_frame(command: int, correlation: bytes, payload: bytes = b"", credentials: bytes = b"") -> bytes:
    return encode_head(command, correlation, len(payload), credentials) + payload


class FrameBuffer:
    """Cuts a byte stream into frames, however the network has split it.

    A chunk that begins with a frame is cut in place. The rest at its end is kept in a list, which is joined once, when
    the frame is complete: a page of 10 MB that arrives in pieces of 16 KiB is copied once.

    A frame above the limit is not stored. If `on_oversize(correlation, length)` returns, the frame is skipped, and one
    with the command `SKIPPED` takes its place. By default this raises `ProtocolError`.
    """

    __slots__ = ("_error", "_limit", "_need", "_on_oversize", "_parts", "_skip", "buffered")

    def __init__(self, limit: int = MAX_FRAME_SIZE, on_oversize: Callable[[bytes, int], None] | None = None) -> None:
        self._limit = limit
        self._on_oversize = on_oversize
        self._parts: list[bytes | bytearray] = []
        #: The number of bytes kept of an incomplete frame, and how many it takes to look at them again.
        self.buffered = 0
        self._need = 0
        self._skip = 0
        self._error: ProtocolError | None = None

    def feed(self, chunk: bytes | bytearray) -> list[Frame]:
        """Return the frames that this chunk completes, in order. See `feed_batches`."""
        batches = self.feed_batches(chunk)
        return [
            (command, flags, correlation, body) for command, flags, correlation, bodies in batches for body in bodies
        ]

    def feed_batches(self, chunk: bytes | bytearray) -> list[FrameBatch]:
        """Return the frames that this chunk completes, in order, in batches.

        Raises `ProtocolError` for an impossible length, after which the buffer is useless. If valid frames came before
        it, they are returned first, and then `check` or the next call raises the error.
        """
        self.check()
        if self._skip:
            dropped = min(self._skip, len(chunk))
            self._skip -= dropped
            chunk = chunk[dropped:]
        batches: list[FrameBatch] = []
        if self._parts:
            if self.buffered + len(chunk) < self._need:
                self._keep(chunk)
                return []
            chunk = self._join(batches, chunk)
        try:
            self._cut(batches, bytes(chunk))
        except ProtocolError as error:
            self._error = error
            if not batches:
                raise
        return batches

    @property
    def unfinished_correlation(self) -> bytes:
        """The correlation id of the frame that is arriving, as far as it has arrived."""
        # Small chunks are joined, so two parts hold the head.
        head = b"".join(part[:_HEAD_SIZE] for part in self._parts[:2])
        return head[_HEAD_SIZE - len(NO_CORRELATION) : _HEAD_SIZE]

    def check(self) -> None:
        """Raise the error in the bytes after the frames that were returned last."""
        if self._error is not None:
            raise self._error

    def _join(self, batches: list[FrameBatch], chunk: bytes | bytearray) -> bytes | bytearray:
        """Add the chunk that supplies what the kept parts need. Return the bytes that remain to be cut."""
        first, *others = self._parts
        missing = self._need - self.buffered
        self._parts.clear()
        self.buffered = 0
        if len(first) < _HEAD_SIZE:
            return b"".join([first, *others, chunk])
        # `_cut` has checked this head. Only the body is joined, because cutting the head off would copy it again.
        _, command, flags, correlation = _HEADER.unpack_from(first)
        body = b"".join([first[_HEAD_SIZE:], *others, chunk[:missing]])
        batches.append((command, flags, correlation, [body]))
        return chunk[missing:]

    def _cut(self, batches: list[FrameBatch], data: bytes) -> None:
        unpack = _LENGTH_AND_HEADER.unpack_from
        limit = self._limit
        start = 0
        size = len(data)
        last_head = size - _HEAD_SIZE
        header = b""
        bodies: list[bytes] = []
        while start <= last_head:
            length, this_header = unpack(data, start)
            end = start + LENGTH_SIZE + length
            if not HEADER_SIZE <= length <= limit:
                _check_length(length)
                if self._on_oversize is None:
                    msg = f"the peer sent a frame of {length:,} bytes; the limit is {limit:,} (max_frame_size)"
                    raise ProtocolError(msg)
                correlation = this_header[2:]
                self._on_oversize(correlation, length)
                batches.append((SKIPPED, 0, correlation, [_SKIPPED_BODY.pack(length, limit)]))
                header = b""
                self._skip = max(0, end - size)
                start = min(end, size)
                continue
            if end > size:
                break
            if this_header != header:
                header = this_header
                bodies = []
                batches.append((header[0], header[1], header[2:], bodies))
            bodies.append(data[start + _HEAD_SIZE : end])
            start = end
        if start < size:
            self._need = LENGTH_SIZE
            if size - start >= LENGTH_SIZE:
                (length,) = _LENGTH.unpack_from(data, start)
                _check_length(length)
                self._need = LENGTH_SIZE + length if length <= limit else _HEAD_SIZE
            self._keep(data[start:])

    def _keep(self, chunk: bytes | bytearray) -> None:
        self.buffered += len(chunk)
        if len(chunk) >= _SMALL_CHUNK:
            # TLS streams return a bytearray, which its owner may change.
            self._parts.append(bytes(chunk))
        elif self._parts and isinstance(self._parts[-1], bytearray):
            self._parts[-1] += chunk
        else:
            self._parts.append(bytearray(chunk))


def _check_length(length: int) -> None:
    if length < HEADER_SIZE:
        msg = f"the peer sent a frame of length {length}, below {HEADER_SIZE}: it speaks another protocol"
        raise ProtocolError(msg)


def too_large(body: bytes) -> FrameTooLarge:
    """Return the error for the request whose answer was replaced by a frame with the command `SKIPPED`."""
    if len(body) != _SKIPPED_BODY.size:
        raise ProtocolError("the peer sent a frame with the unknown command 0x00")
    length, limit = _SKIPPED_BODY.unpack(body)
    msg = f"a frame of {length:,} bytes arrived; the limit is {limit:,} (max_frame_size)"
    return FrameTooLarge(msg, length, limit)


def encode_credentials(credentials: Credentials) -> bytes:
    """Encode the credentials between header and payload (docs/internals/protocol.md, 1.2)."""
    check_credentials(credentials)
    if credentials.token:
        return struct.pack("<h", -len(credentials.token)) + credentials.token.encode("ascii")
    login, password = credentials.login.encode(), credentials.password.encode()
    return bytes([len(login)]) + login + bytes([len(password)]) + password


def decode_credentials(body: bytes, *, tokens: bool = False) -> tuple[Credentials, bytes]:
    """Split the body of a frame with the flag `AUTHENTICATED` into credentials and payload, as a server does.

    With `tokens`, a negative 16-bit length is that of a bearer token, as for servers from 20.6 on. Raises
    `ProtocolError` if the body is too short, is not UTF-8, or if `Credentials` refuses the values.
    """
    try:
        if tokens and len(body) > 1 and (size := struct.unpack_from("<h", body)[0]) < 0:
            return Credentials(token=_text(body, 2, -size)), body[2 - size :]
        login_end = 1 + body[0]
        password_end = login_end + 1 + body[login_end]
        login = _text(body, 1, body[0])
        password = _text(body, login_end + 1, body[login_end])
        return Credentials(login, password), body[password_end:]
    except (IndexError, UnicodeDecodeError, InvalidArgument) as error:
        raise ProtocolError("the credentials in a frame are cut short, not UTF-8, or invalid") from error


def _text(body: bytes, start: int, size: int) -> str:
    if start + size > len(body):
        raise IndexError
    return body[start : start + size].decode()
