"""Projections as the page shows them: status, lag, query and state."""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import trio

from trio_extreme.admin import projections
from trio_extreme.admin.admin import Admin
from trio_extreme.admin.details import ProjectionDetails
from trio_extreme.client.connection import Connection
from trio_extreme.errors import ProjectionsNotRunning, TrioExtremeError

_LAG_TIME = 2.0
"""Seconds for the lags of one answer. The others stay unknown, so that slow reads cannot hide a fault."""
_SHOWN_STATE = 64 * 1024
"""Characters of a state."""
_DONE = 100.0

# Servers write a position as "C:12/P:12" in the log, "order-1: 7" in one stream, and "a: 7; b: -1; " in several.
_IN_LOG = re.compile(r"C:(\d{1,19})/P:-?\d+(?:; |$)")
_IN_STREAM = re.compile(r"(.+): (-1|\d{1,19})", re.DOTALL)


async def list_all(admin: Admin) -> list[ProjectionDetails]:
    """Return all projections: faulted ones first, then those of users. A server that runs none has none."""
    try:
        found = await admin.projections()
    except ProjectionsNotRunning:
        return []
    return sorted(found, key=lambda one: (not one.is_faulted, one.name.startswith("$"), one.name))


async def describe(connection: Connection, found: Sequence[ProjectionDetails]) -> list[dict[str, Any]]:
    """Return projections as JSON, each with its lag."""
    deadline = trio.current_time() + _LAG_TIME
    described = []
    for one in found:
        lag = None
        if (one.is_running and one.progress >= _DONE) or one.status.startswith("Completed"):
            lag = {"events": 0}
        else:
            # `progress` does not tell: it stays at 100 when a projection stops.
            with trio.move_on_at(deadline), suppress(TrioExtremeError):
                lag = await _measure_lag(connection, one.position)
        described.append(
            {
                "name": one.name,
                "status": one.status,
                "running": one.is_running,
                "faulted": one.is_faulted,
                # Servers keep the reason of a fault after it is repaired.
                "reason": "" if one.is_running else one.reason,
                "mode": one.mode,
                "position": one.position,
                "progress": one.progress,
                "processed": one.processed,
                "lag": lag,
            }
        )
    return described


async def _measure_lag(connection: Connection, position: str) -> dict[str, int] | None:
    """Return the `events` of its streams or the `bytes` of the log after a position, or None if it names neither."""
    if in_log := _IN_LOG.match(position):
        return {"bytes": max(0, (await connection.head()).commit - int(in_log[1]))}
    events = 0
    for part in position.removesuffix("; ").split("; ") if position.endswith("; ") else [position]:
        in_stream = _IN_STREAM.fullmatch(part)
        if in_stream is None:
            return None
        last = await connection.last_number(in_stream[1])
        events += 0 if last is None else max(0, last - int(in_stream[2]))
    return {"events": events}


async def read_query(admin: Admin, name: str) -> dict[str, Any]:
    """Return the query of a projection as JSON. It is None for a standard one, and if the server has stored none."""
    if name in projections.STANDARD_QUERIES:
        return {"query": None, "standard": True}
    definition = await admin._sender.send(projections.read_definition(name), None)  # noqa: SLF001 - Admin has no method for it
    return {"query": None} if definition is None else {"query": definition.query, "emit": definition.emit}


async def read_state(admin: Admin, name: str, partition: str) -> dict[str, Any]:
    """Return the beginning of a state, as a text, so that the browser does not round its numbers."""
    state = await admin.projection_state(name, partition=partition)
    if state is None:
        return {"state": None}
    text = json.dumps(state, ensure_ascii=False)
    return {"state": text[:_SHOWN_STATE], "cut": len(text) > _SHOWN_STATE}
