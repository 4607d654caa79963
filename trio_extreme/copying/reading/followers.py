"""Waits for a source that lags behind its leader, so that a cut-over or a check misses no acknowledged event.

A follower answers reads from what it has, even if it is cut off. Its connection stays on it: the leader is asked over a
second connection. A leader that cannot be asked causes a notice and no error, because the follower may be complete.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from trio_extreme.copying.calls import retry
from trio_extreme.copying.reading.servers import Server, Source
from trio_extreme.engine.engine import Engine
from trio_extreme.errors import NotMaster, TrioExtremeError
from trio_extreme.model.values import ALL, Position
from trio_extreme.net.waits import waiting_for
from trio_extreme.operations.reading import LAST, ReadAll

_POLL = 0.2


async def wait_for_leaders_end(source: Source, notice: Callable[[str], object]) -> None:
    """Wait up to `operation_timeout` until the source has all that its leader has now. Otherwise, give a notice."""
    if not isinstance(source, Server):
        return
    conn = source.conn
    engine = conn._engine  # noqa: SLF001 - programs give a copy nothing but connections
    # An outage of the source itself is waited out, and does not count towards the timeout.
    await retry(conn.head)
    deadline = engine.requests.deadline()
    try:
        end = await _ask_for_end(engine, deadline)
    except TrioExtremeError as error:
        reason = f"its leader cannot be asked ({error})"
    else:
        with trio.move_on_at(deadline), waiting_for("the source to catch up with its leader"):
            while (await retry(conn.head)).commit < end.commit:  # noqa: ASYNC110 - nodes do not announce that
                await trio.sleep(_POLL)
            return
        reason = f"it has not caught up with its leader within {engine.settings.operation_timeout:g} s"
    notice(
        f"the source may lack the newest events of its cluster, so they may be neither copied nor compared: {reason}; "
        "repeat this with the leader as the source"
    )


async def _ask_for_end(engine: Engine, deadline: float) -> Position:
    read = ReadAll(Position(LAST, LAST), 1, backwards=False, resolve_links=False, require_master=True)
    with suppress(NotMaster):
        # A follower rejects this read, whereas `ask_leader` would move the connection away from it.
        await engine.requests.call(read, deadline=deadline)
        return (await engine.requests.ask_leader(read, ALL, None, deadline)).at
    async with engine.visit_leader() as requests:
        return (await requests.ask_leader(read, ALL, None, deadline)).at
