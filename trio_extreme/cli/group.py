"""`trio-extreme group`: create, change, watch over and delete groups, and show and replay what they have parked."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import click

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.connecting import connect
from trio_extreme.cli.shared.errors import USAGE
from trio_extreme.cli.shared.event_json import dump, with_keys
from trio_extreme.cli.shared.event_output import FORMAT_KEYS, make_printer, print_options
from trio_extreme.cli.shared.group_options import group_argument, make_settings, settings_options
from trio_extreme.cli.shared.output import clean, counted, json_option, notice
from trio_extreme.cli.shared.parked_links import link_of, notes_of
from trio_extreme.cli.shared.stream_argument import parse_stream, stream_argument
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.cli.shared.web_interface import PORT, connect_web
from trio_extreme.cli.shared.yes_option import confirm, yes_option
from trio_extreme.model.groups import GroupSummary
from trio_extreme.model.values import Place

_EPILOG = """\
Keys of the JSON line: stream, group, result ("created", "existed", "updated" or
"deleted").
"""


@click.group("group", invoke_without_command=True)
@click.pass_context
def group(context: click.Context) -> None:
    """Create, change or delete groups: consumers that share the events of a stream (watch --group)."""
    if context.invoked_subcommand is None:
        click.echo(context.get_help(), err=True)
        context.exit(USAGE)


def _group_command(name: str, short_help: str) -> Callable[[Callable[..., Any]], click.Command]:
    """Return a decorator for a command that changes one group."""

    def make(command: Callable[..., Any]) -> click.Command:
        command = stream_argument(group_argument(json_option(url_option(command))))
        return group.command(name, short_help=short_help, epilog=_EPILOG)(command)

    return make


async def _report(stream: str, group: str, result: str, *, as_json: bool) -> None:
    sentence = f"group {group} of stream {stream} {'already ' if result == 'existed' else 'was '}{result}"
    await output.report({"stream": stream, "group": group, "result": result}, sentence, as_json=as_json)


@_group_command("create", "Create a group.")
@settings_options
async def create(target: Target, *, stream: str, group: str, as_json: bool, **options: Any) -> None:
    """Create a group for a stream, which need not exist yet."""
    settings = make_settings(options)
    async with connect(target) as conn:
        await conn.create_persistent(stream, group, settings)
    if settings.start_from is Place.END:
        notice("it gets new events only; with --start-from start it also gets those that are already there")
    await _report(stream, group, "created", as_json=as_json)


@_group_command("ensure", "Create a group if it does not exist.")
@click.option("--update", is_flag=True, help="Change the settings of an existing group too.")
@settings_options
async def ensure(target: Target, *, stream: str, group: str, update: bool, as_json: bool, **options: Any) -> None:
    """Create a group if it does not exist. An existing group keeps its settings, unless there is --update."""
    settings = make_settings(options)
    async with connect(target) as conn:
        is_new = await conn.ensure_persistent(stream, group, settings, update=update)
    await _report(stream, group, "created" if is_new else "updated" if update else "existed", as_json=as_json)


@_group_command("update", "Change the settings of a group.")
@settings_options
async def update(target: Target, *, stream: str, group: str, as_json: bool, **options: Any) -> None:
    """Change all settings of a group: those that you do not name get their defaults.

    The group keeps its position in the stream. Its consumers are disconnected for a moment.
    """
    settings = make_settings(options)
    async with connect(target) as conn:
        await conn.update_persistent(stream, group, settings)
    await _report(stream, group, "updated", as_json=as_json)


@_group_command("delete", "Delete a group.")
@yes_option
async def delete(target: Target, *, stream: str, group: str, yes: bool, as_json: bool) -> None:
    """Delete a group with its position in the stream and its list of parked events.

    On a terminal it asks for confirmation. Elsewhere it needs --yes.
    """
    if not yes:
        notice(
            f"Group {group} of stream {stream} at {target.address}: this removes its position in the stream and its"
            " list of parked events, and stops its consumers. The events stay in their streams."
        )
        await confirm("Delete it?")
    async with connect(target) as conn:
        await conn.delete_persistent(stream, group)
    await _report(stream, group, "deleted", as_json=as_json)


# --- parked events


_PARKED_EPILOG = f"""\
Keys of a JSON line: those of `read`, and parked (its number among the parked
events), reason and added (why and when it was parked).

{FORMAT_KEYS}"""
_REPLAY_EPILOG = f"""\
Keys of the JSON line: stream, group, result ("replayed").
{PORT}"""


@group.command("parked", short_help="Print the events that a group has parked.", epilog=_PARKED_EPILOG)
@stream_argument
@group_argument
@click.option("--count", type=click.IntRange(min=1), help="End after this many events.")
@print_options
@url_option
async def parked(target: Target, *, stream: str, group: str, count: int | None, **printing: Any) -> None:
    """Print the events that a group has parked, oldest first.

    A group parks events that were retried too often, or that a consumer nacked with PARK. By default only members of
    $admins can see them.
    """
    printer = make_printer(**printing)
    found = 0
    async with connect(target) as conn:
        name = f"$persistentsubscription-{stream}::{group}-parked"
        async for page in conn.read_stream(name, missing_ok=True, require_master=True).pages():
            events = [event for event in page if printer.wants(event)][: None if count is None else count - found]
            if printer.is_json:
                for event in events:
                    link = link_of(event)
                    notes = notes_of(link, "reason", "added")
                    await output.write(with_keys(printer.format(event), parked=link.number, **notes))
            else:
                await output.write(printer.show(events))
            found += len(events)
            if found == count:
                break
    notice(f"{found:,} parked; they are kept until group replay-parked" if found else "nothing is parked")


@group.command("replay-parked", short_help="Send parked events to consumers again.", epilog=_REPLAY_EPILOG)
@stream_argument
@group_argument
@click.option("--stop-at", type=click.IntRange(min=1), metavar="N", help="Keep event N and later ones parked.")
@json_option
@url_option
async def replay_parked(target: Target, *, stream: str, group: str, stop_at: int | None, as_json: bool) -> None:
    """Let a group send its parked events to consumers again. `group parked` prints N as `parked`."""
    async with connect_web(target) as admin:
        await admin.replay_parked(stream, group, stop_at=stop_at)
    sentence = f"group {group} of stream {stream} sends its parked events again"
    await output.report({"stream": stream, "group": group, "result": "replayed"}, sentence, as_json=as_json)


# --- the state of groups


_LIST_EPILOG = f"""\
Keys of a JSON line: stream, group, status, consumers, in_flight, processed,
checkpoint and last_known (event numbers, or null).
{PORT}"""
_INFO_EPILOG = f"""\
Keys of the JSON line: those of `group list`, and settings, connections, waiting and
retrying (events), parked (how many, or null if the server does not say).
{PORT}"""


@group.command("list", short_help="List groups.", epilog=_LIST_EPILOG)
@click.argument("stream", type=parse_stream, required=False)
@json_option
@url_option
async def list_groups(target: Target, *, stream: str | None, as_json: bool) -> None:
    """List all groups, or those of one stream, with their state."""
    async with connect_web(target) as admin:
        groups = await admin.groups(stream)
    if not groups:
        notice("there are no groups")
    for group in groups:
        await output.write_line(asdict(group), _describe(group), as_json=as_json)


def _describe(summary: GroupSummary) -> str:
    checkpoint = "no checkpoint" if summary.checkpoint is None else f"checkpoint {summary.checkpoint:,}"
    last = "nothing read" if summary.last_known is None else f"read up to {summary.last_known:,}"
    return (
        f"{summary.stream}::{summary.group}  {summary.status}  {counted(summary.consumers, 'consumer')}, "
        f"{summary.in_flight:,} in flight, {checkpoint}, {last}"
    )


@group.command("info", short_help="Show a group.", epilog=_INFO_EPILOG)
@stream_argument
@group_argument
@json_option
@url_option
async def info(target: Target, *, stream: str, group: str, as_json: bool) -> None:
    """Show the settings of a group, its consumers, and how many events are waiting, in flight and parked."""
    async with connect_web(target) as admin:
        details = await admin.group(stream, group)
    keys: dict[str, Any] = asdict(details)
    settings = keys["settings"] or {}
    if isinstance(settings.get("start_from"), Place):
        settings["start_from"] = settings["start_from"].value
    if as_json:
        await output.write(dump(keys.pop("summary") | keys) + b"\n")
        return
    lines = [_describe(details.summary), f"  {details.waiting:,} waiting, {details.retrying:,} waiting for a retry"]
    if details.parked is not None:
        lines.append(f"  {details.parked:,} parked")
    lines += [f"  {name}: {value}" for name, value in settings.items()]
    for one in details.connections:
        lines.append(f"  consumer {one.username} {one.name} at {one.address}: {one.in_flight:,} in flight")
    await output.write("".join(f"{clean(line)}\n" for line in lines).encode())
