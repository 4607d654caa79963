"""`trio-extreme projection`: show the projections of a server, stop, start and reset them."""

from __future__ import annotations

from dataclasses import asdict

import click

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.event_json import dump
from trio_extreme.cli.shared.output import json_option, notice
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.cli.shared.web_interface import PORT, connect_web
from trio_extreme.cli.shared.yes_option import confirm, yes_option

_LIST_EPILOG = f"""\
Keys of a JSON line: name, status, reason, mode, position, progress (in percent, or
-1 if it is unknown), version, processed.
{PORT}"""
_STATE_EPILOG = f"""\
Keys of the JSON line: name, partition, state (null if it has none, like the standard
projections).
{PORT}"""
_EPILOG = f"""\
Keys of the JSON line: name, result ("enabled", "disabled" or "reset").
{PORT}"""

_name_argument = click.argument("name")


@click.group("projection", short_help="Show, stop, start and reset projections.")
def projection() -> None:
    """Show the projections of a server, stop, start and reset them."""


@projection.command("list", short_help="List the projections.", epilog=_LIST_EPILOG)
@json_option
@url_option
async def list_projections(target: Target, *, as_json: bool) -> None:
    """List all projections with their state."""
    async with connect_web(target) as admin:
        found = await admin.projections()
    if not found:
        notice("there are no projections: the server runs without them")
    for one in found:
        status = f"{one.status}: {one.reason}" if one.reason else one.status
        words = f"{one.name}  {status}  at {one.position}, {one.processed:,} events"
        await output.write_line(asdict(one), words, as_json=as_json)


@projection.command("state", short_help="Show the state of a projection.", epilog=_STATE_EPILOG)
@_name_argument
@click.option("--partition", default="", help="Show the state of this partition.", show_default=False)
@json_option
@url_option
async def state(target: Target, *, name: str, partition: str, as_json: bool) -> None:
    """Show the state of a projection, or of one of its partitions, as JSON."""
    async with connect_web(target) as admin:
        found = await admin.projection_state(name, partition=partition)
    keys = {"name": name, "partition": partition, "state": found}
    await output.write_line(keys, dump(found).decode(), as_json=as_json)


@projection.command("enable", short_help="Start a projection.", epilog=_EPILOG)
@_name_argument
@json_option
@url_option
async def enable(target: Target, *, name: str, as_json: bool) -> None:
    """Start a projection. It continues at its last position."""
    async with connect_web(target) as admin:
        await admin.enable_projection(name)
    await _report(name, "enabled", as_json=as_json)


@projection.command("disable", short_help="Stop a projection.", epilog=_EPILOG)
@_name_argument
@json_option
@url_option
async def disable(target: Target, *, name: str, as_json: bool) -> None:
    """Stop a projection. It keeps its position."""
    async with connect_web(target) as admin:
        await admin.disable_projection(name)
    await _report(name, "disabled", as_json=as_json)


@projection.command("reset", short_help="Restart a projection from the beginning.", epilog=_EPILOG)
@_name_argument
@yes_option
@json_option
@url_option
async def reset(target: Target, *, name: str, yes: bool, as_json: bool) -> None:
    """Restart a projection from the beginning. The events that it wrote are hidden, and written again.

    On a terminal it asks for confirmation. Elsewhere it needs --yes.
    """
    if not yes:
        await confirm(f"Restart {name} from the beginning?")
    async with connect_web(target) as admin:
        await admin.reset_projection(name)
    await _report(name, "reset", as_json=as_json)


async def _report(name: str, result: str, *, as_json: bool) -> None:
    await output.report({"name": name, "result": result}, f"projection {name}: {result}", as_json=as_json)
