"""`trio-extreme meta`: show and change the metadata of a stream."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from typing import Any

import click

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.connecting import connect
from trio_extreme.cli.shared.errors import FAILED, USAGE, WRONG_VERSION, CommandFailed
from trio_extreme.cli.shared.event_json import dump, read_object
from trio_extreme.cli.shared.expected_option import expected_option
from trio_extreme.cli.shared.input import open_input
from trio_extreme.cli.shared.meta_options import Changes, change_options, describe
from trio_extreme.cli.shared.output import clean, json_option, notice, quote
from trio_extreme.cli.shared.stream_argument import owner_argument
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.errors import InvalidArgument, OutcomeUnknown, WrongExpectedVersion
from trio_extreme.model.events import MAX_EVENT_SIZE
from trio_extreme.model.metadata import StreamMetadata
from trio_extreme.model.values import NO_STREAM

_NOTHING = "nothing to change: name a setting, or add --replace to read all metadata from standard input."
_EXAMPLE = '{"$maxCount": 1000, "$acl": {"$w": ["jane", "staff"]}, "owner": "Pera"}'

_GET_EPILOG = """\
Keys of the JSON line: stream, version (the number of the event that holds the
metadata, or -1 if there is none), metadata (as it is stored: $maxAge and
$cacheControl in seconds, $maxCount, $tb, $acl, and your own keys), problem (null, or
why servers ignore what is stored; then metadata is null).
"""

_SET_EPILOG = f"""\
TIME is a number of seconds, or like 90s, 15m, 12h, 7d. A ROLE is a user or a group;
$all is everybody. With '' only members of $admins have the right. none removes a
setting.

Keys of the JSON line: stream, version (the new one), changed (the keys that differ),
before and after (all metadata; before is null if servers ignored it).

\b
  trio-extreme meta set people --max-count 1000 --write jane,staff
  trio-extreme meta get people | trio-extreme meta set orders --replace
  echo '{_EXAMPLE}' | trio-extreme meta set people --replace
"""


@click.group(invoke_without_command=True)
@click.pass_context
def meta(context: click.Context) -> None:
    """Show or change the metadata of a stream: its limits, rights, and your own keys."""
    if context.invoked_subcommand is None:
        click.echo(context.get_help(), err=True)
        context.exit(USAGE)


@meta.command("get", short_help="Show the metadata of a stream.", epilog=_GET_EPILOG)
@owner_argument
@json_option
@url_option
async def get(target: Target, *, stream: str, as_json: bool) -> None:
    """Show the metadata of a stream, or the rights on '$all', the log of all streams."""
    async with connect(target) as conn:
        stored = await conn.get_metadata(stream)
    if as_json:
        keys = {"stream": stream, "version": stored.version, "metadata": _members(stored), "problem": stored.problem}
        await output.write(dump(keys) + b"\n")
    else:
        await _write_table(stream, stored, describe(stored))
    if stored.problem is not None:
        notice(
            f"servers ignore what is stored, because it cannot be read: {stored.problem}",
            f"try: trio-extreme read {quote('$$' + stream)} --raw{target.flag}, which shows it",
        )


@meta.command("set", short_help="Change the metadata of a stream.", epilog=_SET_EPILOG)
@owner_argument
@change_options
@click.option("--replace", is_flag=True, help="Replace all metadata by the JSON on standard input.")
@expected_option("The version to change; by default the one that was just read.", default=None)
@json_option
@url_option
async def set_(
    target: Target, *, stream: str, replace: bool, expected: int | None, as_json: bool, **options: Any
) -> None:
    """Change the metadata of a stream, or the rights on '$all', and show what changed. The rest stays.

    If somebody else changes it at the same moment, nothing is written, and you can repeat the command.
    """
    changes = Changes.from_options(**options)
    if replace == any(changes):
        msg = "--replace takes all metadata from standard input: use it alone." if replace else _NOTHING
        raise click.UsageError(msg)
    given = await _read_input() if replace else None
    async with connect(target) as conn:
        before = await conn.get_metadata(stream, require_master=True)
        if given is None and before.problem is not None:
            msg = f"the stored metadata cannot be read, and changing it would destroy it: {before.problem}"
            raise CommandFailed(msg, "the same command with --replace, and all metadata as JSON on standard input")
        after = changes.apply(before) if given is None else given
        was, now = _members(before), _members(after)
        # As JSON, because 1 and true are equal in Python.
        old, new = ({key: dump(value) for key, value in (members or {}).items()} for members in (was, now))
        changed = [key for key in old | new if old.get(key) != new.get(key)]
        version = before.version
        if changed or expected is not None or before.problem is not None:
            try:
                result = await conn.set_metadata(stream, after, expected=version if expected is None else expected)
            except (OutcomeUnknown, WrongExpectedVersion) as error:
                hint = f"trio-extreme meta get {quote(stream)}{target.flag}, to see what is stored"
                code = WRONG_VERSION if isinstance(error, WrongExpectedVersion) else FAILED
                raise CommandFailed(str(error), hint, code) from error
            version = result.last
    if as_json:
        keys = {"stream": stream, "version": version, "changed": changed, "before": was, "after": now}
        await output.write(dump(keys) + b"\n")
    else:
        had, has = describe(before), describe(after)
        names = [name for name in had | has if had.get(name) != has.get(name)]
        rows = {name: f"{had.get(name, '-')} → {has.get(name, '-')}" for name in names}
        await _write_table(stream, after.replace(version=version), rows)
    if version == before.version:
        notice("nothing had to be changed, and nothing was written")


async def _read_input() -> StreamMetadata:
    with open_input() as source:
        if sys.stdin.isatty():
            notice(f"one JSON object, like {_EXAMPLE}; Ctrl-D ends")
        text = await source.read_all(MAX_EVENT_SIZE)
    hint = f"the same command with a JSON object, like {_EXAMPLE}"
    try:
        _, texts = read_object(text)
    except InvalidArgument as error:
        raise CommandFailed(f"the metadata on standard input is {error if text.strip() else 'empty'}", hint) from None
    if {"before", "after"} <= texts.keys():
        msg = 'the input was printed by `meta set`, and has two versions: use the value of "before" or "after"'
        raise CommandFailed(msg, hint)
    if "metadata" in texts and texts.keys() & {"stream", "version", "problem"}:
        text = texts["metadata"]
    metadata = StreamMetadata.parse(text.encode("utf-8", "replace"))
    if metadata.problem is not None:
        raise CommandFailed(f"servers would ignore the metadata on standard input: {metadata.problem}", hint)
    return metadata


def _members(metadata: StreamMetadata) -> dict[str, Any] | None:
    """Return the metadata as it is stored, or None if servers ignore it."""
    return None if metadata.problem is not None else json.loads(metadata.to_json())


async def _write_table(stream: str, metadata: StreamMetadata, rows: Mapping[str, str]) -> None:
    has_none = metadata.version == NO_STREAM
    title = f"{stream} has no metadata" if has_none else f"metadata of {stream}, version {metadata.version}"
    width = max(map(len, rows), default=0)
    lines = [title, *(f"  {name:<{width}}  {text}" for name, text in rows.items())]
    await output.write("".join(f"{clean(line)}\n" for line in lines).encode())
