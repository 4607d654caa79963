"""Frames and credentials: known vectors, arbitrary splits, damaged bytes, and memory use."""

import os
import struct
import tracemalloc
from itertools import pairwise
from uuid import UUID

import pytest
from hypothesis import given, strategies as st

from tests.support.memory import call_in_new_process
from trio_extreme.errors import FrameTooLarge, ProtocolError
from trio_extreme.model.values import MAX_NAME_SIZE, MAX_TOKEN_SIZE, Credentials
from trio_extreme.wire.framing import (
    AUTHENTICATED,
    HEADER_SIZE,
    LENGTH_SIZE,
    MAX_FRAME_SIZE,
    SKIPPED,
    FrameBuffer,
    decode_credentials,
    encode_credentials,
    encode_frame,
    too_large,
)

ID = UUID("01234567-89ab-cdef-0123-456789abcdef")
ADMIN = Credentials("admin", "changeit")


def raw_head(length, command=3, correlation=b"i" * 16):
    """The head of a frame that claims this length."""
    return struct.pack("<iBB16s", length, command, 0, correlation)


def splits(data, cuts):
    """The pieces of `data` between these offsets, empty ones where an offset comes twice."""
    edges = [0, *sorted(min(cut, len(data)) for cut in cuts), len(data)]
    return (data[start:end] for start, end in pairwise(edges))


def reference(data, limit):
    """Return the frames of `data` and whether an invalid length follows, in the simplest possible way."""
    frames = []
    while len(data) >= LENGTH_SIZE:
        length = int.from_bytes(data[:4], "little", signed=True)
        # A frame above the limit is refused when its header is there, because that has the correlation id.
        if length < HEADER_SIZE or (length > limit and len(data) >= LENGTH_SIZE + HEADER_SIZE):
            return frames, True
        if len(data) < LENGTH_SIZE + length:
            break
        frames.append((data[4], data[5], data[6:22], data[22 : 4 + length]))
        data = data[4 + length :]
    return frames, False


frames_st = st.lists(st.tuples(st.integers(0, 255), st.binary(min_size=16, max_size=16), st.binary(max_size=60)))


# The vectors of docs/internals/protocol.md, 1.1.


@pytest.mark.parametrize(
    ("frame", "expected"),
    [
        (encode_frame(0x01, ID.bytes_le), "12000000 01 00 67452301ab89efcd0123456789abcdef"),
        (
            encode_frame(0x03, ID.bytes_le, credentials=encode_credentials(ADMIN)),
            "21000000 03 01 67452301ab89efcd0123456789abcdef 05 61646d696e 08 6368616e67656974",
        ),
        (
            encode_frame(0xF5, ID.bytes_le, bytes.fromhex("0801 1202 7079")),
            "18000000 f5 00 67452301ab89efcd0123456789abcdef 0801 1202 7079",
        ),
        (
            encode_frame(0xC0, ID.bytes_le, bytes.fromhex("0a00 1001"), encode_credentials(ADMIN)),
            "25000000 c0 01 67452301ab89efcd0123456789abcdef 05 61646d696e 08 6368616e67656974 0a00 1001",
        ),
    ],
    ids=["heartbeat", "ping with credentials", "identify", "subscribe to all"],
)
def test_vectors(frame, expected):
    assert frame.hex() == expected.replace(" ", "")
    [(command, flags, correlation, body)] = FrameBuffer().feed(frame)
    assert UUID(bytes_le=correlation) == ID
    credentials, payload = decode_credentials(body) if flags & AUTHENTICATED else (None, body)
    assert encode_frame(command, correlation, payload, encode_credentials(credentials) if credentials else b"") == frame


# Any split of the same bytes.


@given(frames_st, st.lists(st.integers(0, 400)))
def test_any_split_gives_the_same_frames(parts, cuts):
    data = b"".join(encode_frame(*part) for part in parts)
    buffer = FrameBuffer()
    got = [frame for chunk in splits(data, cuts) for frame in buffer.feed(chunk)]
    assert got == [(command, 0, correlation, payload) for command, correlation, payload in parts]
    assert buffer.buffered == 0


@pytest.mark.parametrize("size", [1, 17, 4095, 4096, 4097, 65536])
def test_a_large_frame_in_pieces_of_one_size(size):
    """4096 is where pieces are no longer gathered."""
    payload = os.urandom(20_000)
    data = encode_frame(0xB3, ID.bytes_le, payload) * 3
    buffer = FrameBuffer()
    got = [frame for at in range(0, len(data), size) for frame in buffer.feed(data[at : at + size])]
    assert got == [(0xB3, 0, ID.bytes_le, payload)] * 3


@given(st.lists(st.sampled_from([1, 2, 100, 4095, 4096, 5000]), min_size=1, max_size=8))
def test_the_buffer_copies_mutable_chunks(sizes):
    """TLS streams return bytearrays, which the buffer must neither change nor keep."""
    data = encode_frame(0xB3, ID.bytes_le, bytes(range(256)) * (sum(sizes) // 256 + 1))
    buffer = FrameBuffer()
    at = 0
    for size in sizes:
        chunk = bytearray(data[at : at + size])
        assert buffer.feed(chunk) == []
        assert chunk == data[at : at + size]
        chunk[:] = bytes(len(chunk))
        at += size
    assert [frame[3] for frame in buffer.feed(data[at:])] == [data[22:]]


# Any bytes at all.


mutated_st = st.builds(
    lambda parts, at, new: (joined := b"".join(encode_frame(*part) for part in parts))[:at] + new + joined[at + 2 :],
    frames_st,
    st.integers(0, 300),
    st.binary(max_size=6),
)


@pytest.mark.parametrize("source", [st.binary(max_size=400), mutated_st], ids=["garbage", "damaged frames"])
@given(st.data(), st.lists(st.integers(0, 400)))
def test_any_bytes_are_frames_or_a_protocol_error(source, choices, cuts):
    data, limit = choices.draw(source), 70
    expected, broken = reference(data, limit)
    buffer = FrameBuffer(limit)
    got = []
    try:
        for chunk in splits(data, cuts):
            got += buffer.feed(chunk)
            assert buffer.buffered < LENGTH_SIZE + limit
            buffer.check()
    except ProtocolError:
        assert broken
    else:
        assert not broken
    # Frames before the damage are not lost.
    assert got == expected


def test_an_error_is_raised_again_by_every_later_call():
    buffer = FrameBuffer()
    good = encode_frame(3, ID.bytes_le)
    assert buffer.feed(good + bytes(4)) == [(3, 0, ID.bytes_le, b"")]
    for _ in range(2):
        with pytest.raises(ProtocolError, match="length 0"):
            buffer.check()
        with pytest.raises(ProtocolError, match="length 0"):
            buffer.feed(good)


@pytest.mark.parametrize("length", [0, 17, -1])
def test_a_bad_length_is_seen_when_its_four_bytes_are_there(length):
    """Otherwise we would wait for a peer that sends nothing more."""
    head = raw_head(length)
    with pytest.raises(ProtocolError):
        FrameBuffer().feed(head[:4])
    buffer = FrameBuffer()
    for byte in head[:3]:
        buffer.feed(bytes([byte]))
    with pytest.raises(ProtocolError):
        buffer.feed(head[3:4])


# The limit.


@pytest.mark.parametrize("length", [MAX_FRAME_SIZE + 1, 2**31 - 1])
def test_above_the_limit_is_refused(length):
    with pytest.raises(ProtocolError, match=rf"{length:,} bytes; the limit is 67,108,864"):
        FrameBuffer().feed(raw_head(length))


@given(
    st.lists(st.tuples(st.binary(min_size=16, max_size=16), st.integers(0, 120)), max_size=6),
    st.lists(st.integers(0, 900)),
)
def test_frames_above_the_limit_are_skipped_whatever_the_split(parts, cuts):
    limit = HEADER_SIZE + 60
    data = b"".join(encode_frame(3, correlation, b"\xff" * size) for correlation, size in parts)
    oversize = []
    buffer = FrameBuffer(limit, lambda *frame: oversize.append(frame))
    got = []
    for chunk in splits(data, cuts):
        got += buffer.feed(chunk)
        assert buffer.buffered < LENGTH_SIZE + limit
    assert [described(frame) for frame in got] == [
        (SKIPPED, correlation, HEADER_SIZE + size) if size > 60 else (3, correlation, size)
        for correlation, size in parts
    ]
    assert oversize == [(correlation, HEADER_SIZE + size) for correlation, size in parts if size > 60]
    assert buffer.buffered == 0


def described(frame):
    """Command, id, and how large it is, or would have been."""
    command, _, correlation, body = frame
    return command, correlation, too_large(body).size if command == SKIPPED else len(body)


@pytest.mark.parametrize("body", [b"", bytes(15), bytes(17)])
def test_a_peer_that_sends_the_command_of_skipped_frames(body):
    [frame] = FrameBuffer().feed(encode_frame(SKIPPED, ID.bytes_le, body))
    with pytest.raises(ProtocolError, match="a frame with the unknown command 0x00"):
        too_large(frame[3])


def test_an_error_of_on_oversize_propagates():
    def refuse(correlation, length):
        raise FrameTooLarge("mine", length, 1000)

    with pytest.raises(FrameTooLarge, match="mine"):
        FrameBuffer(1000, refuse).feed(raw_head(1001))


# Memory use.


def peak_of_feeding(payload_size, size):
    """Return the peak memory while all of a frame but its last chunk arrives."""
    data = encode_frame(0xB3, ID.bytes_le, bytes(payload_size))
    buffer = FrameBuffer()
    tracemalloc.start()
    try:
        for at in range(0, len(data) - size, size):
            buffer.feed(data[at : at + size])
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert buffer.buffered > payload_size - size
    return peak


@pytest.mark.parametrize("size", [1, 4096])
def test_small_chunks_cost_about_their_bytes(size):
    """A list of single bytes would be fifty times the frame."""
    payload_size = 20_000 if size == 1 else 4_000_000
    assert call_in_new_process(peak_of_feeding, payload_size, size) < payload_size * 5 / 4


def peak_of_completing(payload_size, size):
    """Return the peak of the memory that is allocated when the last chunk of a frame arrives."""
    data = encode_frame(0xB3, ID.bytes_le, bytes(payload_size))
    *chunks, last = [data[at : at + size] for at in range(0, len(data), size)]
    buffer = FrameBuffer()
    for chunk in chunks:
        buffer.feed(chunk)
    tracemalloc.start()
    try:
        ((_, _, _, body),) = buffer.feed(last)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert body == bytes(payload_size)
    return peak


def test_a_frame_in_pieces_is_copied_once():
    assert call_in_new_process(peak_of_completing, 4_000_000, 65_536) < 4_000_000 * 5 / 4


# Credentials.

names_st = st.text(max_size=255).filter(lambda text: len(text.encode()) <= MAX_NAME_SIZE)
logins_st = names_st.filter(bool)


@given(logins_st, names_st, st.binary(max_size=50))
def test_logins_survive_a_round_trip(login, password, payload):
    credentials = Credentials(login, password)
    assert decode_credentials(encode_credentials(credentials) + payload) == (credentials, payload)


@given(st.text(st.characters(max_codepoint=127), min_size=1, max_size=300).filter(str.strip), st.binary(max_size=50))
def test_tokens_survive_a_round_trip(token, payload):
    credentials = Credentials(token=token)
    assert decode_credentials(encode_credentials(credentials) + payload, tokens=True) == (credentials, payload)


@given(st.text(st.characters(max_codepoint=127), min_size=1, max_size=127), names_st, st.binary(max_size=50))
def test_short_ascii_logins_are_no_tokens_to_servers_that_take_both(login, password, payload):
    encoded = encode_credentials(Credentials(login, password))
    assert decode_credentials(encoded + payload, tokens=True) == (Credentials(login, password), payload)


def test_a_non_ascii_login_is_misread_by_servers_that_take_tokens():
    """Pitfall 16, so that the embedded node can show it: the two bytes are a negative number."""
    encoded = encode_credentials(Credentials("\u00e9va", "x"))
    with pytest.raises(ProtocolError):
        decode_credentials(encoded, tokens=True)
    assert decode_credentials(encoded) == (Credentials("\u00e9va", "x"), b"")


def test_the_form_of_a_token():
    assert encode_credentials(Credentials(token="abc")) == b"\xfd\xffabc"
    longest = "x" * MAX_TOKEN_SIZE
    assert decode_credentials(encode_credentials(Credentials(token=longest)), tokens=True)[0].token == longest


@pytest.mark.parametrize("tokens", [False, True])
def test_truncated_credentials_raise_protocol_error(*, tokens):
    encoded = encode_credentials(Credentials("login", "password"))
    for size in range(len(encoded)):
        with pytest.raises(ProtocolError):
            decode_credentials(encoded[:size], tokens=tokens)


@given(body=st.binary(max_size=40), tokens=st.booleans())
def test_any_bytes_are_credentials_or_a_protocol_error(*, body, tokens):
    try:
        credentials, payload = decode_credentials(body, tokens=tokens)
    except ProtocolError:
        return
    assert body.endswith(payload)
    assert encode_credentials(credentials) + payload == body


@pytest.mark.parametrize(
    ("body", "why"),
    [
        (b"\x01\xff\x00", "login is no UTF-8"),
        (b"\x01l\x01\xff", "password is no UTF-8"),
        (b"\xfe\xff\xc3\xa9", "token is not ASCII"),
        (b"\x00\x80" + b"x" * 32768, "token is longer than any client's"),
        (b"\x00\x00", "no login"),
    ],
)
def test_invalid_credentials_raise_protocol_error(body, why):
    with pytest.raises(ProtocolError):
        decode_credentials(body, tokens=True)
