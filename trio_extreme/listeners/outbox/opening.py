"""Makes the records of an outbox fit the connected server. The ledger calls it at a start, and after a reconnect."""

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from trio_extreme.checkpoints.texts import to_text
from trio_extreme.errors import AccessDenied, CheckpointError
from trio_extreme.listeners.outbox.places import find_anchors, find_place, find_waiting
from trio_extreme.listeners.outbox.record import (
    LISTED,
    NAMES,
    OPENED,
    START_AGAIN,
    Record,
    StoredRecord,
    log_of,
    read_names,
)
from trio_extreme.listeners.runners.first_checkpoint import find_first_checkpoint
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.events import NewEvent

logger = logging.getLogger("trio_extreme.listeners")


@dataclass(frozen=True)
class Opening:
    """One attempt to open the records, on one server."""

    source: Source
    who: str
    #: Raises if the connection has moved to another server since the attempt began.
    confirm_server: Callable[[], None]

    async def open(self, records: list[StoredRecord], inherited: Any, replaces: object) -> None:
        """Read the records, and create the missing ones. `inherited` is the checkpoint of a replaced listener."""
        source = self.source
        names = await read_names(source.conn, source.credentials)
        for stored in records:
            await stored.read()
            if stored.found is not None:
                await self._fit(stored)
            elif stored.name in names or stored.metadata.truncate_before is not None:
                raise stored.lost()
        if isinstance(replaces, str) and all(stored.found is None for stored in records):
            await self._refuse_wrong_name(replaces, names)
        for stored in records:
            while stored.found is None:
                sibling = next((each.found for each in records if each.found is not None), None)
                await self._create(stored, inherited if sibling is None else sibling.checkpoint, replaces)
            if stored.name not in names:
                listed = NewEvent.json(LISTED, {"name": stored.name})
                await source.conn.append(NAMES, listed, credentials=source.credentials)

    async def _refuse_wrong_name(self, replaces: str, names: list[str]) -> None:
        """Raise if another outbox has waiting events that this one was probably meant to take over.

        A name that does not exist proves nothing, because a program keeps `replaces` in a new environment.
        """
        source = self.source
        for name in names:
            other = StoredRecord(source.conn, name, source.credentials)
            try:
                await other.read()
                first = await other.read_first_event()
            except AccessDenied, CheckpointError:
                # An outbox that is retired, or that this program cannot read, is not its predecessor.
                continue
            record = other.found
            if record is None or (record.stream, record.filter) != (source.stream, source.filter):
                continue
            # After a copy, the place in a record belongs to the other log until its outbox has run here.
            is_of_this_log = first is not None and log_of(first) == record.log
            if is_of_this_log and (await find_waiting(source, record)).event is not None:
                raise CheckpointError(
                    f"{self.who} has replaces={replaces!r}, but there is no such outbox. Outbox {name!r} has the same "
                    f"stream and filter, and waiting events: to send them, pass replaces={name!r}. If {self.who} is "
                    "new on this server, remove replaces="
                )

    async def _create(self, stored: StoredRecord, place: Any, replaces: object) -> None:
        source = self.source
        log = await self._find_log(stored)
        start = await find_first_checkpoint(source, self.who) if place is None else place
        anchors = await find_anchors(source, start)
        text = to_text(start, source.stream)
        self.confirm_server()
        is_first = await stored.write(
            Record(stream=source.stream, filter=source.filter, log=log, place=text, anchors=anchors)
        )
        if not is_first or place is not None:
            return
        logger.info("%s is new, and begins at the end of %r", self.who, source.stream)
        if replaces is not None:
            logger.warning(
                "%s has found no progress to take over from %r. That is normal in a new environment. Otherwise the "
                "waiting messages of the previous sender are not sent, and while it runs, both send each new message: "
                'see "If there is nothing to replace" in docs/reference/outboxes.md',
                *(self.who, replaces),
            )

    async def _find_log(self, stored: StoredRecord) -> str:
        """Return the identity of this log. Each of several replicas may append a first event, but only one counts."""
        source = self.source
        if (first := await stored.read_first_event()) is None:
            await source.conn.append(stored.stream, NewEvent.json(OPENED, {}), credentials=source.credentials)
            first = await stored.read_first_event()
        if first is None or first.type != OPENED:
            raise CheckpointError(
                f"{self.who} needs the stream {stored.stream!r}, which is in use: choose another name"
            )
        return log_of(first)

    async def _fit(self, stored: StoredRecord) -> None:
        source = self.source
        if stored.record.stream != source.stream:
            raise CheckpointError(
                f"outbox {stored.name!r} follows {stored.record.stream!r}, and cannot change to {source.stream!r}: "
                f"pass stream={stored.record.stream!r}. {START_AGAIN}"
            )
        log = await self._find_log(stored)
        while (record := stored.record).log != log or record.filter != source.filter:
            if record.log != log:
                place = to_text(await find_place(source, record, self.who), source.stream)
                record = replace(record, log=log, place=place, claim=None, attempt=None)
            else:
                # A wider filter must not get the old events that the previous filter has passed without a record.
                place = to_text((await find_waiting(source, record)).checkpoint, source.stream)
                record = replace(record.moved_to(place, record.anchors), filter=source.filter)
            self.confirm_server()
            await stored.write(record)
