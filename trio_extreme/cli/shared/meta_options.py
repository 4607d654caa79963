"""The options that change a stream's metadata, and how it is shown on a terminal."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import click

from trio_extreme.cli.shared.errors import with_option_names
from trio_extreme.errors import InvalidArgument
from trio_extreme.model.metadata import KEEP, RIGHTS, STREAM_KEYS, Acl, StreamMetadata, dump

_UNITS = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_NUMBERS = {
    "max_count": "Show only the last N events.",
    "truncate_before": "Hide events before number N.",
}
_TIMES = {
    "max_age": "Hide older events.",
    "cache_control": "How long HTTP clients can cache the head of the stream.",
}
_ROLES = {
    "read": "Who can read the stream and subscribe to it.",
    "write": "Who can append to it.",
    "delete": "Who can delete it.",
    "read_metadata": "Who can read its metadata.",
    "write_metadata": "Who can change its metadata.",
}


def _parse_number(text: str) -> int:
    if not (text.isascii() and text.isdigit()):
        raise click.BadParameter(f"it must be a whole number or none, not {text!r}.")
    return int(text[:20])


def _parse_time(text: str) -> timedelta:
    match = re.fullmatch(r"([0-9]{1,12})([dhms]?)", text)
    if match is None:
        raise click.BadParameter(f"it must be seconds, or like 90s, 15m, 12h, 7d, or none, not {text!r}.")
    try:
        return timedelta(seconds=int(match[1]) * _UNITS[match[2] or "s"])
    except OverflowError:
        return timedelta.max


def _parse_roles(text: str) -> tuple[str, ...]:
    return tuple(role for role in map(str.strip, text.split(",")) if role)


def _parse_custom(text: str) -> tuple[str, Any]:
    key, _, value = text.partition("=")
    try:
        return key, json.loads(value)
    except (ValueError, RecursionError):
        msg = f"it must be KEY=JSON, not {text!r}. In a shell, write texts like '{key}=\"text\"'."
        raise click.BadParameter(msg) from None


def change_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that change metadata. `Changes.from_options` takes their values."""
    command = click.option("--remove", multiple=True, metavar="KEY", help="Remove a JSON key; can be repeated.")(
        command
    )
    words = "Set a key of your own; can be repeated."
    command = click.option("--custom", type=_parse_custom, multiple=True, metavar="KEY=JSON", help=words)(command)
    groups: list[tuple[dict[str, str], Callable[[str], Any], str]] = [
        (_ROLES, _parse_roles, "ROLE,..."),
        (_TIMES, _parse_time, "TIME"),
        (_NUMBERS, _parse_number, "N"),
    ]
    for names, parse, metavar in groups:
        for name, words in reversed(names.items()):
            flag = f"--{name.replace('_', '-')}"
            kind = _or_none(parse)
            command = click.option(
                flag, name, type=kind, default=KEEP, show_default=False, metavar=f"{metavar}|none", help=words
            )(command)
    return command


def _or_none(parse: Callable[[str], Any]) -> Callable[[Any], Any]:
    """Return a parser that also accepts `none`, and KEEP if the option is not given."""

    def parse_or_none(text: Any) -> Any:
        return text if text is KEEP else None if text == "none" else parse(text)

    return parse_or_none


class Changes(NamedTuple):
    """The requested changes to a stream's metadata."""

    settings: Mapping[str, Any]
    rights: Mapping[str, tuple[str, ...] | None]
    custom: Mapping[str, Any]
    removed: frozenset[str]

    @classmethod
    def from_options(cls, *, custom: Sequence[tuple[str, Any]], remove: Sequence[str], **options: Any) -> Changes:
        """Return the changes that the options describe. Raises `click.UsageError` for values that no server accepts."""
        given = {name: value for name, value in options.items() if value is not KEEP}
        rights = {name: value for name, value in given.items() if name in RIGHTS}
        settings = {name: value for name, value in given.items() if name not in RIGHTS}
        settings |= {STREAM_KEYS[key]: None for key in remove if key in STREAM_KEYS}
        changes = cls(settings, rights, dict(custom), frozenset(remove) - STREAM_KEYS.keys())
        try:
            changes.apply(StreamMetadata())
        except InvalidArgument as error:
            raise click.UsageError(
                with_option_names(f"{error}.", {**_NUMBERS, **_TIMES, **_ROLES, "custom": ""})
            ) from None
        return changes

    def apply(self, stored: StreamMetadata) -> StreamMetadata:
        """Return the metadata with the changes. Raises `InvalidArgument`."""
        kept = {key: value for key, value in stored.custom.items() if key not in self.removed}
        acl = stored.acl if self.settings.get("acl", stored.acl) is not None else Acl()
        return stored.replace(**{**self.settings, "acl": acl.replace(**self.rights), "custom": {**kept, **self.custom}})


def describe(metadata: StreamMetadata) -> dict[str, str]:
    """Return the settings under the names of their options, with values as the options accept them."""
    found = {name: str(value) for name in _NUMBERS if (value := getattr(metadata, name)) is not None}
    for name in _TIMES:
        if (time := getattr(metadata, name)) is not None:
            seconds = time // timedelta(seconds=1)
            unit, size = next((unit, size) for unit, size in _UNITS.items() if seconds % size == 0)
            found[name] = f"{seconds // size}{unit}"
    for name in RIGHTS:
        if (roles := getattr(metadata.acl, name)) is not None:
            found[name] = ", ".join(roles) or "nobody but $admins"
    options = {name.replace("_", "-"): text for name, text in found.items()}
    return options | {key: dump(value).decode() for key, value in metadata.custom.items()}
