"""How events are printed: as JSON lines, as bare data, in the user's own format, or as lines for a terminal."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import click
from rich.console import Console
from rich.text import Text

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.event_json import created_text, to_line
from trio_extreme.cli.shared.output import clean
from trio_extreme.model.events import Event

PREVIEW = 1000
"""Bytes of data that are decoded for a line of a terminal. Most of them do not fit."""

JSON_KEYS = """\
Keys of a JSON line: stream, number, id, type, created (UTC), position (in the log;
null when reading a stream), link (through which the event was found, or null);
data for JSON, data_text for other text, data_base64 for bytes; and metadata (or
null), metadata_text, metadata_base64 in the same way.
"""

FORMAT_KEYS = """\
In --format: %s stream, %n number, %t type, %d data, %m metadata, %i id, %c created,
%p position, %% a percent sign; \\n, \\t, \\r, \\0 and \\\\ are escapes. Nothing is added
after an event, so write \\n for lines.
"""

_FIELDS: dict[str, Callable[[Event], bytes]] = {
    "s": lambda event: event.stream.encode(),
    "n": lambda event: b"%d" % event.number,
    "t": lambda event: event.type.encode(),
    "d": lambda event: event.data,
    "m": lambda event: event.metadata,
    "i": lambda event: str(event.id).encode(),
    "c": lambda event: created_text(event).encode(),
    "p": lambda event: str(event.position or "").encode(),
}
_ESCAPES = {"n": b"\n", "t": b"\t", "r": b"\r", "0": b"\0", "\\": b"\\"}
_TOKEN = re.compile(r"%(.?)|\\(.?)|([^%\\]+)", re.DOTALL)


class EventPrinter(NamedTuple):
    """Turns events into bytes to print."""

    format: Callable[[Event], bytes]
    types: tuple[str, ...]

    @property
    def is_json(self) -> bool:
        """True if events are printed as JSON lines."""
        return self.format is to_line

    def wants(self, event: Event) -> bool:
        """Return whether an event has one of the types in `--types`."""
        return not self.types or any(fnmatchcase(event.type, pattern) for pattern in self.types)

    def show(self, events: Iterable[Event]) -> bytes:
        """Return the events as they are printed."""
        return b"".join(map(self.format, events))


def print_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--types`, `--json`, `--raw` and `--format` for `make_printer`."""
    for option in (
        click.option("--format", "template", metavar="TEXT", help="Your own format, such as '%n %t %d\\n'."),
        click.option("--raw", is_flag=True, help="Print only the data of each event, and a line end."),
        click.option("--json", "as_json", is_flag=True, help="Print JSON lines on a terminal too."),
        click.option("--types", metavar="TYPE,...", help="Print only events of these types; * matches anything."),
    ):
        command = option(command)
    return command


def make_printer(*, types: str | None, as_json: bool, raw: bool, template: str | None) -> EventPrinter:
    """Return the printer for the values of `print_options`. Raises `click.UsageError` if they contradict each other."""
    if as_json + raw + (template is not None) > 1:
        raise click.UsageError("--json, --raw and --format exclude each other; use one of them.")
    patterns = tuple(part for part in map(str.strip, (types or "").split(",")) if part)
    if template is not None:
        return EventPrinter(_own_format(template), patterns)
    if raw:
        return EventPrinter(lambda event: event.data + b"\n", patterns)
    return EventPrinter(to_line if as_json or not output.is_terminal() else _terminal_format(), patterns)


def _own_format(template: str) -> Callable[[Event], bytes]:
    parts: list[Callable[[Event], bytes] | bytes] = []
    for match in _TOKEN.finditer(template):
        field, escape, text = match.groups()
        part: Callable[[Event], bytes] | bytes | None
        if text is not None:
            part = text.encode("utf-8", "surrogateescape")
        elif escape is not None:
            part = _ESCAPES.get(escape)
        else:
            part = b"%" if field == "%" else _FIELDS.get(field)
        if part is None:
            known = " ".join(f"%{name}" for name in _FIELDS)
            msg = f"{match[0]!r} is unknown; use {known} %% and the escapes \\n \\t \\r \\0 \\\\."
            raise click.BadParameter(msg, param_hint="--format")
        parts.append(part)
    return lambda event: b"".join(part if isinstance(part, bytes) else part(event) for part in parts)


def _terminal_format() -> Callable[[Event], bytes]:
    """Return a function that makes one coloured line of an event, as wide as the terminal."""
    console = Console(width=Console().width, force_terminal=True, highlight=False)

    def line(event: Event) -> bytes:
        text = Text()
        text.append(f"{clean(event.stream)}/", "dim").append(str(event.number), "bold")
        text.append(f"  {clean(event.type)}", "cyan").append(f"  {created_text(event)[:19]}Z  ", "dim")
        text.append(clean(event.data[:PREVIEW].decode("utf-8", "replace")))
        with console.capture() as capture:
            console.print(text, no_wrap=True, overflow="ellipsis")
        return capture.get().encode()

    return line
