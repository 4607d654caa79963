"""The actions of `trio-extreme listeners` for a `Deadlines`: deadlines, fire and drop."""

from collections import Counter

import click

from trio_extreme.checkpoints.sql.store import open_session
from trio_extreme.cli.listener_versions import Request, find_listener
from trio_extreme.cli.shared.database import Database
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.input import confirm
from trio_extreme.cli.shared.output import counted, notice, quote, report_change, wants_json, write_result
from trio_extreme.cli.shared.tables import write_table
from trio_extreme.listeners.deadlines.entries import LISTED, DeadlineEntry, NoSuchDeadline, change_held, list_entries
from trio_extreme.net.waits import waiting_for


def check_deadline_arguments(request: Request, *, is_all: bool) -> None:
    if request.action == "deadlines" and not set(request.arguments) <= set(LISTED):
        raise click.UsageError(f"deadlines takes the name of a Deadlines, and any of the states {', '.join(LISTED)}.")
    if request.action in ("fire", "drop") and is_all == bool(request.arguments):
        raise click.UsageError(f"{request.action} needs either streams, such as seat-7, or --all.")


async def list_deadlines(database: Database, request: Request) -> None:
    name = request.name
    database, _ = await find_listener(database, request)
    entries = await _load(database, name, [state for state in LISTED if state in (request.arguments or LISTED)])
    if wants_json():
        for entry in entries:
            keys = {"listener": name, "stream": entry.stream, "state": entry.state}
            keys["due"] = entry.due.isoformat().replace("+00:00", "Z")
            await write_result(keys | {"failures": entry.failures, "error": entry.error})
    elif entries:
        rows = [[each.stream, each.state, f"{each.due:%Y-%m-%dT%H:%M:%SZ}", each.error] for each in entries]
        await write_table([["STREAM", "STATE", "DUE", "ERROR"], *rows])
    counts = Counter(entry.state for entry in entries)
    notice(", ".join(f"{count:,} {state}" for state, count in counts.items()) or "no deadlines")
    if counts["held"]:
        notice(
            f"to fire or drop the held ones: trio-extreme listeners {database.flag} fire|drop --all -- {quote(name)}"
        )


async def fire_or_drop(database: Database, request: Request) -> None:
    name, fire = request.name, request.action == "fire"
    await find_listener(database, request)
    streams = list(request.arguments) or None
    if not request.yes:
        count = len(set(streams) if streams else await _load(database, name, ["held"]))
        await confirm(f"{request.action.capitalize()} {counted(count, 'held deadline')} of {name}?")
    try:
        with waiting_for(f"{database.store}, or the current transaction of listener {name!r}"):
            async with open_session(database.store, name) as session:
                count = await change_held(session, streams, fire=fire)
    except NoSuchDeadline as error:
        raise CommandFailed(str(error), f"trio-extreme listeners {database.flag} deadlines -- {quote(name)}") from None
    result = "released" if fire else "dropped"
    keys = {"listener": name, "result": result, "entries": count}
    await report_change(keys, f"{counted(count, 'held deadline')} of {name}: {result}")


async def _load(database: Database, name: str, states: list[str]) -> list[DeadlineEntry]:
    try:
        with waiting_for(f"the deadlines in {database.store}"):
            async with open_session(database.store, name) as session:
                return await list_entries(session, states)
    except NoSuchDeadline as error:
        raise CommandFailed(str(error)) from None
