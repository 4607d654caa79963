"""`trio-extreme copy`: move a running system to another server."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict
from functools import partial, wraps
from importlib import import_module
from typing import Any
from urllib.parse import quote as urlquote

import click
import trio

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.connecting import connect
from trio_extreme.cli.shared.errors import FAILED
from trio_extreme.cli.shared.filter_options import filter_options, make_filter
from trio_extreme.cli.shared.output import clean, counted, json_option, notice, quote
from trio_extreme.cli.shared.progress_bar import ProgressBar
from trio_extreme.cli.shared.running import run
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import find_target, parse_url
from trio_extreme.client.admin import open_admin
from trio_extreme.client.connection import Connection
from trio_extreme.copying.check import find_differences
from trio_extreme.copying.copier import Copier, open_copier
from trio_extreme.copying.groups import GroupLeft
from trio_extreme.errors import ProjectionsNotRunning, TrioExtremeError
from trio_extreme.model.filters import Filter
from trio_extreme.model.groups import PersistentSettings
from trio_extreme.model.nodes import join_address
from trio_extreme.model.settings import Settings
from trio_extreme.model.values import ALL, END

TARGET_PASSWORD = "TRIO_EXTREME_TARGET_PASSWORD"  # noqa: S105 - the name of the variable
_STANDARD_USERS = ("admin", "ops")
_MOST_DIFFERENCES = 1000
_INTERVAL = 0.5
"""Seconds between two looks at the progress."""

_EPILOG = f"""\
\b
  trio-extreme copy eventstore://admin@old:1113 esdb://admin@new:2113
  trio-extreme copy eventstore://admin@old:1113 esdb://admin@new:2113 --check

The passwords come from TRIO_EXTREME_PASSWORD and {TARGET_PASSWORD}, or
you are asked for them.

Keys of the JSON line at the end: events (how many were copied, or found there). With
--check there is a line for each difference: stream, difference.
"""


def _parse_function(_context: click.Context, _parameter: click.Parameter, text: str | None) -> Any:
    """Import `module:function`, also from the current folder."""
    if text is None:
        return None
    module, _, name = text.partition(":")
    sys.path.insert(0, "")
    try:
        return getattr(import_module(module), name)
    except (ImportError, AttributeError, ValueError) as error:
        raise click.BadParameter(f"it must be module:function, and {text!r} cannot be imported: {error}.") from None


def _two_servers(command: Callable[..., Awaitable[None]]) -> Callable[..., int]:
    @wraps(command)
    def run_command(*, source: Settings, target: Settings, **options: Any) -> int:
        servers = find_target(source), find_target(target, variable=TARGET_PASSWORD)
        return run(partial(command, *servers, **options))

    return run_command


@click.command("copy", short_help="Copy everything to another server.", epilog=_EPILOG)
@click.argument("source", type=parse_url)
@click.argument("target", type=parse_url)
@click.option("--exit-at-end", is_flag=True, help="End once everything is copied that is there.")
@click.option("--check", is_flag=True, help="Copy nothing: compare the two servers and print what differs.")
@click.option(
    "--keep-order",
    is_flag=True,
    help="Keep the order of the whole log, not only of each stream. This takes ten times as long or more.",
)
@click.option("--origin", is_flag=True, help="Add the old number, position and time to the metadata of each event.")
@click.option("--skip-too-large", is_flag=True, help="List events that the target refuses as too large, and go on.")
@click.option(
    "--map",
    "change",
    metavar="MODULE:FUNCTION",
    callback=_parse_function,
    help="A function that gets each event and returns it, a NewEvent with other content, or None to leave it out.",
)
@filter_options
@json_option
@_two_servers
async def copy(
    source: Target,
    target: Target,
    *,
    exit_at_end: bool,
    check: bool,
    keep_order: bool,
    origin: bool,
    skip_too_large: bool,
    change: Callable[..., Any] | None,
    filter_streams: str | None,
    filter_types: str | None,
    as_json: bool,
) -> None:
    """Copy your programs' events from SOURCE to TARGET, each once, and then follow new ones until Ctrl-C.

    You can stop it at any moment and start it again, also on another machine: it continues where it was. Event ids,
    numbers and metadata stay, deleted streams are deleted, and groups start where they are. What servers write
    themselves is left out.
    """
    chosen = make_filter(ALL, filter_streams=filter_streams, filter_types=filter_types)
    async with connect(source, shows_log=True) as old, connect(target, shows_log=True) as new:
        if check:
            await _check(old, new, chosen, change, as_json=as_json)
            return
        if filter_types or change:
            notice("events that are left out shift the numbers of later events in their streams")
        options: dict[str, Any] = {"filter": chosen, "change": change, "origin": origin, "keep_order": keep_order}
        async with open_copier(old, new, **options, on_too_large=notice if skip_too_large else None) as copier:
            try:
                with ProgressBar(percent=True) as bar:
                    bar.begin("copying", (await old.head()).commit)
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(_show, copier, bar)
                        await copier.caught_up()
                        nursery.cancel_scope.cancel()
                left = await copier.copy_groups()
                await _list_the_rest(source, target, left)
                if not exit_at_end:
                    notice("everything is copied up to now; new events follow as they are written; Ctrl-C ends")
                    with ProgressBar(percent=True) as bar:
                        bar.begin("following", None)
                        await _show(copier, bar)
            finally:
                events = copier.status.events
                notice(f"{counted(events, 'event')} copied")
        if as_json:
            await output.write_line({"events": events}, "", as_json=True)


async def _show(copier: Copier, bar: ProgressBar) -> None:
    """Show how far the copy is, until this is cancelled."""
    before = copier.status.events
    while True:
        await trio.sleep(_INTERVAL)
        status = copier.status
        rate, before = (status.events - before) / _INTERVAL, status.events
        name = f"{rate:,.0f} events/s, {status.behind or 0:,.0f} s behind"
        bar.show(status.position.commit if status.position else 0, name)


async def _check(
    source: Connection, target: Connection, chosen: Filter | None, change: Callable[..., Any] | None, *, as_json: bool
) -> None:
    found = await find_differences(source, target, filter=chosen, change=change, most=_MOST_DIFFERENCES)
    for one in found:
        await output.write_line({"stream": one.stream, "difference": one.text}, str(one), as_json=as_json)
    if found:
        more = " or more" if len(found) == _MOST_DIFFERENCES else ""
        notice(f"{len(found):,}{more} streams differ" if len(found) > 1 else "1 stream differs")
        raise click.exceptions.Exit(FAILED)
    notice("both servers have the same")


async def _list_the_rest(source: Target, target: Target, groups: Iterable[GroupLeft]) -> None:
    """List the users, projections and groups that are not copied, with commands that create them."""
    to = target.url_for(target.settings.username)
    commands = []
    for stream, group, settings in groups:
        if stream == ALL:
            commands.append(f"# group {quote(group)} of '$all': create it with the gRPC client that consumes it")
            continue
        # The start is left out, because a projection on the target numbers its events differently.
        values = asdict(settings.replace(start_from=END)) if settings else {}
        flags = [
            f" --{name.replace('_', '-')}{'' if value is True else f' {value}'}"
            for name, value in values.items()
            if value != getattr(PersistentSettings, name)
        ]
        commands.append(f"trio-extreme group create {quote(stream)} {quote(group)}{''.join(flags)} --url {to}")
    try:
        async with open_admin(source.settings) as admin:
            for user in await admin.users():
                if user.login not in _STANDARD_USERS:
                    rights = "".join(f" --group {quote(group)}" for group in user.groups)
                    name = f" --name {quote(user.full_name)}" if user.full_name else ""
                    commands.append(f"trio-extreme user create {quote(user.login)}{name}{rights} --url {to}")
            try:
                projections = await admin.projections()
            except ProjectionsNotRunning:
                projections = []
            for projection in projections:
                if not projection.name.startswith("$"):
                    name = urlquote(projection.name, safe="")
                    query = f"{_web_address(source)}/projection/{name}/query"
                    new = f"{_web_address(target)}/projections/continuous?name={name}&type=JS&emit=yes&enabled=yes"
                    commands.append(f"curl -u admin {query} | curl -u admin --data-binary @- '{new}'")
    except TrioExtremeError as error:
        notice(f"users and projections of your own are not copied, and cannot be listed: {clean(str(error))}")
    if commands:
        notice("these are not copied; the commands create them:", *(f"  {line}" for line in commands))


def _web_address(server: Target) -> str:
    return f"{'https' if server.settings.web_tls else 'http'}://{join_address(*server.settings.web_endpoint)}"
