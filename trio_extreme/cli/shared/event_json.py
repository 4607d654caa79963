"""An event as one line of JSON: the output of `read`, `watch` and `export`, and the input of `append` and `import`."""

import base64
import json
import re
from collections.abc import Iterator, Mapping
from itertools import accumulate
from typing import Any, NamedTuple, NoReturn
from uuid import UUID

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.events import Event, NewEvent, RecordedEvent
from trio_extreme.model.json_errors import line_of

FORMAT = 3
"""The format that the lines of `export '$all'` state. `cli/moving/backup_format.py` writes and verifies it."""

# Keys that are printed but cannot be chosen: the server assigns them.
_IGNORED = {"stream", "number", "created", "position", "link", "retry_count"}
_IGNORED |= {"parked", "listener", "error", "reason", "added", "format", "backup"}
_KNOWN = {"type", "id", "is_json", "data", "data_text", "data_base64"}
_KNOWN |= {"metadata", "metadata_text", "metadata_base64"}
_ACCEPTED = _KNOWN | _IGNORED
_CONTENT_KEYS = {name: (name, f"{name}_text", f"{name}_base64") for name in ("data", "metadata")}
_HTTP_KEYS = {"eventid": "id", "eventtype": "type", "data": "data", "metadata": "metadata"}
"""Our keys for those of the servers' HTTP interface, which ignores their case."""

SCANNER = json.JSONDecoder(parse_int=len, parse_float=len, object_pairs_hook=len)
"""Finds the end of a value, and keeps little of it in memory."""

_DEEPEST = 500
"""Levels of JSON in an exported line. Python parses about 1,000, less the depth of the caller's stack."""
_STEPS = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}

# With options, `json.dumps` and `json.loads` make such an object for each call, which takes as long as the work.
_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


def depths(text: bytes, brackets: bytes) -> Iterator[int]:
    """Return the depth of JSON after each of these brackets outside its strings, without parsing it."""
    others = bytes(range(256)).translate(None, brackets + b'"')
    marks = text.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, others)
    outside_strings = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
    return accumulate(map(_STEPS.__getitem__, outside_strings))


def dump(value: object) -> bytes:
    """Return a value as JSON on one line, without a line end."""
    # JSON can express half of a surrogate pair as an escape, UTF-8 cannot.
    return _ENCODER.encode(value).encode(errors="backslashreplace")


# --- printing


def to_line(event: Event, **more: object) -> bytes:
    """Return a line of JSON, with more keys at its end. JSON data keeps its spelling, to the last digit."""
    position = None if event.position is None else str(event.position)
    link = None if event.link is None else {"stream": event.link.stream, "number": event.link.number}
    head = _head(event, event.stream)
    origin = dump({"created": created_text(event), "position": position, "link": link})[1:-1]
    data = _content("data", event.data, maybe_json=event.is_json)
    tail = b"," + dump(more)[1:-1] if more else b""
    return b"{%s,%s,%s,%s%s}\n" % (head, origin, data, _content("metadata", event.metadata), tail)


def to_exact_line(event: RecordedEvent) -> bytes:
    """Return a line of JSON from which `parse_event` makes the same event, to the last byte."""
    return b"{%s}\n" % exact_members(event, event.stream, event.data)


def exact_members(event: RecordedEvent, stream: str, data: bytes) -> bytes:
    """Return the members of an exact line, without braces, with this stream and data in place of the event's."""
    is_marked = event.is_json
    metadata = event.metadata
    return b'%s,"is_json":%s,"created":"%s",%s,%s' % (
        _head(event, stream),
        b"true" if is_marked else b"false",
        created_text(event).encode(),
        _content("data", data, maybe_json=is_marked and _fits_in_line(data)),
        # `null` in a line means that there is no metadata.
        _content("metadata", metadata, maybe_json=_fits_in_line(metadata) and metadata != b"null"),
    )


def _head(event: RecordedEvent, stream: str) -> bytes:
    """Return the members with which every line begins, without braces."""
    values = (dump(stream), event.number, str(event.id).encode(), dump(event.type))
    return b'"stream":%s,"number":%d,"id":"%s","type":%s' % values


def created_text(event: RecordedEvent) -> str:
    """Return the time when an event was written, in UTC and always with the same length."""
    return event.created.isoformat(timespec="microseconds").replace("+00:00", "Z")


def _fits_in_line(content: bytes) -> bool:
    """Return whether JSON can stand in a line without losing spaces around it or line ends in it, and be parsed."""
    may_be_deep = len(content) > 2 * _DEEPEST and content.count(b"[") + content.count(b"{") > _DEEPEST
    if may_be_deep and max(depths(content, b"[]{}"), default=0) > _DEEPEST:
        return False
    return content.strip().splitlines() == [content]


def _content(name: str, content: bytes, *, maybe_json: bool = True) -> bytes:
    """Return `"data":…` for JSON, `"data_text":…` for other text, and `"data_base64":…` for bytes."""
    if name == "metadata" and not content:
        return b'"metadata":null'
    try:
        text = content.decode()
    except UnicodeDecodeError:
        return b'"%s_base64":%s' % (name.encode(), dump(base64.b64encode(content).decode()))
    if maybe_json and is_json(text):
        # A line end can only stand between tokens, where a space means the same.
        return b'"%s":%s' % (name.encode(), content.replace(b"\n", b" ").replace(b"\r", b" "))
    return b'"%s_text":%s' % (name.encode(), dump(text))


def is_json(text: str) -> bool:
    value = text.strip(" \t\n\r")
    try:
        return _VALIDATOR.raw_decode(value)[1] == len(value)
    except ValueError, RecursionError:
        return False


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


# Numbers are not converted: Python refuses those with many digits.
_VALIDATOR = json.JSONDecoder(parse_constant=_refuse_constant, parse_int=len, parse_float=len)


def parked_keys(event: Event, *keys: str) -> dict[str, Any]:
    """Return the number of the link to a parked event, and the texts under these keys in the link's metadata.

    A missing text is None, because anybody can have written the link.
    """
    link = event.link or event
    try:
        found = json.loads(link.metadata)
    except ValueError, RecursionError:
        found = None
    notes = found if isinstance(found, dict) else {}
    return {"parked": link.number} | {key: note if isinstance(note := notes.get(key), str) else None for key in keys}


# --- parsing


class ParsedEvent(NamedTuple):
    """An event, and everything that its JSON object says."""

    event: NewEvent
    members: Mapping[str, Any]


_EMPTY_BACKUP = re.compile(rf'\{{\s*"format"\s*:\s*{FORMAT}\s*,\s*"backup"\s*:\s*\{{[^{{}}]*\}}\s*\}}')


def is_empty_backup(text: str) -> bool:
    """Return whether this is the only line of a backup of a server without events. It describes no event."""
    return _EMPTY_BACKUP.fullmatch(text) is not None


def parse_event(text: str, default_type: str | None = None) -> ParsedEvent:
    """Return the event that a JSON object describes. Raises `InvalidArgument` with what is wrong.

    JSON data and metadata keep their spelling, to the last digit and space.
    """
    members, texts = _read_exported(text) or read_object(text)
    if members.get("format", FORMAT) != FORMAT:
        raise InvalidArgument(
            f"it has format {members['format']!r}, not {FORMAT}; a later one needs a newer trio-extreme"
        )
    if not _ACCEPTED.issuperset(members):
        members, texts = _from_http_format(members, texts)
    data, is_json_data = _bytes_of("data", members, texts)
    metadata, _ = _bytes_of("metadata", members, texts)
    type_ = members.get("type", default_type)
    if type_ is None:
        raise InvalidArgument('it has no "type", and there is no --type')
    marked = members.get("is_json", is_json_data)
    if not isinstance(marked, bool):
        raise InvalidArgument(f"is_json must be true or false, not {marked!r}")
    given = members.get("id")
    try:
        event_id = None if given is None else UUID(given)
    except ValueError, AttributeError, TypeError:
        raise InvalidArgument(f"id must be a UUID, not {given!r}") from None
    return ParsedEvent(NewEvent(type_, data, metadata, id=event_id, is_json=marked), members)


def _from_http_format(members: dict[str, Any], texts: dict[str, str]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return an event in the format of the servers' HTTP interface with our keys. Raises `InvalidArgument`."""
    if {"title", "author"} <= members.keys():
        raise InvalidArgument(
            "it is an Atom feed or one of its entries, which cannot be appended; `trio-extreme export` prints a stream "
            "in a format that can"
        )
    is_http = any(key.lower() in ("eventid", "eventtype") for key in members)
    ours: dict[str, Any] = {}
    spellings: dict[str, str] = {}
    for key, value in members.items():
        name = _HTTP_KEYS.get(key.lower(), key) if is_http else key
        if name not in _ACCEPTED:
            raise InvalidArgument(f"unknown key {key!r}; the known keys are {', '.join(sorted(_KNOWN))}")
        if name in ours:
            raise InvalidArgument(f"it has {key} and another key with the same meaning; use one of them")
        ours[name], spellings[name] = value, texts[key]
    for name in ("data", "metadata"):
        # Servers store a string without its quotes, and as JSON if it holds an object or an array.
        if isinstance(value := ours.get(name), str):
            ours[f"{name}_text"] = ours.pop(name)
            if name == "data":
                ours.setdefault("is_json", value.lstrip().startswith(("{", "[")) and is_json(value))
    return ours, spellings


# Event numbers have fewer digits, and Python refuses to convert numbers with thousands of them.
_DECODER = json.JSONDecoder(parse_constant=_refuse_constant, parse_int=lambda digits: int(digits[:40]))
_SPACE = r"[ \t\n\r]*"
_KEY = rf'{_SPACE}"([^"\\\x00-\x1f]*(?:\\.[^"\\\x00-\x1f]*)*+)"{_SPACE}:{_SPACE}'
_OPENING = re.compile(rf"{_SPACE}\{{(?:{_KEY}|{_SPACE}\}}{_SPACE}\Z)")
_FOLLOWING = re.compile(rf"{_SPACE}(?:,{_KEY}|\}}{_SPACE}\Z)")
"""These two match up to the next value, or to the end of the object. In that case they have no key."""


def read_object(text: str) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the members of a JSON object, and how each value is spelled. Raises `InvalidArgument`."""
    members: dict[str, Any] = {}
    spellings: dict[str, str] = {}
    found = _OPENING.match(text)
    try:
        while found is not None:
            if (key := found[1]) is None:
                return members, spellings
            if "\\" in key:
                key = json.loads(f'"{key}"')
            start = found.end()
            members[key], end = _DECODER.raw_decode(text, start)
            spellings[key] = text[start:end]
            found = _FOLLOWING.match(text, end)
    except ValueError, RecursionError:
        pass
    # A value can take thirty times the memory of its text, and is about to be parsed again.
    del members
    raise InvalidArgument(_explain_invalid(text))


def _explain_invalid(text: str) -> str:
    """Return why a text is no JSON object."""
    try:
        _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        if text.startswith("<"):
            return "not JSON, but XML, such as an Atom feed; `trio-extreme export` prints a stream as JSON"
        if isinstance(error, json.JSONDecodeError):
            line = f" in line {line_of(error)}" if "\n" in text.strip() else ""
            return f"not JSON: {error.msg.removesuffix(' at')}{line} at {text[error.pos : error.pos + 20]!r}"
        return f"not JSON: {error}"
    return "not a JSON object with braces"


_UNESCAPED = r'[^"\\\x00-\x1f]*'
_BEFORE_DATA = re.compile(
    rf'\{{"stream":"({_UNESCAPED})","number":(0|[1-9][0-9]{{0,18}}),"id":"({_UNESCAPED})","type":"({_UNESCAPED})",'
    rf'"is_json":(true|false),"created":"({_UNESCAPED})","(data(?:_text|_base64)?)":'
)
_BEFORE_METADATA = re.compile(r',"(metadata(?:_text|_base64)?)":')
_AFTER_METADATA = re.compile(rf'(?:,"position":"({_UNESCAPED})")?(,"format":{FORMAT})?\}}')
_CONTENT_DECODER = json.JSONDecoder(parse_constant=_refuse_constant)


def _read_exported(text: str) -> tuple[dict[str, Any], dict[str, str]] | None:
    """Do the work of `read_object` faster, if a line has the layout of `export`. Return None for any other text.

    Only the spellings of data and metadata are returned. `read_object` remains the one that explains errors.
    """
    head = _BEFORE_DATA.match(text)
    if head is None:
        return None
    try:
        data, data_end = _CONTENT_DECODER.raw_decode(text, head.end())
        middle = _BEFORE_METADATA.match(text, data_end)
        if middle is None:
            return None
        metadata, metadata_end = _CONTENT_DECODER.raw_decode(text, middle.end())
    except ValueError, RecursionError:
        return None
    tail = _AFTER_METADATA.fullmatch(text, metadata_end)
    if tail is None:
        return None
    stream, number, event_id, event_type, marked, created, data_key = head.groups()
    metadata_key = middle[1]
    position, states_format = tail.groups()
    members = {
        "stream": stream,
        "number": int(number),
        "id": event_id,
        "type": event_type,
        "is_json": marked == "true",
        "created": created,
        data_key: data,
        metadata_key: metadata,
    }
    if position is not None:
        members["position"] = position
    if states_format:
        members["format"] = FORMAT
    return members, {data_key: text[head.end() : data_end], metadata_key: text[middle.end() : metadata_end]}


def _bytes_of(name: str, members: Mapping[str, Any], texts: Mapping[str, str]) -> tuple[bytes, bool]:
    """Return the bytes that `data`, `data_text` or `data_base64` gives, and whether they are JSON."""
    key = None
    for candidate in _CONTENT_KEYS[name]:
        if candidate in members:
            if key is not None:
                raise InvalidArgument(f"it has both {key} and {candidate}; use one of them")
            key = candidate
    if key is None:
        return b"", False
    value = members[key]
    if key == name:
        return (b"", False) if key == "metadata" and value is None else (texts[key].encode(), True)
    if not isinstance(value, str):
        raise InvalidArgument(f"{key} must be a string")
    try:
        return value.encode() if key.endswith("_text") else base64.b64decode(value, validate=True), False
    except UnicodeEncodeError:
        raise InvalidArgument(f"{key} has half of a surrogate pair, which UTF-8 cannot encode") from None
    except ValueError as error:
        raise InvalidArgument(f"{key} is not base64: {error}") from None
