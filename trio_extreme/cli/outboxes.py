"""The outboxes of a server, for `trio-extreme listeners` and `doctor`."""

from trio_extreme.cli.listener_versions import Request
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.input import confirm
from trio_extreme.cli.shared.output import quote, report_change
from trio_extreme.cli.shared.target import Target, connect
from trio_extreme.listeners.outbox.record import read_names
from trio_extreme.listeners.service.outboxes import load_outboxes, skip_event
from trio_extreme.listeners.service.overview import PartitionView
from trio_extreme.net.waits import waiting_for


async def list_outboxes(target: Target) -> list[PartitionView]:
    async with connect(target) as conn:
        with waiting_for("the outboxes of the server"):
            return await load_outboxes(conn)


def skip_command(target: Target, view: PartitionView) -> str:
    """Return the command that skips the event on which an outbox is stuck."""
    assert view.stuck_on is not None
    event = f"{view.stuck_on['stream']}/{view.stuck_on['number']}"
    return f"trio-extreme listeners{target.flag} skip -- {quote(view.listener)} {quote(event)}"


async def skip(target: Target, request: Request) -> None:
    name = request.name
    (event,) = request.arguments
    hint = f"trio-extreme listeners{target.flag}"
    async with connect(target) as conn:
        if name not in await read_names(conn):
            raise CommandFailed(f"this server has no outbox {name!r}", hint)
        if not request.yes:
            await confirm(f"Never handle {event} in outbox {name}?")
        if not await skip_event(conn, name, event):
            raise CommandFailed(f"outbox {name!r} is not at {event}; nothing was changed", hint)
    await report_change({"listener": name, "result": "skipped", "entries": 1}, f"outbox {name} has skipped {event}")
