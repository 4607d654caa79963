"""The listener that an outbox replaces. The outbox shares its lock and its checkpoint, so that both can be deployed."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from trio_extreme.checkpoints.base import Checkpoints, DatabaseUnavailable
from trio_extreme.checkpoints.event_refs import Known, split_event_ref
from trio_extreme.checkpoints.sql.store import can_keep_dead_letters, own_session
from trio_extreme.checkpoints.texts import from_text, refuse_other_type
from trio_extreme.errors import CheckpointError
from trio_extreme.listeners.dead_letters.entries import list_entries
from trio_extreme.listeners.layouts import refuse_partitions
from trio_extreme.listeners.sources.source import ServerLoss, Source
from trio_extreme.net.nursery import open_plain_nursery

_WITHOUT_SERVER = 10.0
"""Seconds after which a replica without a server leaves the lock to the others."""


class ReplacedListener:
    """The checkpoint `name` in the store of a `Listener`."""

    def __init__(self, store: Checkpoints, name: str, source: Source) -> None:
        self.has_lock = False
        #: The checkpoint that was loaded or stored last.
        self.checkpoint: Any = None
        self._store = store
        self._name = name
        self._source = source
        self._where = f"checkpoint {name!r} of {store}"
        self._text = ""

    @asynccontextmanager
    async def stand_by(self, is_busy: Callable[[], bool]) -> AsyncIterator[Callable[[], Awaitable[bool]]]:
        source = self._source

        async def try_hold() -> bool:
            self.has_lock = source.has_server and await try_lock()
            return self.has_lock

        async def leave_if_cut_off() -> None:
            loss = ServerLoss(source, _WITHOUT_SERVER)
            while not (loss.has_lasted() and self.has_lock) or is_busy():  # noqa: ASYNC110 - no event
                await trio.sleep(1)
            raise DatabaseUnavailable(f"it has no server, and leaves the lock of {self._where} to other replicas")

        try:
            async with self._store.stand_by(self._name) as try_lock, open_plain_nursery() as nursery:
                nursery.start_soon(leave_if_cut_off)
                yield try_hold
                nursery.cancel_scope.cancel()
        finally:
            self.has_lock = False

    async def load(self) -> None:
        source = self._source
        self.checkpoint = None
        if (text := await self._store.load(self._name)) is not None:
            refuse_other_type(text, source.stream, self._where)
            refuse_partitions(text, self._where)
            self.checkpoint = from_text(text, source.given_stream, self._where)
            self._text = text

    async def confirm(self) -> None:
        """Raise `CheckpointError` unless all events of this log up to the checkpoint were handled."""
        store, source = self._store, self._source
        known = Known((self.checkpoint,), split_event_ref(self._text, source.stream)[1])
        await source.new_check(self._where, known).wait()
        session = own_session(store, self._name) if can_keep_dead_letters(store) else None
        if session is not None and await list_entries(session):
            raise CheckpointError(
                f"listener {self._name!r} has dead letters, which an outbox would never handle: retry or discard them "
                "with `trio-extreme listeners`, and deploy again"
            )

    async def store(self, text: str, checkpoint: Any) -> None:
        if self.has_lock and (self.checkpoint is None or self.checkpoint < checkpoint):
            await self._store.store(self._name, text)
            self.checkpoint = checkpoint
