"""`trio-extreme parked`: show what a listener has parked, and let it handle some of it again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from trio_extreme.cli.shared import output
from trio_extreme.cli.shared.connecting import connect
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.cli.shared.event_json import created_text, dump, to_line, with_keys
from trio_extreme.cli.shared.output import clean, counted, json_option, notice
from trio_extreme.cli.shared.parked_links import link_of, notes_of
from trio_extreme.cli.shared.stream_argument import parse_stream, stream_argument
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import url_option
from trio_extreme.client.connection import Connection
from trio_extreme.model.events import LINK_TYPE, Event, NewEvent
from trio_extreme.model.values import ANY

_EPILOG = """\
Keys of a JSON line: parked (its number in STREAM), stream, number and type of the
event (type is null if the event is gone), listener, error, reason and added (who
parked it, why and when, or null if the link does not say). With --show also the keys
of `read`. With replay: parked, stream, number, to and appended (where the new link
is).
"""


@click.command(short_help="Show or replay what a listener has parked.", epilog=_EPILOG)
@stream_argument
@click.argument("action", type=click.Choice(["replay"]), required=False, metavar="[replay")
@click.argument("numbers", type=click.IntRange(min=0), nargs=-1, metavar="N...]")
@click.option("--show", type=click.IntRange(min=0), metavar="N", help="Print all of the event behind link N.")
@click.option("--to", type=parse_stream, metavar="TARGET", help="The stream to which replay appends.")
@json_option
@url_option
async def parked(
    target: Target,
    *,
    stream: str,
    action: str | None,
    numbers: tuple[int, ...],
    show: int | None,
    to: str | None,
    as_json: bool,
) -> None:
    """Print what a listener with Park(STREAM) has parked, oldest first, and why.

    With replay, append links to the events N to TARGET, which a listener must follow, in this order. The events stay
    parked in STREAM.
    """
    problem = None
    if action is None and to is not None:
        problem = "--to needs replay: parked STREAM replay N --to TARGET."
    elif action is not None and (not numbers or to is None):
        problem = "replay needs the numbers of links, and a stream: parked STREAM replay N --to TARGET."
    elif to == stream:
        problem = f"--to must be a stream that a listener follows, not {to!r}, where the events are parked."
    elif action is not None and show is not None:
        problem = "--show prints and replay appends: use one of them."
    if problem is not None:
        raise click.UsageError(problem)
    async with connect(target) as conn:
        if to is not None:
            await _replay(conn, stream, to, tuple(dict.fromkeys(numbers)), as_json=as_json)
        elif show is not None:
            await _show(await conn.read_event(stream, show, require_master=True), as_json=as_json)
        else:
            await _list(conn, stream, as_json=as_json)


async def _list(conn: Connection, stream: str, *, as_json: bool) -> None:
    found = 0
    async for event in conn.read_stream(stream, missing_ok=True, require_master=True):
        found += 1
        what, why = _identity(event), _reason(event)
        words = [
            f"{why['parked']}",
            f"{what['stream']}/{what['number']}",
            f"{what['type'] or 'gone'}",
            f"{why['added']}"[:19] + "Z",
            f"{why['error'] or '?'}: {why['reason'] or ''}",
        ]
        await output.write_line({"parked": why["parked"]} | what | why, "  ".join(words), as_json=as_json)
    notice(f"{found:,} parked; replay leaves them here" if found else "nothing is parked")


async def _show(event: Event, *, as_json: bool) -> None:
    """Print everything that is known about an event, on a terminal one thing per line."""
    if as_json:
        await output.write(with_keys(to_line(event), **_reason(event)))
    else:
        known = _identity(event) | {"id": event.id, "created": created_text(event)} | _reason(event)
        lines = [f"{name}: {value}" for name, value in known.items() if value is not None]
        for name, content in (("metadata", event.metadata), ("data", event.data)):
            lines += [f"{name}:", *(f"  {line}" for line in content.decode("utf-8", "replace").split("\n"))]
        await output.write("".join(f"{clean(line)}\n" for line in lines).encode())
    if not event.resolved:
        notice(_gone(event))


def _identity(event: Event) -> dict[str, Any]:
    """Return which event was parked, even if it is gone."""
    if event.resolved:
        return {"stream": event.stream, "number": event.number, "type": event.type}
    number, _, stream = event.data.decode("utf-8", "backslashreplace").partition("@")
    # No event number has 20 digits.
    is_number = number.isdecimal() and len(number) < 20  # noqa: PLR2004
    return {"stream": stream, "number": int(number) if is_number else None, "type": None}


def _reason(event: Event) -> dict[str, Any]:
    """Return who parked an event, why and when."""
    link = link_of(event)
    return {"parked": link.number, **notes_of(link, "listener", "error", "reason"), "added": created_text(link)}


def _gone(event: Event) -> str:
    what = _identity(event)
    return f"{what['stream']}/{what['number']}, to which link {event.number} points, does not exist any more"


async def _replay(conn: Connection, stream: str, to: str, numbers: Sequence[int], *, as_json: bool) -> None:
    appended = 0
    # All are read before the first is appended, so that a wrong number changes nothing.
    events = []
    for number in numbers:
        event = await conn.read_event(stream, number, require_master=True)
        if not event.resolved or event.link is None:
            why = f"event {number} of {stream!r} is not a link" if event.resolved else _gone(event)
            raise CommandFailed(f"{why}; nothing was appended", "the same command without that number")
        events.append(event)
    for event in events:
        link = link_of(event)
        # A new event id makes sure that an event which is replayed twice is handled twice.
        copy = NewEvent(LINK_TYPE, link.data, dump({"replayed": f"{link.number}@{link.stream}"}))
        result = await conn.append(to, copy, expected=ANY)
        appended += 1
        line = {"parked": link.number, "stream": event.stream, "number": event.number}
        words = f"{link.number}  {event.stream}/{event.number} -> {to}/{result.last}"
        try:
            await output.write_line(line | {"to": to, "appended": result.last}, words, as_json=as_json)
        except BrokenPipeError:
            msg = f"standard output was closed after {counted(appended, 'link')} had been appended"
            raise CommandFailed(msg, "the same command with >/dev/null, for the rest") from None
    notice(f"{counted(appended, 'link')} appended to {to}; the events stay parked in {stream}")
