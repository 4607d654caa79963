"""Keeps a listener from running while `trio-extreme listeners` changes what it has stored."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from trio_extreme.checkpoints.row_names import owner_of
from trio_extreme.checkpoints.sql.session import Session
from trio_extreme.checkpoints.sql.store import SqlCheckpoints, open_session
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.service.overview import load_reports


class ListenerRunning(CheckpointError):
    """A replica holds the listener's lock, or has reported lately that the listener runs."""

    def __init__(self, name: str) -> None:
        super().__init__(f"listener {name!r} is running")


@asynccontextmanager
async def open_stopped(store: SqlCheckpoints[Any], name: str, *, may_wait: bool = False) -> AsyncIterator[Session]:
    """Yield a session that holds the listener's lock. Raises `ListenerRunning`.

    `may_wait` accepts replicas that handle no events, such as those that wait for their checkpoint to be moved.
    """
    accepted = {"stopped", "offline", "waiting"} if may_wait else {"stopped"}
    async with open_session(store, name) as session:
        # In SQLite, only a listener with `standby` takes the lock.
        states = {view.state for view in await load_reports(session) if view.listener == name}
        if not (states <= accepted and await session.try_lock()):
            raise ListenerRunning(name)
        yield session


async def load_rows(session: Session) -> dict[str, str]:
    """Return all rows of the session's listener by name: those of its partitions, and its marker."""
    rows = await session.load_all()
    return {row: text for row, text in rows.items() if owner_of(row, session.name).listener == session.name}
