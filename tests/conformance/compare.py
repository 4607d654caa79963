"""Compares a conversation with a recorded one, by the rules of recordings/README.md."""

import re
from base64 import b64decode
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from google.protobuf.json_format import MessageToDict

from trio_extreme.errors import ProtocolError
from trio_extreme.wire import schema
from trio_extreme.wire.commands import MESSAGES, Command, command_name, decode_payload
from trio_extreme.wire.framing import NO_CORRELATION

_FREE = ("created", "created_epoch", "last_commit_position", "error", "message", "total_time_ms", "scavengeId")
"""These fields may have any value, but must be present if they were recorded."""
_POSITIONS = ("commit_position", "prepare_position", "next_commit_position", "next_prepare_position", "transaction_id")
_TAG = re.compile(rb'(?<=^\{"\$v":")([0-9:-]+","\$c":)[0-9]+(,"\$p":)[0-9]+')
"""The position that projections write into the metadata of a link."""
_ADDED = re.compile(rb'("added": )"[0-9T:.+-]+"')
"""The time in the metadata of a parked event."""
NOTHING = "nothing"
"""Stands for a missing field in a difference."""
LEFT_OUT = b"left out"
"""The content of an answer that was too long to record."""
_WRITES = ("WRITE_EVENTS_COMPLETED", "DELETE_STREAM_COMPLETED", "TRANSACTION_COMMIT_COMPLETED")


@dataclass(frozen=True)
class Answer:
    """One frame from a server. `content` is its message as JSON, or its raw payload."""

    command: str
    correlation: bytes
    content: dict[str, Any] | bytes


@dataclass(frozen=True)
class Conversation:
    """The answers of a server, and whether it closed the connection."""

    answers: Sequence[Answer]
    closed: bool


def read_answer(frame):
    """Convert a frame to an `Answer`."""
    command, _, correlation, payload = frame
    content = bytes(payload)
    if command in MESSAGES:
        try:
            message = decode_payload(command, content)
            # Recordings leave out such frames, and converting them to JSON is slow.
            content = LEFT_OUT if len(content) > 400_000 else as_json(message)
        except ProtocolError:
            content = bytes(payload)
    return Answer(command_name(command), bytes(correlation), content)


def as_json(message):
    """Convert a message to the JSON of the recordings."""
    return MessageToDict(message, preserving_proto_field_name=True)


def differences(recorded, actual, *, own_streams, own_ids):
    """Describe each forbidden difference. `own_streams` and `own_ids` were written by the conversation itself."""
    rules = _Rules(frozenset(own_streams) | {f"$${name}" for name in own_streams}, frozenset(own_ids))
    found = list(rules.compare(recorded, actual))
    if not list(_check_positions_grow(recorded.answers)):
        # Later servers answer a repeated append with the first position.
        found += _check_positions_grow(actual.answers)
    if recorded.closed != actual.closed:
        state = {True: "closed", False: "open"}
        found.append(f"the connection: recorded {state[recorded.closed]}, here {state[actual.closed]}")
    return found


def unequal_parts(theirs, ours, path=""):
    """Yield the path and both values of each difference between two documents."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for key in [*theirs, *(key for key in ours if key not in theirs)]:
            yield from unequal_parts(theirs.get(key, NOTHING), ours.get(key, NOTHING), f"{path}.{key}")
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for index, (one, other) in enumerate(zip(theirs, ours, strict=True)):
            yield from unequal_parts(one, other, f"{path}[{index}]")
    elif theirs != ours or type(theirs) is not type(ours):
        yield path, theirs, ours


def name_event(resolved):
    """Return the stream and number of an event of a page, or of the link to it."""
    record = resolved.get("link") or resolved["event"]
    return record["event_stream_id"], int(record.get("event_number", 0))


class _Rules:
    def __init__(self, streams, ids):
        self._streams = streams
        self._ids = ids

    def compare(self, recorded, actual):
        ours = self._group(actual.answers, closed=actual.closed)
        theirs = self._group(recorded.answers, closed=recorded.closed)
        for correlation in [*theirs, *(key for key in ours if key not in theirs)]:
            yield from self._compare_one(correlation, theirs.get(correlation, []), ours.get(correlation, []))

    def _group(self, answers, *, closed):
        """Group by correlation id, because order counts only within one. Heartbeats have random ids."""
        groups = {}
        for answer in answers:
            # It may be lost in the reset.
            is_final_error = closed and answer.command == "BAD_REQUEST" and answer.correlation == NO_CORRELATION
            if is_final_error or self._is_foreign(answer):
                continue
            is_heartbeat = answer.command == Command.HEARTBEAT_REQUEST.name
            key = "heartbeats" if is_heartbeat else answer.correlation.hex()
            groups.setdefault(key, []).append(answer)
        return groups

    def _is_foreign(self, answer):
        """A live event of a stream that this conversation did not write."""
        if answer.command != "STREAM_EVENT_APPEARED" or not isinstance(answer.content, dict):
            return False
        return not self._is_own(answer.content["event"])

    def _is_own(self, resolved):
        return name_event(resolved)[0] in self._streams

    def _compare_one(self, correlation, theirs, ours):
        commands = [[answer.command for answer in answers] for answers in (theirs, ours)]
        if commands[0] != commands[1]:
            yield f"{correlation}: recorded {commands[0]}, here {commands[1]}"
            return
        for index, (their, our) in enumerate(zip(theirs, ours, strict=True)):
            expected, got = self._contents(their.content, our.content)
            for where, one, other in unequal_parts(expected, got):
                yield f"{correlation} [{index}] {their.command}{where}: recorded {one}, here {other}"

    def _contents(self, theirs, ours):
        if theirs == LEFT_OUT:
            return True, bool(ours)
        if ours == LEFT_OUT:
            return theirs, ours
        if not isinstance(theirs, dict) or not isinstance(ours, dict):
            # Error texts may differ, and all recorded pings are empty.
            return bool(theirs), bool(ours)
        both = [self._normalize(content) for content in (theirs, ours)]
        has_foreign = [
            any(not self._is_own(event) for event in content.get("events", ()) if _is_log(event))
            for content in (theirs, ours)
        ]
        if any(has_foreign):
            # This page of the log has room for more or fewer events of the conversation, and ends elsewhere.
            pages = [one.get("events", []) for one in both]
            shorter = min(map(len, pages))
            both = [
                {key: value for key, value in one.items() if not key.startswith("next_")}
                | {"events": page[:shorter] if other_is_full else page}
                for one, page, other_is_full in zip(both, pages, reversed(has_foreign), strict=True)
            ]
        return both[0], both[1]

    def _normalize(self, content):
        """Replace the values that may differ with placeholders."""
        return {
            key: value
            for key, original in content.items()
            if (value := self._normalize_value(key, original)) not in ([], {}) or not original
        }

    def _normalize_value(self, key, value):
        if key == "events":
            kept = [event for event in value if not _is_log(event) or self._is_own(event)]
            return [self._normalize(event) for event in kept]
        if isinstance(value, dict):
            return self._normalize(value)
        if key == "event_id":
            return value if value in self._ids else "an id"
        if key in _NORMALIZERS:
            return _NORMALIZERS[key](value)
        if key in _POSITIONS:
            return value if int(value) <= 0 else "a position"
        # A reason is either an enum name or free text.
        is_text = key in _FREE or (key == "reason" and " " in value)
        return "there" if value and is_text else value


def without_positions_and_times(metadata):
    """Replace the positions and times in metadata that a server wrote."""
    try:
        data = b64decode(metadata, validate=True)
    except ValueError:
        return metadata
    return _ADDED.sub(rb"\1a time", _TAG.sub(rb"\1a position\2a position", data))


def _master_fields(info):
    """Keep only the field names, because the master's address differs."""
    return list(as_json(schema.NotHandled.MasterInfo.FromString(b64decode(info))))


_NORMALIZERS = {"metadata": without_positions_and_times, "additional_info": _master_fields}


def _is_log(event):
    """Only events from pages of the log have positions."""
    return "commit_position" in event


def _check_positions_grow(answers):
    """Positions grow from write to write, and from event to event of one subscription."""
    series = {}
    for answer in answers:
        if not isinstance(answer.content, dict):
            continue
        if answer.command in _WRITES:
            series.setdefault("writes", []).append(int(answer.content.get("commit_position", 0)))
        elif answer.command == "STREAM_EVENT_APPEARED":
            series.setdefault(answer.correlation, []).append(int(answer.content["event"]["commit_position"]))
    for name, positions in series.items():
        # Failed and repeated writes have positions of 0 or less.
        real = [position for position in positions if position > 0]
        if any(earlier >= later for earlier, later in pairwise(real)):
            yield f"positions do not grow: {name!r} {real}"
