"""Loads the recordings of real servers, described in recordings/README.md."""

import json
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from trio_extreme.wire.framing import AUTHENTICATED, FrameBuffer, decode_credentials

FOLDER = Path(__file__).parent / "recordings"
VERSIONS = ("3.9.4", "4.1.1", "5.0.11", "20.10", "22.10", "23.10")
CLOSED = "the server closed the connection"


@dataclass(frozen=True)
class Note:
    """A comment on the frames that follow."""

    t: float
    text: str


@dataclass(frozen=True)
class RecordedFrame:
    """One frame of a conversation. `raw` is None if it was too long to record; then only its length is known."""

    t: float
    from_client: bool
    code: int
    command: str
    label: str
    flags: int
    login: str | None
    password: str | None
    message: dict[str, Any] | None
    text: str | None
    undecodable: bool
    raw: bytes | None

    @cached_property
    def frame(self):
        """Command, flags, correlation id, and the rest, as the client's own buffer cuts it."""
        assert self.raw is not None, "this frame was left out of the recording"
        (frame,) = FrameBuffer().feed(self.raw)
        return frame

    @property
    def correlation(self):
        return bytes(self.frame[2])

    @property
    def payload(self):
        rest = bytes(self.frame[3])
        return decode_credentials(rest)[1] if self.flags & AUTHENTICATED else rest


@dataclass(frozen=True)
class Recording:
    """One conversation on one connection."""

    version: str
    scenario: str

    @cached_property
    def entries(self):
        """All notes and frames, in their order."""
        lines = (FOLDER / self.version / f"{self.scenario}.jsonl").read_text(encoding="utf-8").splitlines()
        return tuple(_entry(json.loads(line)) for line in lines[1:])

    def __str__(self):
        return f"{self.version}-{self.scenario}"

    @property
    def frames(self):
        return [entry for entry in self.entries if isinstance(entry, RecordedFrame)]

    @property
    def answers(self):
        return [frame for frame in self.frames if not frame.from_client]

    @property
    def closed(self):
        """True if the server closed the connection."""
        return any(isinstance(entry, Note) and entry.text == CLOSED for entry in self.entries)


def load(version, scenario):
    """Return one recording, by the version of the server and the name of the file."""
    return Recording(version, scenario)


def scenarios(version):
    """Return the names of the conversations over TCP with this server."""
    return sorted(path.stem for path in (FOLDER / version).glob("*.jsonl") if not path.stem.startswith("http_"))


def _entry(line):
    if "dir" not in line:
        return Note(line.get("t", 0.0), line["note"])
    message = line.get("message")
    return RecordedFrame(
        t=line["t"],
        from_client=line["dir"] == ">",
        code=int(line["code"], 16),
        command=line["command"],
        label=line["correlation"],
        flags=line["flags"],
        login=line.get("login"),
        password=line.get("password"),
        message=message if isinstance(message, dict) else None,
        text=line.get("text"),
        undecodable="undecodable" in line,
        raw=bytes.fromhex(line["frame"]) if "frame" in line else None,
    )
