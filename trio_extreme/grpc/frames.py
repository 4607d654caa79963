"""The bytes of HTTP/2 (RFC 9113) that a client writes and reads.

The client does its own framing, because `h2` takes no more frames after a GOAWAY, and spends more time on a frame than
the rest of the client spends on the event in it. The embedded node uses `h2`, so each side checks the other.
"""

from collections.abc import Iterable
from enum import IntEnum
from struct import Struct

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD = Struct(">IBI")
"""Precedes each frame: its length (24 bits) and kind (8 bits), its flags, and its stream id."""
NUMBER = Struct(">I")
SETTING = Struct(">HI")
GOAWAY_FIELDS = Struct(">II")
"""The last stream id that the peer accepts, and an error code."""

# Plain numbers, because the reader compares them for each frame, and enums are slow to look up.
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM = 0x01
ACK = 0x01
END_HEADERS = 0x04
PADDED = 0x08
HAS_PRIORITY = 0x20
ENABLE_PUSH = 2
MAX_CONCURRENT_STREAMS = 3
INITIAL_WINDOW_SIZE = 4

MAX_31_BITS = 2**31 - 1
"""The largest stream id, and the largest window."""
MAX_PAYLOAD = 16_384
"""The size of frame that every peer accepts. We allow no larger ones either."""
DEFAULT_WINDOW = 65_535

NO_HEADER_TABLE = b"\x20"
"""Begins the first header block, and sets our table's size to 0. No setting of the peer can be below that."""
_NEVER_INDEXED = b"\x10"
_ONE_BYTE = 0x7F


class ErrorCode(IntEnum):
    """The reasons in RST_STREAM and GOAWAY."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    SETTINGS_TIMEOUT = 4
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    CONNECT_ERROR = 10
    ENHANCE_YOUR_CALM = 11
    INADEQUATE_SECURITY = 12
    HTTP_1_1_REQUIRED = 13


class BrokenRule(Exception):
    """The peer has sent something that HTTP/2 forbids."""


def name_error(code: int) -> str:
    """Return the name of an error code. Peers may use codes that have none."""
    return ErrorCode(code).name if code < len(ErrorCode) else f"error code {code}"


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    return HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload


def window_update(stream_id: int, size: int) -> bytes:
    return frame(WINDOW_UPDATE, 0, stream_id, NUMBER.pack(size))


def header_frames(stream_id: int, block: bytes) -> bytes:
    """Return the frames for a header block. A long token may need several."""
    frames = b""
    for start in range(0, len(block), MAX_PAYLOAD):
        end = start + MAX_PAYLOAD
        kind = CONTINUATION if start else HEADERS
        frames += frame(kind, END_HEADERS if end >= len(block) else 0, stream_id, block[start:end])
    return frames


def encode_headers(headers: Iterable[tuple[str, str]]) -> bytes:
    """Return a header block (RFC 7541) that uses no table, so that it can be sent again on any connection."""
    return b"".join(_NEVER_INDEXED + _literal(name) + _literal(value) for name, value in headers)


def _literal(text: str) -> bytes:
    data = text.encode()
    if len(data) < _ONE_BYTE:
        return bytes([len(data)]) + data
    length = [_ONE_BYTE]
    rest = len(data) - _ONE_BYTE
    while rest > _ONE_BYTE:
        length.append(rest & _ONE_BYTE | 0x80)
        rest >>= 7
    return bytes([*length, rest]) + data


def without_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise BrokenRule("a frame is shorter than its padding")
    return payload[1 : len(payload) - payload[0]]
