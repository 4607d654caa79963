"""The trace of a run: every frame that crossed the network, every fault, and every result.

Two runs are the same if their traces are. Lines are formatted only when they are read, because nearly all runs are
good.
"""

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from typing import NamedTuple

import trio
from google.protobuf.message import Message

from trio_extreme.errors import ProtocolError
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command, command_name, decode_payload, decode_text
from trio_extreme.wire.framing import AUTHENTICATED, decode_credentials

_LENGTH_SIZE = 4
_HEAD_SIZE = 22


class Frame(NamedTuple):
    """One frame as it crossed the network."""

    command: int
    flags: int
    correlation: bytes
    body: bytes

    @property
    def payload(self) -> bytes:
        """The body without the credentials before it."""
        return decode_credentials(self.body)[1] if self.flags & AUTHENTICATED else self.body

    @property
    def message(self) -> Message | None:
        """The message, or None for commands that carry none."""
        try:
            return decode_payload(self.command, self.payload)
        except ProtocolError:
            return None


class FrameSplitter:
    """Cuts data into frames. It does not use the library's code, which may be wrong."""

    def __init__(self) -> None:
        #: The beginning of a frame that is not complete.
        self.rest = b""

    def feed(self, data: bytes) -> list[Frame]:
        data = self.rest + data
        frames, start = [], 0
        while len(data) - start >= _HEAD_SIZE:
            end = start + _LENGTH_SIZE + int.from_bytes(data[start : start + _LENGTH_SIZE], "little")
            if end > len(data):
                break
            frames.append(Frame(data[start + 4], data[start + 5], data[start + 6 : start + 22], data[start + 22 : end]))
            start = end
        self.rest = data[start:]
        return frames


class Entry(NamedTuple):
    """One entry: the time, the source, and a text or a frame."""

    time: float
    who: str
    what: str | Frame

    def __str__(self) -> str:
        what = self.what if isinstance(self.what, str) else describe(self.what)
        return f"{self.time:10.4f} {self.who:<10} {what}"


class Trace:
    """The entries of one run, and which of them say that something is wrong."""

    def __init__(self) -> None:
        self._entries: list[Entry] = []
        self.problems: list[str] = []
        #: Messages that were logged as warnings.
        self.warnings: list[str] = []
        #: How many entries there were at the first problem.
        self.first_problem_at: int | None = None

    def __len__(self) -> int:
        return len(self._entries)

    def note(self, who: str, what: str | Frame) -> None:
        self._entries.append(Entry(trio.current_time(), who, what))

    def problem(self, what: str) -> None:
        """Note a problem. The run continues, because its consequences may say more."""
        if self.first_problem_at is None:
            self.first_problem_at = len(self._entries)
        self.problems.append(what)
        self.note("!!!", what)

    def lines(self, start: int = 0, end: int | None = None) -> Iterator[str]:
        return map(str, self._entries[start:end])

    def headlines(self) -> str:
        """Return the entries without times, and with frames by their commands alone."""
        return "\n".join(what if isinstance(what, str) else command_name(what.command) for _, _, what in self._entries)

    def digest(self) -> str:
        """Return a hash of all entries, with every byte of every frame."""
        digest = sha256()
        for entry in self._entries:
            digest.update(repr(entry).encode())
        return digest.hexdigest()


class LogHandler(logging.Handler):
    """Puts log messages of the library and the node into a trace."""

    def __init__(self, trace: Trace) -> None:
        super().__init__()
        self._trace = trace

    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        if record.levelno >= logging.WARNING:
            self._trace.warnings.append(message)
        self._trace.note("log", f"{record.levelname}: {message}")


@contextmanager
def log_into(trace: Trace) -> Iterator[None]:
    """Collect log messages in the trace, and nowhere else, while the body runs."""
    logger = logging.getLogger("trio_extreme")
    handler, level = LogHandler(trace), logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False
    try:
        yield
    finally:
        logger.propagate = True
        logger.setLevel(level)
        logger.removeHandler(handler)


def describe(frame: Frame) -> str:
    """Write a frame in one line: its command, its short id, and the important fields of its message."""
    # The first bytes of an id are its session's, the later ones count: two of each tell frames apart.
    short = (frame.correlation[:2] + frame.correlation[8:10]).hex()
    return f"{command_name(frame.command):<34} {short} {_details(frame)}".rstrip()


def _details(frame: Frame) -> str:
    if frame.command in (Command.BAD_REQUEST, Command.NOT_AUTHENTICATED):
        return decode_text(frame.payload)
    message = frame.message
    if isinstance(message, schema.WriteEvents):
        return f"{message.event_stream_id!r} expects {message.expected_version}: {_new(message.events)}"
    if isinstance(message, schema.StreamEventAppeared):
        return _stored([message.event])
    if isinstance(message, schema.ReadStreamEventsCompleted | schema.ReadAllEventsCompleted):
        return f"{_fields(message)} [{_stored(message.events)}]"
    return "" if message is None else _fields(message)


def _fields(message: Message) -> str:
    """All of a message but its events."""
    return " ".join(f"{field.name}={value!r}" for field, value in message.ListFields() if field.name != "events")


def _new(events: Sequence[schema.NewEvent]) -> str:
    return ", ".join(event.event_id.hex()[:8] for event in events) or "nothing"


def _stored(events: Sequence[schema.ResolvedEvent] | Sequence[schema.ResolvedIndexedEvent]) -> str:
    return ", ".join(_offset(event) for event in events)


def _offset(resolved: schema.ResolvedEvent | schema.ResolvedIndexedEvent) -> str:
    record = resolved.link if resolved.HasField("link") else resolved.event
    return f"{record.event_number}@{record.event_stream_id}"
