"""Printing: results go to standard output, as bytes and in whole lines; everything else goes to standard error."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Mapping

import click
import trio

from trio_extreme.cli.shared.event_json import dump

STDOUT = 1

# A terminal obeys these. Text that somebody else wrote must not move the cursor or change the title.
_CONTROLS = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160))}


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return os.isatty(STDOUT)


def is_watched() -> bool:
    """Return whether standard error is a terminal, where progress can be shown."""
    return sys.stderr is not None and sys.stderr.isatty()


def can_ask() -> bool:
    """Return whether the user can answer a question."""
    return is_watched() and sys.stdin is not None and sys.stdin.isatty()


json_option = click.option(
    "--json",
    "as_json",
    is_flag=True,
    callback=lambda _context, _parameter, given: given or not is_terminal(),
    help="Print JSON lines on a terminal too.",
)
"""`--json`. Its value is also true if standard output is not a terminal."""


async def write(data: bytes) -> None:
    """Write all of it to standard output. Raises `BrokenPipeError` if nobody reads it any more.

    This runs in a thread, because a full pipe (`| less`) must not stop heartbeats. It bypasses Python's own buffers: an
    abandoned thread would hold their locks at exit.
    """

    def write_all() -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(STDOUT, rest) :]

    await trio.to_thread.run_sync(write_all, abandon_on_cancel=True)


async def write_line(keys: Mapping[str, object], words: str, *, as_json: bool) -> None:
    """Write one result to standard output: its keys as JSON, or these words for a terminal."""
    await write((dump(keys) if as_json else clean(words).encode()) + b"\n")


async def report(keys: Mapping[str, object], sentence: str, *, as_json: bool) -> None:
    """Report the result, and write it to standard output too if JSON is wanted there."""
    notice(sentence)
    if as_json:
        await write_line(keys, sentence, as_json=True)


def notice(*lines: str) -> None:
    """Print lines on standard error, without control characters."""
    for line in lines:
        click.echo(clean(line), err=True)


def clean(text: str) -> str:
    """Return the text with control characters made visible, line ends included, and so that UTF-8 can encode it."""
    return text.translate(_CONTROLS).encode(errors="backslashreplace").decode()


def quote(text: str) -> str:
    """Return the text as one word for a shell, without control characters."""
    if clean(text) == text:
        return shlex.quote(text)
    escaped = text.replace("\\", "\\\\").replace("'", "\\'")
    return "$'" + "".join(char if clean(char) == char else f"\\u{ord(char):04x}" for char in escaped) + "'"


def counted(number: int, noun: str) -> str:
    """Return `1 event`, `2,000 events`."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"
