"""Recorded TCP conversations are decoded into the same frames, however their bytes are split."""

import json
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from trio_extreme.wire.framing import AUTHENTICATED, FrameBuffer, decode_credentials, encode_credentials, encode_head

RECORDINGS = Path(__file__).parents[1] / "conformance" / "recordings"


class Recorded(NamedTuple):
    """One recorded frame: its bytes and its decoded fields."""

    frame: bytes
    read: dict[str, Any]


@cache
def conversation(path, direction):
    """Return the frames of one direction. Frames above 20,000 bytes were not recorded."""
    lines = [json.loads(line) for line in path.read_text("utf-8").splitlines()]
    said = [line for line in lines if line.get("dir") == direction and "frame" in line]
    return tuple(Recorded(bytes.fromhex(line["frame"]), line) for line in said)


def every_conversation():
    return [
        pytest.param(path, direction, id=f"{path.parent.name}-{path.stem}-{'server' if direction == '<' else 'client'}")
        for path in sorted(RECORDINGS.glob("4.*/*.jsonl"))
        for direction in "<>"
        if conversation(path, direction)
    ]


each_conversation = pytest.mark.parametrize(("path", "direction"), every_conversation())


def feed(*chunks):
    buffer = FrameBuffer()
    return [frame for chunk in chunks for frame in buffer.feed(chunk)]


def test_there_are_recordings():
    assert len(every_conversation()) > 60


@each_conversation
def test_frames_are_read_as_they_were_recorded(path, direction):
    recorded = conversation(path, direction)
    frames = feed(b"".join(each.frame for each in recorded))
    assert len(frames) == len(recorded)
    for (command, flags, correlation, body), (frame, read) in zip(frames, recorded, strict=True):
        assert (command, flags) == (int(read["code"], 16), read["flags"])
        header, payload = b"", body
        if flags & AUTHENTICATED:
            credentials, payload = decode_credentials(body)
            header = encode_credentials(credentials)
            assert (credentials.login, credentials.password) == (read["login"], read["password"])
        # Nothing of a frame gets lost: it can be written again as it was.
        assert encode_head(command, correlation, len(payload), header) + payload == frame


@each_conversation
def test_byte_by_byte(path, direction):
    data = b"".join(recorded.frame for recorded in conversation(path, direction))
    assert feed(*(data[at : at + 1] for at in range(len(data)))) == feed(data)


@pytest.mark.long
@each_conversation
def test_split_and_cut_at_every_offset(path, direction):
    recorded = conversation(path, direction)
    data = b"".join(each.frame for each in recorded)
    whole = feed(data)
    ends = [sum(len(each.frame) for each in recorded[: count + 1]) for count in range(len(recorded))]
    complete = 0
    for at in range(len(data) + 1):
        if complete < len(ends) and ends[complete] <= at:
            complete += 1
        buffer = FrameBuffer()
        before = buffer.feed(data[:at])
        assert before == whole[:complete]
        assert buffer.buffered == at - (ends[complete - 1] if complete else 0)
        assert buffer.feed(data[at:]) == whole[complete:]
