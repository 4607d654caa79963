"""Scavenges one node, and waits for the end.

Servers up to 4.1 answer at the end. Later ones answer at the start with an id, and report the end in `$scavenges-ID`.
Over TCP, those from 23.10 do not answer at all, and any answer can be lost. Then `$scavenges` shows what was started.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.client.connection import Connection
from trio_extreme.copying.calls import read_events
from trio_extreme.errors import AccessDenied, OutcomeUnknown
from trio_extreme.model.events import Event
from trio_extreme.model.values import ScavengeResult, ScavengeStatus, is_integer

_INDEX = "$scavenges"
_STARTED, _COMPLETED = "$scavengeStarted", "$scavengeCompleted"
_RECENT = 100
"""Reports that are read from the end of a stream. Reports of progress can be written after the one of the end."""
_FIRST_POLL, _LONGEST_POLL = 0.02, 2.0
_UNANSWERED = 3
"""Requests that may get no answer and start nothing."""


async def scavenge_node(conn: Connection, node: str, notice: Callable[[str], object]) -> ScavengeResult:
    """Run a scavenge from its start to its end. Raises `CommandFailed` if it fails or is stopped.

    One that is running already does not count, because it may have passed events that were hidden since.
    """
    unanswered, is_told = 0, False
    while True:
        earlier: set[str] = set()
        # Up to 4.1, members of $ops may scavenge, but not read this.
        with suppress(AccessDenied):
            earlier = set(await _read_history(conn))
        answer = await _request(conn, earlier)
        if answer is None:
            unanswered += 1
            if unanswered == _UNANSWERED:
                msg = f"{node} does not answer the request to scavenge, and reports no scavenge in {_INDEX}"
                raise CommandFailed(msg, "the same command with an esdb:// URL, or look into the server's log")
        elif answer.status is ScavengeStatus.FINISHED:
            return answer
        elif answer.status is ScavengeStatus.STARTED:
            if answer.scavenge_id is None:
                raise CommandFailed(f"{node} has started a scavenge without an id, so its end cannot be awaited")
            notice(f"{node}: scavenge {answer.scavenge_id} has started")
            return _check_end(node, answer.scavenge_id, await _wait_for_end(conn, answer.scavenge_id))
        else:
            if not is_told:
                notice(f"{node}: another scavenge is running; this one starts after it")
                is_told = True
            await trio.sleep(_LONGEST_POLL)


async def _request(conn: Connection, earlier: set[str]) -> ScavengeResult | None:
    """Ask for a scavenge. Return None if there is no answer, and no sign of any scavenge."""
    with suppress(OutcomeUnknown):
        return await conn.scavenge()
    # After a lost connection, the report may still be on its way.
    await trio.sleep(_LONGEST_POLL / 4)
    history = await _read_history(conn)
    new = [one for one in history if one not in earlier]
    if len(new) == 1:
        return ScavengeResult(ScavengeStatus.STARTED, scavenge_id=new[0])
    # Of several new ones, nobody can tell which is ours: nodes do not report the address at which we reach them.
    return ScavengeResult(ScavengeStatus.IN_PROGRESS) if new or not all(history.values()) else None


async def _read_history(conn: Connection) -> dict[str, bool]:
    """Return the ids of the latest scavenges of all nodes, and for each whether it has ended."""
    history: dict[str, bool] = {}
    for event in await _read_reports(conn, _INDEX):
        if event.type in (_STARTED, _COMPLETED) and isinstance(key := _members(event).get("scavengeId"), str):
            history[key] = history.get(key, False) or event.type == _COMPLETED
    return history


async def _wait_for_end(conn: Connection, id: str) -> dict[str, Any]:
    """Return the report of a scavenge's end. A node that was restarted meanwhile writes one too."""
    pause = _FIRST_POLL
    while True:
        for event in await _read_reports(conn, f"{_INDEX}-{id}"):
            if event.type == _COMPLETED:
                return _members(event)
        await trio.sleep(pause)
        pause = min(2 * pause, _LONGEST_POLL)


def _check_end(node: str, id: str, report: dict[str, Any]) -> ScavengeResult:
    result, error, saved = (report.get(key) for key in ("result", "error", "spaceSaved"))
    if result != "Success":
        outcome = "was stopped" if result == "Stopped" else f"has failed: {error or result or 'it gives no reason'}"
        raise CommandFailed(f"scavenge {id} on {node} {outcome}", "the same command again")
    saved = saved if is_integer(saved, -(2**63), 2**63) else None
    return ScavengeResult(ScavengeStatus.FINISHED, space_saved=saved, scavenge_id=id)


async def _read_reports(conn: Connection, stream: str) -> list[Event]:
    return await read_events(
        conn.read_stream, stream, backwards=True, count=_RECENT, missing_ok=True, resolve_links=True
    )


def _members(event: Event) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(members := event.json(), dict):
            return members
    return {}
