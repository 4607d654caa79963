"""`trio-extreme projection`: show the projections of a server, stop, start and reset them."""

from __future__ import annotations

from dataclasses import asdict

import click

from trio_extreme.cli.shared.event_json import dump
from trio_extreme.cli.shared.input import confirm
from trio_extreme.cli.shared.options import yes_option
from trio_extreme.cli.shared.output import notice, report_change, write_result
from trio_extreme.cli.shared.url_option import WEB_EPILOG, admin_options
from trio_extreme.client.admin import Admin

_LIST_EPILOG = f"""\
Keys of a JSON line: name, status, reason, mode, position, progress (in percent, or
-1 if it is unknown), version, processed.
{WEB_EPILOG}"""
_STATE_EPILOG = f"""\
Keys of the JSON line: name, partition, state (null if it has none, like the standard
projections).
{WEB_EPILOG}"""
_EPILOG = f"""\
Keys of the JSON line: name, result ("enabled", "disabled" or "reset").
{WEB_EPILOG}"""


@click.group("projection", short_help="Show, stop, start and reset projections.")
def projection() -> None:
    """Show the projections of a server, stop, start and reset them."""


@projection.command("list", short_help="List the projections.", epilog=_LIST_EPILOG)
@admin_options
async def list_projections(admin: Admin) -> None:
    """List all projections with their state."""
    found = await admin.projections()
    if not found:
        notice("there are no projections: the server runs without them")
    for one in found:
        status = f"{one.status}: {one.reason}" if one.reason else one.status
        words = f"{one.name}  {status}  at {one.position}, {one.processed:,} events"
        await write_result(asdict(one), words)


@projection.command("state", short_help="Show the state of a projection.", epilog=_STATE_EPILOG)
@click.argument("name")
@click.option("--partition", default="", help="Show the state of this partition.", show_default=False)
@admin_options
async def state(admin: Admin, *, name: str, partition: str) -> None:
    """Show the state of a projection, or of one of its partitions, as JSON."""
    found = await admin.projection_state(name, partition=partition)
    keys = {"name": name, "partition": partition, "state": found}
    await write_result(keys, dump(found).decode())


@projection.command("enable", short_help="Start a projection.", epilog=_EPILOG)
@click.argument("name")
@admin_options
async def enable(admin: Admin, *, name: str) -> None:
    """Start a projection. It continues at its last position."""
    await admin.enable_projection(name)
    await _report(name, "enabled")


@projection.command("disable", short_help="Stop a projection.", epilog=_EPILOG)
@click.argument("name")
@admin_options
async def disable(admin: Admin, *, name: str) -> None:
    """Stop a projection. It keeps its position."""
    await admin.disable_projection(name)
    await _report(name, "disabled")


@projection.command("reset", short_help="Restart a projection from the beginning.", epilog=_EPILOG)
@click.argument("name")
@yes_option
@admin_options
async def reset(admin: Admin, *, name: str, yes: bool) -> None:
    """Restart a projection from the beginning. The events that it wrote are hidden, and written again.

    On a terminal it asks for confirmation. Elsewhere it needs --yes.
    """
    if not yes:
        await confirm(f"Restart {name} from the beginning?")
    await admin.reset_projection(name)
    await _report(name, "reset")


async def _report(name: str, result: str) -> None:
    await report_change({"name": name, "result": result}, f"projection {name}: {result}")
