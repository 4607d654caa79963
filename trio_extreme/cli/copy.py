"""`trio-extreme copy`: move a running system to another server."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from dataclasses import asdict
from functools import partial
from importlib import import_module
from typing import Any
from urllib.parse import quote as urlquote

import click
import trio

from trio_extreme.cli.shared.errors import FAILED
from trio_extreme.cli.shared.filter_options import filter_options, make_filter
from trio_extreme.cli.shared.options import flag_of, json_option
from trio_extreme.cli.shared.output import counted, is_given, notice, quote, write_result
from trio_extreme.cli.shared.progress_bar import progress_bar
from trio_extreme.cli.shared.running import run
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.cli.shared.url_option import find_target, parse_url
from trio_extreme.client.admin import open_admin
from trio_extreme.copying.check import find_differences
from trio_extreme.copying.copier import Copier, open_copier
from trio_extreme.copying.groups import UncopiedGroup
from trio_extreme.errors import ProjectionsNotRunning, TrioExtremeError
from trio_extreme.model.filters import Filter
from trio_extreme.model.groups import PersistentSettings
from trio_extreme.model.nodes import join_address
from trio_extreme.model.settings import Settings, web_tls_of
from trio_extreme.model.values import ALL, END
from trio_extreme.net.nursery import open_plain_nursery

TARGET_PASSWORD = "TRIO_EXTREME_TARGET_PASSWORD"  # noqa: S105 - the name of the variable
_STANDARD_USERS = ("admin", "ops")
_MOST_DIFFERENCES = 1000
_INTERVAL = 0.5
"""Seconds between updates of the progress bar."""

_EPILOG = f"""\
\b
  trio-extreme copy eventstore://admin@old:1113 esdb://admin@new:2113
  trio-extreme copy eventstore://admin@old:1113 esdb://admin@new:2113 --check

The passwords come from TRIO_EXTREME_PASSWORD and {TARGET_PASSWORD}, or
you are asked for them.

Keys of the JSON line at the end: events (how many were copied, or found there). With
--check there is a line for each difference: stream, difference.
"""


def _parse_function(text: str) -> Any:
    """Import `module:function`, also from the current folder."""
    module, _, name = text.partition(":")
    sys.path.insert(0, "")
    try:
        return getattr(import_module(module), name)
    except (ImportError, AttributeError, ValueError) as error:
        raise click.BadParameter(f"it must be module:function, and {text!r} cannot be imported: {error}.") from None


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
    type=_parse_function,
    help="A function that gets each event and returns it, a NewEvent with other content, or None to leave it out.",
)
@filter_options
@json_option
def copy(
    *,
    source: Settings,
    target: Settings,
    check: bool,
    filter_streams: str | None,
    filter_types: str | None,
    **options: Any,
) -> int:
    """Copy your programs' events from SOURCE to TARGET, each once, and then follow new ones until Ctrl-C.

    You can stop it at any moment and start it again, also on another machine: it continues where it was. Event ids,
    numbers and metadata stay, deleted streams are deleted, and groups start where they are. What servers write
    themselves is left out.
    """
    servers = find_target(source), find_target(target, variable=TARGET_PASSWORD)
    chosen = make_filter(ALL, filter_streams, filter_types)
    if check:
        return run(partial(_check, *servers, chosen, options["change"]))
    return run(partial(_copy, *servers, filter=chosen, **options))


async def _copy(source: Target, target: Target, *, exit_at_end: bool, skip_too_large: bool, **options: Any) -> None:
    """Copy and follow. `options` are those of `open_copier`."""
    async with connect(source, shows_log=True) as old, connect(target, shows_log=True) as new:
        if is_given("filter_types") or options["change"]:
            notice("events that are left out shift the numbers of later events in their streams")
        async with open_copier(old, new, **options, on_too_large=notice if skip_too_large else None) as copier:
            try:
                async with open_plain_nursery() as nursery:
                    nursery.start_soon(_show_progress, copier, "copying", (await old.head()).commit)
                    await copier.caught_up()
                    nursery.cancel_scope.cancel()
                await _list_uncopied(source, target, await copier.copy_groups())
                if not exit_at_end:
                    notice("everything is copied up to now; new events follow as they are written; Ctrl-C ends")
                    await _show_progress(copier, "following", None)
            finally:
                events = copier.status.events
                notice(f"{counted(events, 'event')} copied")
        await write_result({"events": events})


async def _show_progress(copier: Copier, name: str, total: int | None) -> None:
    before = copier.status.events
    with progress_bar(name, total) as show:
        while True:
            await trio.sleep(_INTERVAL)
            status = copier.status
            rate, before = (status.events - before) / _INTERVAL, status.events
            name = f"{rate:,.0f} events/s, {status.behind or 0:,.0f} s behind"
            show(status.position.commit if status.position else 0, name)


async def _check(source: Target, target: Target, chosen: Filter | None, change: Callable[..., Any] | None) -> None:
    async with connect(source, shows_log=True) as old, connect(target, shows_log=True) as new:
        found = await find_differences(old, new, filter=chosen, change=change, most=_MOST_DIFFERENCES)
    for one in found:
        await write_result({"stream": one.stream, "difference": one.text}, str(one))
    if found:
        more = " or more" if len(found) == _MOST_DIFFERENCES else ""
        notice(f"{len(found):,}{more} streams differ" if len(found) > 1 else "1 stream differs")
        raise click.exceptions.Exit(FAILED)
    notice("both servers have the same")


async def _list_uncopied(source: Target, target: Target, groups: Iterable[UncopiedGroup]) -> None:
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
            f" {flag_of(name)}{'' if value is True else f' {value}'}"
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
            for projection in await admin.projections():
                if not projection.name.startswith("$"):
                    name = urlquote(projection.name, safe="")
                    query = f"{_web_address(source)}/projection/{name}/query"
                    new = f"{_web_address(target)}/projections/continuous?name={name}&type=JS&emit=yes&enabled=yes"
                    commands.append(f"curl -u admin {query} | curl -u admin --data-binary @- '{new}'")
    except ProjectionsNotRunning:
        pass
    except TrioExtremeError as error:
        notice(f"users and projections of your own are not copied, and cannot be listed: {error}")
    if commands:
        notice("these are not copied; the commands create them:", *(f"  {line}" for line in commands))


def _web_address(server: Target) -> str:
    return f"{'https' if web_tls_of(server.settings) else 'http'}://{join_address(*server.settings.web_endpoint)}"
