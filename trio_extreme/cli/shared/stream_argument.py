"""`STREAM`: the argument that names a stream, or `$all`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from trio_extreme.errors import InvalidArgument
from trio_extreme.model.metadata import is_metastream, stream_of
from trio_extreme.model.values import ALL
from trio_extreme.operations.validation import check_stream


def parse_stream(name: str) -> str:
    """Return the name of a stream. Raises `click.BadParameter` for `$all`, and for names that no stream can have."""
    if not name:
        raise click.BadParameter("the name is empty. In a shell, put names with a $ in single quotes: '$all'.")
    try:
        return check_stream(name)
    except InvalidArgument:
        why = "it is the log of all streams" if name == ALL else "UTF-8 cannot encode it"
        raise click.BadParameter(f"{name!r} is not the name of a stream: {why}.") from None


def parse_stream_or_log(name: str) -> str:
    """Return the name of a stream, or `$all`."""
    return ALL if name == ALL else parse_stream(name)


stream_argument = click.argument("stream", type=parse_stream, metavar="STREAM")
stream_or_log_argument = click.argument("stream", type=parse_stream_or_log, metavar="STREAM|'$all'")


def _parse_owner(name: str) -> str:
    if is_metastream(name):
        raise click.BadParameter(f"{name!r} holds the metadata of {stream_of(name)!r}; use that name.")
    return parse_stream_or_log(name)


owner_argument = click.argument("stream", type=_parse_owner, metavar="STREAM|'$all'")
"""The stream, or `$all`, whose metadata is meant."""


def _check_streams(_context: click.Context, _parameter: click.Parameter, names: tuple[str, ...]) -> tuple[str, ...]:
    if ALL in names and len(names) > 1:
        raise click.BadParameter("$all contains all streams; use it alone, or leave it out.")
    return tuple(dict.fromkeys(names))


def streams_argument(command: Callable[..., Any]) -> Callable[..., Any]:
    """`STREAM...`: several streams, each once, or `$all` alone."""
    return click.argument(
        "streams",
        type=parse_stream_or_log,
        nargs=-1,
        required=True,
        callback=_check_streams,
        metavar="STREAM...|'$all'",
    )(command)


def is_system_stream(name: str) -> bool:
    """Return whether the server or a projection writes this stream."""
    return name.startswith("$")
